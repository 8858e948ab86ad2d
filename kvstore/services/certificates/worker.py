"""The worker process, which runs the steps of authority.py for a proxy (worker_process.py).

Every message is one line of JSON. The first line of input has the settings and the secret. Each further line is a call,
[ID, METHOD, ARGUMENTS], whose reply is [ID, RESULT, ERROR]. The process exits when its input ends.
"""

import json
import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from kvstore.services.certificates.authority import Authority
from kvstore.services.certificates.secret import Secret
from kvstore.services.certificates.worker_process import AuthorityError, AuthoritySettings

THREADS = 4
"""The most requests that are sent to the CA at the same time. An order that waits for the CA occupies no thread."""


def main() -> None:
    settings, password = json.loads(sys.stdin.readline())
    local, output_lock = threading.local(), threading.Lock()

    def run(call_id: int, method: str, arguments: list[Any]) -> None:
        if not hasattr(local, "authority"):
            local.authority = Authority(AuthoritySettings(*settings), Secret(password))
        try:
            with local.authority.errors(method):
                reply = [call_id, getattr(local.authority, method)(*arguments), None]
        except AuthorityError as error:
            reply = [call_id, None, [str(error), error.is_final, error.retry_after_ms, error.cause]]
        with output_lock:
            print(json.dumps(reply), flush=True)

    pool = ThreadPoolExecutor(THREADS)
    for line in sys.stdin:
        pool.submit(run, *json.loads(line))
    os._exit(0)  # The proxy has closed the pipe, so it no longer needs the requests in progress.


if __name__ == "__main__":
    main()
