"""Compares the CPU time of short commands in kvctl and etcdctl. Both use the same kvstore member.

etcdctl has no contexts, so it gets the context's settings as flags. The case `growth` measures commands with much
output, and `services` and `status`.
"""

import re
from statistics import median

from benchmarks.cases.cpu import command_ms
from benchmarks.harness.bench import Bench
from benchmarks.reports.figures import KVSTORE, Figure
from benchmarks.reports.sections import COMMANDS
from tools.launcher.certificates import Authority
from tools.launcher.cluster import Cluster, new_member
from tools.launcher.process import Programs
from tools.launcher.programs import program_path

ETCDCTL = "etcdctl"
REPEATED = ("put k v", "get k", "del k", "lease grant 60")
"""The commands that scripts repeat, which have a target."""
PLAINTEXT_TARGET, SECURE_TARGET = 2.1, 2.5
"""The highest acceptable ratios to etcdctl. The first is a fifth above that of a hand-written codec."""
RUNS = 7
"""The runs of a command in each turn. One run is too short for the host's noise."""


async def measure(bench: Bench) -> list[Figure]:
    # kvctl warns of a certificate that expires sooner.
    authority = Authority(bench.folder / "commands", days=90)
    client = authority.issue("client", cn="root")
    flags = [*authority.issue("member").flags(), f"--trusted-ca-file={authority.cert}", "--bcrypt-cost=4"]
    member = new_member("commands", authority.folder, flags, server=bench.program(KVSTORE))
    member.add_tls_port()
    files = [f"--cacert={authority.cert}", f"--cert={client.cert}", f"--key={client.key}"]
    plain, tls = [f"--endpoints={member.endpoint}"], [f"--endpoints=127.0.0.1:{member.tls_port}", *files]
    several = [f"{tls[0]},localhost:{member.tls_port}", *files, "--user=root:secret"]
    programs = {KVSTORE: bench.kvctl, ETCDCTL: program_path(ETCDCTL)}
    variables = {"KVCTL_CONFIG": str(authority.folder / "config.yaml")}

    def run(name: str, *words: str) -> float:
        return command_ms([programs[name], *words], variables)

    def rows(how: str, target: float, theirs: list[str], ours: list[str] | None = None) -> list[Figure]:
        figures = []
        for command in (*REPEATED, "member list"):
            row = f"CPU time of `{command}`, {how}"
            if re.search(bench.rows, row):
                values: dict[str, list[float]] = {name: [] for name in programs}
                for name in bench.alternate(servers=tuple(programs)):
                    words = *(ours if ours and name == KVSTORE else theirs), *command.split()
                    values[name].append(median(run(name, *words) for _ in range(bench.size(RUNS, 1))))
                figures.append(Figure(COMMANDS, row, "ms", values, target if command in REPEATED else None))
        return figures

    async with Programs() as processes:
        await Cluster([member]).start(processes)
        figures = rows("plaintext", PLAINTEXT_TARGET, plain) + rows("TLS", SECURE_TARGET, tls)
        for command in ("user add root:secret", "user grant-role root root", "auth enable"):
            run(KVSTORE, *plain, *command.split())
        run(KVSTORE, "context", "set", "measured", *several)
        how = "a context with TLS, a login and two endpoints"
        return figures + rows(how, SECURE_TARGET, several, ["--context=measured"])
