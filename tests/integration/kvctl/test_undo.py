"""`kvctl diff` and `kvctl undo`: a mistake is reverted either completely or not at all."""

import base64
import json
import time
from datetime import UTC, datetime

import pytest

from kvstore.cli import review
from kvstore.member.replication.proposals import TIME_STEP_S
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.support.programs import run_kvctl
from tools.launcher.cluster import running_cluster
from tools.launcher.waiting import wait_for


@pytest.fixture(scope="module")
def member():
    with running_cluster() as cluster:
        yield cluster.members[0]


@pytest.fixture
def kvctl(member):
    """Returns a function that runs kvctl and returns its exit status and the lines of stdout followed by stderr."""

    def run(*words):
        status, out, err = run_kvctl([f"--endpoints={member.endpoint}", *map(str, words)])
        return status, (out + err).decode().splitlines()

    return run


@pytest.fixture
def write(member, request):
    """Returns a function that writes its keyword arguments as keys in one transaction, under a prefix that is unique
    to the test. A value of None deletes the key. The function returns the revision and the prefix."""
    prefix = request.node.name.encode() + b"/"

    def run(**values):
        operations = [
            {"request_delete_range": pb.DeleteRangeRequest(key=prefix + key.encode())}
            if value is None
            else {"request_put": pb.PutRequest(key=prefix + key.encode(), value=value.encode())}
            for key, value in values.items()
        ]
        response = member.calls("KV/Txn", pb.TxnRequest(success=operations))
        return response.header.revision, prefix.decode()

    return run


def values(member, prefix):
    end = prefix.encode()[:-1] + b"0"
    kvs = member.calls.range(prefix.encode(), range_end=end).kvs
    return {kv.key.decode().removeprefix(prefix): kv.value.decode() for kv in kvs}


def test_mistake_is_undone(member, kvctl, write):
    write(changed="1", deleted="2", same="3")
    revision, prefix = write(changed="9", deleted=None, same="3", created="4")
    write(later="5")
    status, output_lines = kvctl("undo", "--revision", revision, "--prefix", prefix, "--yes")
    assert (status, output_lines[:-1]) == (
        0,
        [f"- {prefix}changed  9", f"+ {prefix}changed  1", f"- {prefix}created  4", f"+ {prefix}deleted  2"],
    )
    assert values(member, prefix) == {"changed": "1", "deleted": "2", "same": "3", "later": "5"}


def test_later_changes_are_not_overwritten(member, kvctl, write):
    write(a="1", b="1")
    first, prefix = write(a=None, b=None)
    last, _ = write(a="new")
    status, output_lines = kvctl("undo", "--revision", first, "--yes")
    assert status == 1
    assert output_lines == [
        f"Error: {prefix}a was changed again in revision {last}, so nothing was written. To undo that, too: "
        f"--revision {first} --overwrite; to keep later changes: --revision {first} --skip-changed"
    ]
    assert values(member, prefix) == {"a": "new"}
    assert kvctl("undo", "--revision", first, "--prefix", prefix + "b", "--yes")[0] == 0
    assert values(member, prefix) == {"a": "new", "b": "1"}


def test_a_change_during_the_prompt_aborts_the_undo(member, kvctl, write, monkeypatch):
    write(a="1", b="1")
    revision, prefix = write(a=None, b=None)
    monkeypatch.setattr(review, "is_confirmed", lambda: write(b="new"))
    status, output_lines = kvctl("undo", "--revision", revision)
    assert (status, output_lines[-1]) == (
        1,
        "Error: cannot write a key because of a concurrent change; nothing was written. Repeating the command is safe",
    )
    assert values(member, prefix) == {"b": "new"}


def test_nothing_is_written_without_confirmation(member, kvctl, write):
    write(a="1")
    revision, prefix = write(a=None)
    status, output_lines = kvctl("undo", "--revision", revision)
    assert (status, output_lines[0]) == (1, f"+ {prefix}a  1")
    assert "--yes" in output_lines[-1]
    assert values(member, prefix) == {}


def test_undo_of_more_keys_than_fit_in_a_transaction(member, kvctl, write):
    for start in (0, 100, 200):
        write(**{f"{number:03}": "x" for number in range(start, start + 100)})
    _, prefix = write(other="1")
    deleted_at = member.calls.delete(prefix.encode(), prefix.encode()[:-1] + b"0").header.revision
    assert kvctl("undo", "--revision", deleted_at, "--yes")[0] == 0
    assert len(values(member, prefix)) == 301


