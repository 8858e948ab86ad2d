"""The console's notices about certificates, in Chromium."""

import json

import pytest

from tests.integration.console.browser import chromium
from tools.launcher.certificates import Authority
from tools.launcher.cluster import Member, running_cluster


@pytest.mark.deep
def test_notices_appear_for_all_members_and_disappear_after_a_renewal(tmp_path):
    authority, expiring_ca = Authority(tmp_path, days=90), Authority(tmp_path, "ending", days=10)
    server = authority.issue("server", expired=True)
    flags = [*server.flags(), f"--trusted-ca-file={expiring_ca.cert}"]
    with running_cluster(size=2, flags=flags, prepare=Member.add_tls_port) as cluster, chromium() as browser:
        names = [member.name for member in cluster.members]
        browser.open(f"http://{cluster.endpoints[0]}/console#/cluster")
        notices = "[...document.querySelectorAll('.notice')].map((each) => each.textContent)"
        # This expression selects the shared notices, which name every member.
        shared = f"{notices}.filter((text) => {json.dumps(names)}.every((name) => text.split('New')[0].includes(name)))"
        browser.until(f"{shared}.length == 2")
        expired_notice, expiry_warning = browser.run(f"return {notices}")
        assert "has expired" in expired_notice and str(server.cert) in expired_notice
        assert "expires in 9 days" in expiry_warning and '"ending"' in expiry_warning
        authority.issue("server")
        expiring_ca.cert.write_bytes(authority.cert.read_bytes())
        browser.until(f"{notices}.length == 0", timeout_s=30)
