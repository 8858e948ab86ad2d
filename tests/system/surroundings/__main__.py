"""Changes the environment of running programs, and prints how many seconds the slowest program in each group took to
recover. For an announcer, the time during which its instance was deregistered counts too. Exits with status 1 if a
recovery took longer than --limit, which is extended on an overloaded host."""

import argparse
import contextlib
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from math import inf
from pathlib import Path

from kvstore.catalog.instance import ROOT, Instance, encode
from kvstore.client import ClientError
from tests.system.chaos.machines import load_factor
from tests.system.surroundings.changes import CHANGES
from tests.system.surroundings.subjects import start
from tests.system.surroundings.world import World
from tools.launcher.hosts import CLIENT_ADDRESS, isolate

GIVE_UP_S = 20.0


class InstanceMonitor:
    """Watches the instances of the service `app`, and measures how long each was deregistered."""

    def __init__(self, client):
        self.is_registered = {}
        self._deleted_at = {}
        self._downtime_s = {}
        self._watch = client.watch(f"{ROOT}app/", prefix=True, start_revision=1)
        threading.Thread(target=self._follow, daemon=True).start()

    def _follow(self):
        for batch in self._watch:
            for event in batch.events:
                name = event.kv.key.decode().rpartition("/")[2]
                self.is_registered[name] = event.type == "PUT"
                if event.type == "DELETE":
                    self._deleted_at.setdefault(name, time.monotonic())
                elif name in self._deleted_at:
                    downtime_s = time.monotonic() - self._deleted_at.pop(name)
                    self._downtime_s[name] = self._downtime_s.get(name, 0.0) + downtime_s

    def take_downtime_s(self, name):
        """Returns how long the instance was deregistered since the previous call, in seconds."""
        return self._downtime_s.pop(name, 0.0)


def probe(client, number):
    """Writes the probe number to the key `probe`, and announces an instance for it. Retries until both succeed."""
    instance = Instance("web", f"probe-{number}", f"{CLIENT_ADDRESS}:{1000 + number}")
    for key, value in ((b"probe", str(number)), (instance.key, encode(instance))):
        written = False
        while not written:
            with contextlib.suppress(ClientError):
                written = bool(client.put(key, value))


def wait_for_recovery(subjects, monitor, number):
    """Waits up to GIVE_UP_S for the subjects (the monitored programs) to see the probe `number`. Returns the seconds
    that each took, by name, and leaves out those that never saw it."""
    started_at, recovery_s = time.monotonic(), dict[str, float]()

    def wait_for_subject(subject):
        while time.monotonic() < started_at + GIVE_UP_S:
            if subject.shows(number) and (
                not subject.announces or monitor.is_registered.get(subject.announces)
            ):
                recovery_s[subject.name] = time.monotonic() - started_at
                return
            time.sleep(0.02)

    with ThreadPoolExecutor(len(subjects)) as pool:
        list(pool.map(wait_for_subject, subjects))
    return recovery_s


def table(rows):
    """Returns a Markdown table. `rows` maps each change to the recovery time of each group, in seconds."""
    groups = list(dict.fromkeys(name for row in rows.values() for name in row))
    lines = ["| Change | " + " | ".join(groups) + " |", "|---" * (len(groups) + 1) + "|"]
    for change, row in rows.items():
        cells = (f"{row[name]:.1f}" if name in row else "" for name in groups)
        lines.append(f"| {change} | {' | '.join(cells)} |")
    return "\n".join(lines)


def main():
    parser = argparse.ArgumentParser("python -m tests.system.surroundings", description=__doc__)
    parser.add_argument("--only", default="", help="run only the changes whose names contain this text")
    parser.add_argument("--limit", type=float, default=3.0, metavar="SECONDS", help="%(default)g by default")
    options = parser.parse_args()
    changes = {name: change for name, change in CHANGES.items() if options.only in name}
    if not changes:
        parser.error(f"no change has {options.only!r} in its name; the changes are: {'; '.join(CHANGES)}")
    isolate("tests.system.surroundings")
    failed, rows = 0, {}
    with (
        tempfile.TemporaryDirectory() as folder,
        World(Path(folder)).running() as world,
        world.client() as client,
    ):
        monitor = InstanceMonitor(client)
        subjects = start(world)
        probe(client, 1)
        startup_s = wait_for_recovery(subjects, monitor, 1)
        if missing := [subject.name for subject in subjects if subject.name not in startup_s]:
            logs = "\n".join(f"{program.name}: {program.log_tail(900)}" for program in world.programs)
            sys.exit(f"{logs}\n\nfailed to start: {', '.join(missing)}")
        for number, (name, change) in enumerate(changes.items(), 2):
            for subject in subjects:
                monitor.take_downtime_s(subject.announces)
                subject.begin()
            change(world)
            probe(client, number)
            recovery_s = wait_for_recovery(subjects, monitor, number)
            rows[name] = row = dict[str, float]()
            for subject in subjects:
                seconds = recovery_s.get(subject.name, inf)
                if subject.announces:
                    seconds = max(seconds, monitor.take_downtime_s(subject.announces))
                if change.__doc__ and subject.name in change.__doc__:
                    continue  # the change's docstring names the subject that it breaks on purpose
                row[subject.group] = max(row.get(subject.group, 0.0), seconds)
                if seconds > options.limit * load_factor():
                    failed += 1
                    print(f"{name}: {subject.name} took {seconds:.1f} s", flush=True)
    print(table(rows))
    return failed > 0


if __name__ == "__main__":
    sys.exit(main())
