"""Golden scripts: commands with their exact output. GOLDEN_REWRITE=1 rewrites the output; review the diff.

Each block is a command, a line of dashes, its output, and an empty line. `quiet` before a command leaves out its
output.
"""

import os
from pathlib import Path

import pytest

from raft import Change, ChangeKind
from tests.unit.raft.scripted_cluster import ScriptedCluster

SCRIPTS = sorted((Path(__file__).parent / "golden").glob("*.txt"))
SEPARATOR = "----"


def run_command(cluster, words):
    """Runs one command. A script's first command is `cluster SIZE [no-pre-vote] [no-check-quorum]`."""
    verb, *rest = words
    if verb == "cluster":
        return ScriptedCluster(
            int(rest[0]), pre_vote="no-pre-vote" not in rest, check_quorum="no-check-quorum" not in rest
        )
    assert cluster is not None, "a script begins with `cluster`"
    if verb == "deliver":
        cluster.deliver()
    elif verb == "drop":
        cluster.network = [m for m in cluster.network if rest and m.to != int(rest[0][1:])]
    elif verb == "heal":
        cluster.isolated.clear()
    elif verb == "status":
        _status(cluster)
    else:
        _node_command(cluster, verb, int(rest[0][1:]), rest[1:])
    return cluster


CHANGES = {"+": ChangeKind.ADD_VOTER, "~": ChangeKind.ADD_LEARNER, "-": ChangeKind.REMOVE}


def _change(word):
    """+n4 adds a voter, ~n4 a learner, -n4 removes the node."""
    return Change(CHANGES[word[0]], int(word[2:]))


STEPS = {"read": "read_index", "transfer": "transfer_leadership", "gone": "report_process_ended"}


def _node_command(cluster, verb, node, rest):
    if verb == "tick":
        for _ in range(int(rest[0])):
            cluster.step(node, "tick")
    elif verb == "campaign":
        cluster.step(node, "campaign")
    elif verb == "propose":
        cluster.propose(node, *rest)
    elif verb in STEPS:
        cluster.step(node, STEPS[verb], int(rest[0].lstrip("n")))
    elif verb == "change":
        cluster.step(node, "propose_config", [_change(word) for word in rest])
    elif verb == "isolate":
        cluster.isolated.add(node)
    elif verb in ("crash", "start", "hold", "release"):
        getattr(cluster, verb)(node)
    elif verb == "compact":
        cluster.compact(node, int(rest[0]))
    else:
        raise AssertionError(f"no command {verb!r}")


def _status(cluster):
    for node, raw_node in sorted(cluster.nodes.items()):
        status = raw_node.status()
        indices = range(raw_node.log.base + 1, raw_node.last_index + 1)
        log = " ".join(str(raw_node.log.entry(index)) for index in indices)
        line = f"n{node}@{status.term} {status.role.name.lower()} leader={status.leader_id}"
        cluster.record(f"{line} commit={status.commit} base={raw_node.log.base} log=[{log}]")
        for peer, progress in status.progress.items():
            if peer != node:
                cluster.record(f"   n{peer} {progress.state.name.lower()} {progress.match}→{progress.next}")


def commands(text):
    """Returns a script's comments and commands. A command is the first line of a block."""
    lines, at_block_start = [], True
    for line in text.splitlines():
        if at_block_start and line:
            lines.append(line)
            at_block_start = line.startswith("#")
        elif not line:
            at_block_start = True
    return lines


def play(text):
    cluster = None
    blocks = []
    for command in commands(text):
        if command.startswith("#"):
            blocks.append(command)
            continue
        words = command.split()
        quiet = words[0] == "quiet"
        cluster = run_command(cluster, words[1:] if quiet else words)
        lines = cluster.take_lines()
        blocks.append("\n".join([command, SEPARATOR, *([] if quiet else lines)]))
    return "\n\n".join(blocks).replace("#\n\n", "#\n") + "\n"


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: str(path.stem))
def test_script(path):
    text = path.read_text()
    transcript = play(text)
    if os.environ.get("GOLDEN_REWRITE"):
        path.write_text(transcript)
    assert transcript == path.read_text()


def test_scripts_are_found():
    assert len(SCRIPTS) >= 8
