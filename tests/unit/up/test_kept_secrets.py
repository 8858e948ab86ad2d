"""A host that enrolls after a replacement of the secrets stops using the old ones, but keeps them for backups."""

import pytest

from kvstore.pb.hosts_pb2 import EnrollResponse
from kvstore.up import layout
from kvstore.up.files import HostFiles
from kvstore.up.managed import enrollment, kept_secrets

OLD, NEW, OWN_KEY = "01" * 32, "02" * 32, "03" * 32


def enroll(files, secret, *, is_member, archive_key=""):
    reply = EnrollResponse(host_id="id", proxy_secret=secret[::-1], endpoints=["https://127.0.0.1:1"])
    if is_member:
        reply.cluster_secret = secret
        reply.member_settings["ETCD_NAME"] = "h1"
        reply.archive_settings.update(url="file:///archive", key=archive_key)
    enrollment.install(
        files, reply, enrollment.prepare(files, name="h1", address="127.0.0.1", is_member=is_member)
    )


@pytest.mark.parametrize("is_member", [False, True])
def test_only_replaced_secrets_are_kept(tmp_path, is_member):
    files = HostFiles(tmp_path)
    enroll(files, OLD, is_member=True, archive_key=OWN_KEY)
    enroll(files, OLD, is_member=is_member, archive_key=OWN_KEY)
    assert list(kept_secrets.read_all(files)) == [tmp_path / layout.CLUSTER_SECRET]

    enroll(files, NEW, is_member=is_member)
    assert {path.read_text().strip() for path in tmp_path.glob("cluster.secret.*")} == {OLD, OWN_KEY}
    if is_member:
        assert files.secret() == files.read(layout.ARCHIVE_KEY).strip() == NEW
    else:
        assert not files.read(layout.CLUSTER_SECRET)
