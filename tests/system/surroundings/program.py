"""A program that uses the Python client as people do: python -m tests.system.surroundings.program STATUS_FILE.

It writes what it sees to the file, twenty times a second: the number in the key `probe`, as a call, a watch and a
view give it, and whether it holds its lock and its lease. Its client is the synchronous one, which has the asynchronous
one at work.
"""

import contextlib
import json
import os
import sys
import threading
import time
from functools import partial
from pathlib import Path
from typing import Any

from kvstore.client import ClientError, Tls
from kvstore.client.sync import Client

TTL_S = 2
PAUSE_S = 0.05


def settings():
    """From the variables that kvctl reads."""
    user, _, password = os.environ["KVCTL_USER"].partition(":")
    tls = Tls(*(os.environ[f"KVCTL_{name}"] for name in ("CACERT", "CERT", "KEY")))
    return {"endpoints": os.environ["KVCTL_ENDPOINTS"], "user": user, "password": password, "tls": tls}


class Seen(dict[str, Any]):
    """Written to the file in one step, so that a reader never gets half of it."""

    def __init__(self, path):
        super().__init__()
        self._path = path

    def save(self):
        new = self._path.with_suffix(".new")
        with contextlib.suppress(OSError):  # no file descriptor is left
            new.write_text(json.dumps(self))
            new.rename(self._path)


def main(seen):
    def watch():
        for batch in one.watch("probe", start_revision=1):
            seen["watch"] = int(batch.events[-1].kv.value)

    def view():
        with one.view("probe") as found:
            seen["view"] = int(found["probe"])
            for _ in found.changes():
                seen["view"] = int(found["probe"])

    def hold(name):
        with one.lock("held", ttl_s=TTL_S) if name == "lock" else one.lease(TTL_S) as held:
            while not held.is_lost:
                seen[name] = time.time()
                time.sleep(PAUSE_S)

    def again(work):
        while True:
            try:
                work()
            except ClientError as problem:
                seen["problem"] = f"{work}: {problem}"
                time.sleep(PAUSE_S)

    with Client(**settings()) as one:
        for work in (watch, view, partial(hold, "lock"), partial(hold, "lease")):
            threading.Thread(target=again, args=(work,), daemon=True).start()
        while True:
            try:
                seen["call"] = int(one.value("probe") or 0)
            except ClientError as problem:
                seen["call"] = str(problem)
            seen.save()
            time.sleep(PAUSE_S)


if __name__ == "__main__":
    main(Seen(Path(sys.argv[1])))
