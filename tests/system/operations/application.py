"""An application that writes keys throughout a walk, and a site whose visitors come through the proxies."""

import contextlib
import http.client
import http.server
import itertools
import shutil
import socketserver
import ssl
import threading
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from kvstore.client import ClientError
from kvstore.client.sync import Client
from tests.system.operations.hosts import SITE, SITE_PORT, Host
from tools.launcher.hosts import CLIENT_ADDRESS

USER, ORDERS = "shop", "shop/orders/"
INTERVAL_S = 0.2
"""The seconds between two writes, and between two visits. More traffic would leave no CPU for parallel walks."""
REQUEST_S = 2.0


class Application:
    """Writes each key once, so a key that was acknowledged must exist from then on."""

    def __init__(self, directory: Path, running_hosts: Callable[[], list[Host]]) -> None:
        self.acknowledged: dict[str, int] = {}
        """The revision of each write that the cluster must still have."""
        self.identities: list[Path] = []
        """Every certificate directory that the application has had. The present one is the last."""
        self.counts: Counter[str] = Counter()
        self.writing = threading.Lock()
        """Held during each background write, so that holding it pauses the writes."""
        self._directory, self._running_hosts = directory, running_hosts
        self._numbers = itertools.count()

    def start(self) -> None:
        site = socketserver.ThreadingTCPServer((CLIENT_ADDRESS, SITE_PORT), _Page)
        site.daemon_threads = True
        for target in (site.serve_forever, self._keep_writing, self._keep_visiting):
            threading.Thread(target=target, daemon=True).start()

    def install(self, certs: Path) -> None:
        """Gives the application a copy of a certificate directory."""
        self.identities.append(shutil.copytree(certs, self._directory / f"{USER}-{len(self.identities)}"))

    def client(self, host: Host, identity: Path | None = None, timeout_s: float = REQUEST_S) -> Client:
        """Returns a client that talks to one member only."""
        certs = identity or self.identities[-1]
        return Client([host.endpoint], certs_dir=certs, timeout_s=timeout_s, wait_for_endpoints=False)

    def write(self, client: Client) -> str:
        """Writes a new key, and returns it. Raises ClientError."""
        key = f"{ORDERS}{next(self._numbers):06}"
        self.acknowledged[key] = client.put(key, "paid").header.revision
        self.counts["writes"] += 1
        return key

    def metrics(self, host: Host) -> str:
        """Returns the metrics of a host's member, or "" if it does not respond."""
        certs = self.identities[-1]
        context = ssl.create_default_context(cafile=certs / "ca.crt")
        context.load_cert_chain(certs / "client.crt", certs / "client.key")
        return _get(
            http.client.HTTPSConnection(host.address, 2379, timeout=REQUEST_S, context=context), "/metrics"
        )

    def _keep_writing(self) -> None:
        """Writes to one host until that fails, and then to the next."""
        for attempt in itertools.count():
            time.sleep(INTERVAL_S)
            if hosts := self._running_hosts():
                with contextlib.suppress(ClientError), self.client(hosts[attempt % len(hosts)]) as client:
                    while True:
                        with self.writing:
                            self.write(client)
                        time.sleep(INTERVAL_S)

    def _keep_visiting(self) -> None:
        for attempt in itertools.count():
            time.sleep(INTERVAL_S)
            if hosts := [host for host in self._running_hosts() if host.has_proxy]:
                self.counts["visits"] += serves_site(hosts[attempt % len(hosts)])


def serves_site(host: Host) -> bool:
    connection = http.client.HTTPConnection(host.address, 80, timeout=REQUEST_S)
    return _get(connection, "/", Host=SITE) == SITE


def _get(connection: http.client.HTTPConnection, path: str, **headers: str) -> str:
    """Returns the body of a response, or "" if there is none."""
    with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
        connection.request("GET", path, headers=headers)
        return connection.getresponse().read().decode(errors="replace")
    return ""


class _Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        with contextlib.suppress(ConnectionError):
            self.send_response(200)
            self.send_header("Content-Length", str(len(SITE)))
            self.end_headers()
            self.wfile.write(SITE.encode())

    def log_message(self, *arguments: object) -> None:
        pass
