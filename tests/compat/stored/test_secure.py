"""The certificates, data and archive of a release work with this version (see make_secure.py)."""

import json
import tarfile
from pathlib import Path

import pytest

from kvstore.client.errors import PermissionDenied
from tests.compat.released.secure_cluster import ROOT, Installation, wait_ready
from tests.compat.stored.make_archive import RELATIVE_URL

pytestmark = pytest.mark.parametrize(
    "fixture", sorted(Path(__file__).parent.glob("secure-*")), ids=lambda path: path.name
)


def unpack(fixture, directory):
    """Unpacks a fixture. Returns an Installation of this version, the ID of the archive's history, and the expected
    contents.
    """
    with tarfile.open(fixture / "member.tar.xz") as packed:
        packed.extractall(directory)
    expected = json.loads((fixture / "expected.json").read_text())
    return Installation(ROOT, directory), expected["history"], expected["contents"]


def test_the_data_is_served_to_the_users_of_the_stored_certificates(fixture, tmp_path):
    installation, _, contents = unpack(fixture, tmp_path)
    member = installation.single_member("data")
    try:
        member.start()
        wait_ready(member)
        assert installation.contents(member) == contents
        with installation.client([member.endpoint], "app") as client:
            client.put("app/new", "allowed")
            with pytest.raises(PermissionDenied):
                client.put("forbidden", "")
    finally:
        member.close()


@pytest.mark.slow
def test_the_archive_is_restored(fixture, tmp_path):
    installation, history, contents = unpack(fixture, tmp_path)
    assert installation.restored(history) == contents


@pytest.mark.slow
def test_the_archive_continues_under_its_id(fixture, tmp_path):
    installation, history, _ = unpack(fixture, tmp_path)
    # The fixture will become older than the default retention period.
    member = installation.single_member("data", f"--archive-url={RELATIVE_URL}", "--archive-retention=0")
    try:
        member.start()
        wait_ready(member)
        installation.kvctl(*installation.login([member.endpoint]), "put", "upgraded", "yes")
        newest = installation.contents(member)
        assert installation.wait_archived(newest["revision"]) == history
    finally:
        member.close()
    assert installation.restored(history) == newest


@pytest.mark.slow
def test_the_stored_ca_renews_and_issues_certificates(fixture, tmp_path):
    installation, _, contents = unpack(fixture, tmp_path)
    certificate = tmp_path / "certs/members/n1/member.crt"
    before = certificate.read_bytes()
    installation.kvctl("certs", "renew", "n1")
    assert certificate.read_bytes() != before
    installation.kvctl("certs", "create-client", "late")
    member = installation.single_member("data")
    try:
        member.start()
        wait_ready(member)
        assert installation.contents(member) == contents  # The certificate of root is still the stored one.
        with installation.client([member.endpoint], "late") as client, pytest.raises(PermissionDenied):
            client.get("app/1")
    finally:
        member.close()