def test_keys_of_expired_leases_are_not_restored(member, kvctl, write):
    lease = member.calls("Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=600)).ID
    _, prefix = write(other="1")
    key = prefix.encode() + b"leased"
    member.calls.put(key, b"1", lease=lease)
    deleted_at = member.calls.delete(key).header.revision
    assert kvctl("undo", "--revision", deleted_at, "--yes")[0] == 0
    (pair,) = member.calls.range(key).kvs
    assert pair.lease == lease
    revoked_at = member.calls("Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=lease)).header.revision
    status, output_lines = kvctl("undo", "--revision", revoked_at, "--yes")
    assert status == 1
    assert output_lines[:2] == ["Skipping 1 key whose previous lease has expired:", f"  {key.decode()}"]


def test_states_are_compared(member, kvctl, write):
    first, prefix = write(a="1", b="2")
    second, _ = write(a="3", b=None, c="4")
    third, _ = write(a="1", c="5")
    diff_command = ("diff", "--prefix", prefix, "--revision", first)
    after_second = [f"- {prefix}a  1", f"+ {prefix}a  3", f"- {prefix}b  2", f"+ {prefix}c  4"]
    assert kvctl(*diff_command, "--revision", second) == (0, after_second)
    assert kvctl(*diff_command) == (0, [f"- {prefix}b  2", f"+ {prefix}c  5"])
    assert kvctl(*diff_command, "--revision", first) == (0, [])
    rows = json.loads(kvctl(*diff_command, "-w", "json")[1][0])
    assert rows[0] == {
        "key": base64.b64encode(f"{prefix}b".encode()).decode(),
        "before": "Mg==",
        "after": None,
    }
    status, output_lines = kvctl(*diff_command, "--revision", third + 100)
    assert (status, output_lines) == (
        1,
        [f"Error: revision {third + 100} does not exist yet: the newest is {third}"],
    )


def test_times_are_compared(kvctl, write):
    _, prefix = write(a="1")
    (change,) = json.loads(kvctl("log", "--prefix", prefix, "-w", "json")[1][0])["changes"]
    at = datetime.fromtimestamp((change["at_ms"] + 1) / 1000, UTC).isoformat()
    next_ms = change["at_ms"] + 1000 * TIME_STEP_S + 2
    wait_for(lambda: time.time() * 1000 > next_ms, "a later timestamp")
    write(a="2")
    status, output_lines = kvctl("diff", "--prefix", prefix, "--at", at)
    assert (status, output_lines) == (0, [f"- {prefix}a  1", f"+ {prefix}a  2"])
    status, output_lines = kvctl("diff", "--prefix", prefix, "--at", "24h")
    assert (status, output_lines) == (0, [f"+ {prefix}a  2"])


def test_text_with_several_lines_gets_a_line_diff(kvctl, write):
    lines = [f"line {number}" for number in range(20)]
    first, prefix = write(a="\n".join(lines) + "\n", b="one\n")
    write(a="\n".join([*lines[:10], "\x1b[2K", *lines[11:]]) + "\n", b="one", c="x\n\ty")
    context = [f"     {line}" for line in lines]
    assert kvctl("diff", "--prefix", prefix, "--revision", first)[1] == [
        *(f"- {prefix}a", f"+ {prefix}a", "    @@ -8,7 +8,7 @@", *context[7:10]),
        *("    -line 10", '    +"\\x1b[2K"', *context[11:14]),
        *(f'- {prefix}b  "one\\n"', f"+ {prefix}b  one"),
        *(f"+ {prefix}c", "    @@ -0,0 +1,2 @@", "    +x", "    +\ty"),
    ]


@pytest.mark.parametrize(
    "words",
    ["", "--revision 1", "--revision 3,x", "--revision -3", "--revision 3,5 --revision 7", "--revision 3-"],
)
def test_invalid_revisions_are_rejected(kvctl, words):
    status, output_lines = kvctl("undo", "--yes", *words.split())
    assert status != 0
    assert "7,9-12" in "".join(output_lines)


def test_compacted_state_is_reported(member, kvctl, write):
    write(a="1")
    revision, _ = write(a=None)
    member.calls.compact(revision)
    for command in (("undo", "--yes"), ("diff", "--revision", revision - 1)):
        status, output_lines = kvctl(*command, "--revision", revision)
        assert (status, len(output_lines)) == (1, 1)
        assert f"the values before revision {revision} are compacted" in output_lines[0]
    status, output_lines = kvctl("history", "test_compacted_state_is_reported/a")
    assert [line.split()[-1] for line in output_lines[1:]] == ["(compacted)", "(deleted)"]
