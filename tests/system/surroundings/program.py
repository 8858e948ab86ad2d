"""A typical application of the Python client: python -m tests.system.surroundings.program STATUS_FILE

Twenty times per second, it writes to the file the value of the key `probe` as seen by a read, a watch and a view, and
the time at which it last held its lock and its lease. It uses the synchronous client, which wraps the asynchronous
client, so both are tested.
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
    """Returns the client's arguments, from the same environment variables that kvctl reads."""
    user, _, password = os.environ["KVCTL_USER"].partition(":")
    tls = Tls(*(os.environ[f"KVCTL_{name}"] for name in ("CACERT", "CERT", "KEY")))
    return {"endpoints": os.environ["KVCTL_ENDPOINTS"], "user": user, "password": password, "tls": tls}


class Observations(dict[str, Any]):
    """The program's observations. save() replaces the file atomically, so that a reader never sees a partial file."""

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
        for batch in client.watch("probe", start_revision=1):
            seen["watch"] = int(batch.events[-1].kv.value)

    def view():
        with client.view("probe") as probe_view:
            seen["view"] = int(probe_view["probe"])
            for _ in probe_view.changes():
                seen["view"] = int(probe_view["probe"])

    def hold(name):
        with client.lock("held", ttl_s=TTL_S) if name == "lock" else client.lease(TTL_S) as resource:
            while not resource.is_lost:
                seen[name] = time.time()
                time.sleep(PAUSE_S)

    def retry_forever(work):
        while True:
            try:
                work()
            except ClientError as problem:
                seen["problem"] = f"{work}: {problem}"
                time.sleep(PAUSE_S)

    with Client(**settings()) as client:
        for work in (watch, view, partial(hold, "lock"), partial(hold, "lease")):
            threading.Thread(target=retry_forever, args=(work,), daemon=True).start()
        while True:
            try:
                seen["call"] = int(client.value("probe") or 0)
            except ClientError as problem:
                seen["call"] = str(problem)
            seen.save()
            time.sleep(PAUSE_S)


if __name__ == "__main__":
    main(Observations(Path(sys.argv[1])))
