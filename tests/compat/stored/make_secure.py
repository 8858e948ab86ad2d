"""Generates the files of a member with TLS, authentication, a route and an archive, by running one release:

    python -m tests.compat.stored.make_secure 59827af6

secure-COMMIT/member.tar.xz   certs/ from `kvctl certs init`, the data directory data/, and archive/
secure-COMMIT/expected.json   the ID of the archive's history, and the revision and keys that the member served

The certificates are valid for 100 years, so that no test depends on the date. Their keys protect nothing.
"""

import json
import signal
import sys
import tarfile
import tempfile
from pathlib import Path

from tests.compat.released.secure_cluster import Installation, export, wait_ready
from tests.compat.stored.make import _without_owner
from tests.compat.stored.make_archive import RELATIVE_URL
from tools.launcher.process import Process
from tools.launcher.programs import KVCTL
from tools.launcher.waiting import wait_for

VALIDITY = "36500d"


def record(release):
    """Runs a member and stops it. Returns the contents of expected.json."""
    release.kvctl("certs", "init", "n1=127.0.0.1", f"--valid-for={VALIDITY}", f"--ca-valid-for={VALIDITY}")
    member = release.single_member("data", f"--archive-url={RELATIVE_URL}")
    endpoints = [member.endpoint]
    command = [*KVCTL, *release.login(endpoints, "web"), "announce", "shop", "--address=127.0.0.1:9000"]
    command += ["--route=shop.example", "--check=none", "--ttl=24h", "--grace=24h"]
    announcer = Process(
        "announcer", "", command, release.directory / "announcer.log", options=release.options()
    )
    try:
        member.start()
        wait_ready(member)
        release.enable_authentication(endpoints, f"--valid-for={VALIDITY}")
        with release.client(endpoints, "app") as client:
            for number in range(10):
                client.put(f"app/{number % 4}", str(number))
            client.put("app/large", "x" * 3000)
            client.delete("app/0")
        announcer.start()
        wait_for(lambda: "shop.example" in str(release.contents(member)), announcer.log_tail)
        announcer.kill()  # SIGTERM would withdraw the instance.
        contents = release.contents(member)
        history = release.wait_archived(contents["revision"])
        assert member.stop() == -signal.SIGTERM
        return {"history": history, "contents": contents}
    finally:
        announcer.close()
        member.close()


def main(commit):
    target = Path(__file__).with_name(f"secure-{commit}")
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        expected = record(Installation(export(commit, directory / "release"), directory))
        target.mkdir()
        with tarfile.open(target / "member.tar.xz", "w:xz", preset=9) as packed:
            for part in ("certs", "data", "archive"):
                packed.add(directory / part, part, filter=_without_owner)
    (target / "expected.json").write_text(json.dumps(expected, indent=1) + "\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
