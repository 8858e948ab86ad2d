"""The warning that there is no leader."""

from types import SimpleNamespace

from kvstore.member.replication import leaderless
from raft import ConfState, EntryID


def test_logged_once_with_the_missing_members(monkeypatch):
    warnings = []
    monkeypatch.setattr(leaderless.log, "warn", lambda text, **fields: warnings.append(fields))
    log = SimpleNamespace(last_id=lambda: EntryID(5, 83))
    node = SimpleNamespace(conf=ConfState((1, 2, 10)), log=log)
    driver = SimpleNamespace(leader_id=0, member_id=1, node=node)
    network = SimpleNamespace(connected=lambda node: node == 2)
    time = [1.0]
    warning = leaderless.LeaderlessWarning(driver, network, lambda: time[0])
    for now, leader, count in (
        (1, 0, 0),
        (5, 0, 0),
        (6, 0, 1),
        (60, 0, 1),
        (61, 2, 1),
        (62, 0, 1),
        (70, 0, 2),
    ):
        time[0], driver.leader_id = now, leader
        warning.tick()
        assert len(warnings) == count, now
    assert warnings[0] == {
        "voting_members": ["1", "2", "a"],
        "not_connected": ["a"],
        "log_end": "term 5, entry 83",
    }
