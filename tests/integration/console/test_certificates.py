"""The console's notices about certificates, in Chromium."""

import json

import pytest

from tests.integration.console.browser import chromium
from tools.launcher.certificates import Authority
from tools.launcher.cluster import Member, running_cluster


@pytest.mark.deep
def test_notices_appear_for_all_members_and_disappear_after_a_renewal(tmp_path):
    authority, expiring = Authority(tmp_path, days=90), Authority(tmp_path, "ending", days=10)
    server = authority.issue("server", expired=True)
    flags = [*server.flags(), f"--trusted-ca-file={expiring.cert}"]
    with running_cluster(size=2, flags=flags, prepare=Member.add_tls_port) as cluster, chromium() as browser:
        names = [member.name for member in cluster.members]
        browser.open(f"http://{cluster.endpoints[0]}/console#/cluster")
        notices = "[...document.querySelectorAll('.notice')].map((each) => each.textContent)"
        # Selects the notices that name every member.
        shared = f"{notices}.filter((text) => {json.dumps(names)}.every((name) => text.split('New')[0].includes(name)))"
        browser.until(f"{shared}.length == 2")
        expired, soon = browser.run(f"return {notices}")
        assert "has expired" in expired and str(server.cert) in expired
        assert "expires in 9 days" in soon and '"ending"' in soon
        authority.issue("server")
        expiring.cert.write_bytes(authority.cert.read_bytes())
        browser.until(f"{notices}.length == 0", timeout_s=30)
