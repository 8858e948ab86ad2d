"""Tests the weekly corruption check on a database that is in use."""

from kvstore.member.replication.database_check import find_corruption
from kvstore.member.server.weekly_check import FIRST_AFTER_S, WeeklyCheck
from tests.unit.state.harness import Replica


def corrupt(path):
    with open(path, "r+b") as file:
        file.seek(file.read().rindex(b"good value"))
        file.write(b"evil")


async def test_weekly_check_finds_corruption_while_the_member_runs(tmp_path):
    replica = Replica(str(tmp_path), "lmdb")
    replica.put(b"k", b"good value")
    replica.machine.flush()
    path = replica.machine.database.path
    assert await find_corruption(path, is_in_use=True) == ""
    corrupt(path)
    reasons = []
    weekly = WeeklyCheck(path, now=5.0, on_damage=reasons.append)
    weekly.tick(FIRST_AFTER_S)
    assert weekly._task is None
    weekly.advance()  # as after a failure to copy the database
    weekly.tick(5)
    await weekly._task
    assert [reason.partition("MDB_CORRUPTED: ")[2] for reason in reasons] == [
        "what is stored differs from what was written"
    ]
    replica.machine.abandon()
