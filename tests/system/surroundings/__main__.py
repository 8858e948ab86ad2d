"""See the package. Prints how many seconds the slowest of each group needed after each change. What is announced
counts as long as it was gone. Exit status 1 if one took longer than --limit, on a machine that does nothing else."""

import argparse
import contextlib
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from math import inf
from pathlib import Path

from kvstore.client import ClientError
from kvstore.shared.instance import ROOT, Instance, encode
from tests.system.chaos.machines import patience
from tests.system.surroundings.changes import CHANGES
from tests.system.surroundings.subjects import start
from tests.system.surroundings.world import World
from tools.launcher.hosts import CLIENT_ADDRESS, isolate

PAGE = Path(__file__).parents[3] / "docs/explanation/verification.md"
BEGIN, END = "<!-- written by python -m tests.system.surroundings --record -->", "<!-- end of the table -->"
GIVE_UP_S = 20.0


class Announced:
    """When instances of the service `app` were deleted and came back, as a watch tells it."""

    def __init__(self, client):
        self.here = {}
        self._gone = {}
        self._gone_s = {}
        self._watch = client.watch(f"{ROOT}app/", prefix=True, start_revision=1)
        threading.Thread(target=self._follow, daemon=True).start()

    def _follow(self):
        for batch in self._watch:
            for event in batch.events:
                name = event.kv.key.decode().rpartition("/")[2]
                self.here[name] = event.type == "PUT"
                if event.type == "DELETE":
                    self._gone.setdefault(name, time.monotonic())
                elif name in self._gone:
                    gone_s = time.monotonic() - self._gone.pop(name)
                    self._gone_s[name] = self._gone_s.get(name, 0.0) + gone_s

    def take_gone_s(self, name):
        """Since the last call."""
        return self._gone_s.pop(name, 0.0)


def probe(client, number):
    one = Instance("web", f"probe-{number}", f"{CLIENT_ADDRESS}:{1000 + number}")
    for key, value in ((b"probe", str(number)), (one.key, encode(one))):
        written = False
        while not written:
            with contextlib.suppress(ClientError):
                written = bool(client.put(key, value))


def settle(subjects, announced, number):
    """Returns after how many seconds each subject worked."""
    begun, took = time.monotonic(), dict[str, float]()

    def look(subject):
        while time.monotonic() < begun + GIVE_UP_S:
            if subject.shows(number) and (not subject.announces or announced.here.get(subject.announces)):
                took[subject.name] = time.monotonic() - begun
                return
            time.sleep(0.02)

    with ThreadPoolExecutor(len(subjects)) as looking:
        list(looking.map(look, subjects))
    return took


def table(rows):
    """rows: for each change, the seconds of each group of subjects."""
    groups = list(dict.fromkeys(name for row in rows.values() for name in row))
    lines = ["| Change | " + " | ".join(groups) + " |", "|---" * (len(groups) + 1) + "|"]
    for change, row in rows.items():
        cells = (f"{row[name]:.1f}" if name in row else "" for name in groups)
        lines.append(f"| {change} | {' | '.join(cells)} |")
    return "\n".join(lines)


def main():
    parser = argparse.ArgumentParser("python -m tests.system.surroundings", description=__doc__)
    parser.add_argument("--only", default="", help="changes whose names contain this")
    parser.add_argument("--limit", type=float, default=3.0, metavar="SECONDS", help="%(default)g by default")
    parser.add_argument(
        "--record", action="store_true", help="write the table to docs/explanation/verification.md"
    )
    chosen = parser.parse_args()
    changes = {name: change for name, change in CHANGES.items() if chosen.only in name}
    isolate("tests.system.surroundings")
    failed, rows = 0, {}
    with (
        tempfile.TemporaryDirectory() as folder,
        World(Path(folder)).running() as world,
        world.client() as client,
    ):
        announced = Announced(client)
        subjects = start(world)
        probe(client, 1)
        before = settle(subjects, announced, 1)
        if missing := [one.name for one in subjects if one.name not in before]:
            logs = "\n".join(f"{one.name}: {one.log_tail(900)}" for one in world.programs)
            sys.exit(f"{logs}\n\ndoes not start: {', '.join(missing)}")
        for number, (name, change) in enumerate(changes.items(), 2):
            for subject in subjects:
                announced.take_gone_s(subject.announces)
                subject.begin()
            change(world)
            probe(client, number)
            took = settle(subjects, announced, number)
            rows[name] = row = dict[str, float]()
            for subject in subjects:
                after = took.get(subject.name, inf)
                if subject.announces:
                    after = max(after, announced.take_gone_s(subject.announces))
                if change.__doc__ and subject.name in change.__doc__:
                    continue  # it is what fails
                row[subject.group] = max(row.get(subject.group, 0.0), after)
                if after > chosen.limit * patience():
                    failed += 1
                    print(f"{name}: {subject.name} took {after:.1f} s", flush=True)
    made = table(rows)
    print(made)
    if chosen.record:
        text = PAGE.read_text()
        start_at, end_at = text.index(BEGIN) + len(BEGIN), text.index(END)
        PAGE.write_text(f"{text[:start_at]}\n{made}\n{text[end_at:]}")
    return failed > 0


if __name__ == "__main__":
    sys.exit(main())
