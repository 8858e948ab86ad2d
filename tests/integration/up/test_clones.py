"""A copy of a running host's directory, as from a cloned disk, never goes unnoticed."""

import shutil

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def clone(original, copy):
    shutil.copytree(
        original.directory, copy.directory, symlinks=True, ignore=shutil.ignore_patterns("*.sock", "*.part")
    )
    return copy.launch()


def test_a_cloned_member_does_not_start_and_a_cloned_plain_host_is_reported(hosts):
    member, plain, member_copy, plain_copy, _ = hosts
    plain.launch(KVCTL_JOIN=member.launch().ready().token()).ready()
    clone(plain, plain_copy)
    clone(member, member_copy).process.wait_output("is a copy of the host h1", 60)
    plain.wait(lambda: "a copy of this host's directory" in plain.problems())
    plain.wait(lambda: b"a copy of this host" in member.kvctl("host", "list")[1])
