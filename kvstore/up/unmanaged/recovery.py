"""Restores the only member of an unmanaged cluster from a backup.

Operations raise CertsError, HostsError and OSError.
"""

from pathlib import Path

from kvstore.certs import settings
from kvstore.hosts.records import CLUSTER_KEY, HostsError
from kvstore.shared.system.durable import move_into_place
from kvstore.up.directory import HostDirectory
from kvstore.up.managed.recovery import Recovered
from kvstore.up.private_member import private_member
from kvstore.up.unmanaged.certificates import Certificates


def only_member(directory: HostDirectory) -> tuple[str, str]:
    """Returns the name and peer URL of the host's member. Raises HostsError if the cluster has other members, because
    nothing would keep them from serving their old data."""
    membership = settings.membership(Certificates(directory))
    if membership is None or len(membership[1]) != 1:
        data = directory.member_data
        raise HostsError(
            "this host is not the only member of its cluster, which was never adopted. Stop all members. After the "
            "loss of the quorum, start one with KVSTORE_FORCE_NEW_CLUSTER=true. To restore a backup, move "
            f"{data} away on each, and run `kvctl snapshot restore --data-dir {data}` there with the name, peer URL "
            "and initial cluster from its member.env"
        )
    return next(iter(membership[1].items()))


async def recover(directory: HostDirectory, scratch: Path, restored: Path) -> Recovered:
    """Replaces the member's data with the data directory `restored`, and keeps the old data aside."""
    async with private_member(restored, scratch) as client:
        if (await client.get(CLUSTER_KEY)).kvs:
            raise HostsError(
                f"the backup is that of a managed cluster, but {directory.path} has an installation that was never "
                "adopted: move the directory away, and repeat the command with --secret-file and --address"
            )
        key_count = (await client.get("", prefix=True, count_only=True)).count
    old_data = directory.files.set_member_data_aside()
    move_into_place(str(restored), directory.member_data)
    return Recovered("This host", key_count, [], old_data)
