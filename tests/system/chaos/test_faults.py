"""The harness does not report the effect of its own faults as a violation."""

import subprocess

from tests.system.chaos.faults import remove_memory_limit
from tests.system.chaos.machines import Machine


class IdleMachine(Machine):
    def start(self):
        self.process = subprocess.Popen(["sleep", "600"])


def test_a_member_is_restarted_after_an_oom_kill_even_if_it_has_not_exited_yet(tmp_path):
    machine = IdleMachine("m1", "", tmp_path, (), tmp_path, groups={"memory": tmp_path})
    (tmp_path / "memory.stat").write_text("total_rss 0\n")

    def is_restarted(oom_kills):
        process = machine.process
        (tmp_path / "memory.oom_control").write_text(f"under_oom 0\noom_kill {oom_kills}\n")
        remove_memory_limit(machine)
        return machine.process is not process

    machine.start()
    try:
        assert [is_restarted(total) for total in (0, 1, 1, 3)] == [False, True, False, True]
        assert machine.exit_status is None and not machine.unexpected_exits
    finally:
        machine.kill()
