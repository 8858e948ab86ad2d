"""Runs the processes of worker.py. Their reports come from files, so an overloaded worker delays no measurement."""

import json
import signal
import sys
import time
from pathlib import Path
from statistics import median

from benchmarks.cases.hosts.simulated import worker
from tools.launcher.hosts import CLIENT_ADDRESS, run_shell
from tools.launcher.process import Process, ProgramFailed

SOURCE = Path(__file__).parents[4]
CLIENT_PORT = 2379


class LoadGenerator:
    """The simulated hosts of a fleet. `leader` is the leader's address, and `stack` stops them."""

    def __init__(self, fleet, options, directory, stack, *, leader, port=CLIENT_PORT, etcd_ttl_ms=0):
        addresses = sorted((host.address for host in fleet.members), key=lambda address: address != leader)
        endpoints, certs = (
            [(address, port) for address in addresses],
            str(fleet.members[0].path / "identity/admin"),
        )
        # The kernel shares CPU time by session.
        settings = {"env": fleet.environment | {"PYTHONPATH": str(SOURCE)}, "start_new_session": True}
        run_shell(f"ip route add local {worker.NETWORK} dev lo")
        for host in fleet.members:
            host.shell(f"ip route add {worker.NETWORK} via {CLIENT_ADDRESS}")
        self.processes = []
        for first in range(options.processes):
            name, numbers = f"worker{first}", list(range(first, options.hosts, options.processes))
            command = [sys.executable, "-P", "-m", worker.__name__]
            process = Process(name, "", command, directory / f"{name}.log", options=settings)
            proxies = [number for number in numbers if number >= options.hosts - options.proxies]
            plan = worker.Plan(
                endpoints, certs, numbers, proxies, options.instances, options.status_lease, etcd_ttl_ms
            )
            process.start(json.dumps(plan))
            stack.callback(process.close)
            self.processes.append(process)

    def start_watches(self):
        for process in self.processes:
            process.signal(signal.SIGUSR1)

    def total(self, field):
        """Returns the sum of a field of the workers' latest reports. Raises ProgramFailed."""
        return sum(getattr(report, field) for report in self._latest_reports())

    def answered_at_s(self):
        """Returns the monotonic time since which every announcer has received a response. Raises ProgramFailed."""
        return min(report.answered_at_s for report in self._latest_reports())

    def event_at_s(self):
        """Returns the monotonic time at which a typical proxy received its latest event. Raises ProgramFailed."""
        return median(report.event_at_s for report in self._latest_reports())

    def _latest_reports(self):
        return [next(_reports(process), worker.Report()) for process in self.processes]

    def lag_s(self, since_s):
        """Returns the longest lag of a worker since a monotonic time, including a stall that has not ended yet."""
        lags = [0.0]
        for process in self.processes:
            now_s, reports = time.monotonic(), list(_reports(process))
            lags.append(now_s - (reports[0].at_s if reports else since_s) - worker.REPORT_S)
            lags += [report.lag_s for report in reports if report.at_s > since_s]
        return max(lags)


def _reports(process):
    """Returns an iterator of a worker's reports, newest first. Raises ProgramFailed if the worker has exited."""
    if not process.is_running:
        raise ProgramFailed(f"{process.name} has exited:\n{process.log_tail()}")
    return (worker.Report(*json.loads(line)) for line in reversed(process.lines) if line.startswith("["))
