"""Runs Pebble, a test CA for ACME, with a DNS server that resolves every name to 127.0.0.1."""

import contextlib
import json
import re
import ssl
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from tools.launcher.certificates import Authority, KeyPair, client_context
from tools.launcher.ports import free_ports
from tools.launcher.process import Process
from tools.launcher.programs import require_program

_ENVIRONMENT = {"PEBBLE_VA_NOSLEEP": "1"}


@dataclass(frozen=True)
class Pebble:
    """A running Pebble."""

    process: Process
    server_ca: Path  # verifies Pebble's own HTTPS server
    server_pair: KeyPair
    root: Path  # verifies the certificates that Pebble issues
    dns_address: str
    dns_management: str  # the URL at which DNS records are changed
    _enter: Sequence[str]

    @property
    def directory_url(self) -> str:
        return f"https://{self.process.endpoint}/dir"

    @property
    def flags(self) -> list[str]:
        """The flags that make a proxy obtain its certificates here."""
        return [
            "--acme-email=admin@shop.example",
            f"--acme-directory={self.directory_url}",
            f"--acme-cacert={self.server_ca}",
        ]

    def client_context(self) -> ssl.SSLContext:
        """Returns a TLS context that trusts the issued certificates."""
        return client_context(self.root)

    def count(self, pattern: str) -> int:
        """Returns how many lines of Pebble's log match a regular expression."""
        return sum(bool(re.search(pattern, line)) for line in self.process.lines)

    @property
    def issued_count(self) -> int:
        return self.count("Issued certificate serial")

    @property
    def failed_validations(self) -> int:
        return self.count(r"authz \S+ set INVALID")

    def resolve(self, host: str, address: str) -> None:
        """Makes a name resolve to another local address, or to the default if `address` is ""."""
        _curl(self._enter, "--data", json.dumps({"host": host}), f"{self.dns_management}/clear-a")
        if address:
            record = json.dumps({"host": host, "addresses": [address]})
            _curl(self._enter, "--data", record, f"{self.dns_management}/add-a")


@contextlib.contextmanager
def running_pebble(
    folder: Path,
    http_port: int,
    *,
    validity_s: int = 90 * 86400,
    enter: Sequence[str] = (),
    host: str = "127.0.0.1",
    eab_keys: Mapping[str, str] | None = None,
) -> Iterator[Pebble]:
    """Yields a Pebble that sends HTTP challenges to `http_port`, and keeps its files in `folder`. `enter` is a command
    prefix that enters a network namespace, and `host` is the address of the ACME server in that namespace. With
    `eab_keys`, which maps key IDs to keys in base64url, Pebble requires external account binding."""
    acme, management, dns, dns_management, unused = (f"127.0.0.1:{port}" for port in free_ports(5))
    acme = acme.replace("127.0.0.1", host)
    authority = Authority(folder, "pebble-server-ca")
    pair = authority.issue("pebble-server", hosts=sorted({"127.0.0.1", host}))
    settings = {
        "listenAddress": acme,
        "managementListenAddress": management,
        "certificate": str(pair.cert),
        "privateKey": str(pair.key),
        "httpPort": http_port,
        "tlsPort": int(unused.rpartition(":")[2]),
        "certificateValidityPeriod": validity_s,
        "externalAccountBindingRequired": bool(eab_keys),
        "externalAccountMACKeys": eab_keys,
    }
    (folder / "pebble.json").write_text(json.dumps({"pebble": settings}))
    resolver = [
        require_program("pebble-challtestsrv"),
        f"{dns_flag()}={dns}",
        f"-management={dns_management}",
    ]
    resolver += ["-http01=", "-https01=", "-tlsalpn01=", "-defaultIPv6="]
    pebble = ["env", *(f"{name}={value}" for name, value in _ENVIRONMENT.items()), require_program("pebble")]
    pebble += [f"-config={folder / 'pebble.json'}", f"-dnsserver={dns}"]
    processes = [
        Process("pebble-dns", dns, [*enter, *resolver], folder / "pebble-dns.log"),
        Process("pebble", acme, [*enter, *pebble], folder / "pebble.log"),
    ]
    with contextlib.ExitStack() as stack:
        for process in processes:
            stack.callback(process.close)
            process.start()
        processes[-1].wait_output("ACME directory available")
        root = folder / "pebble-root.pem"
        root.write_bytes(_curl(enter, "--cacert", str(authority.cert), f"https://{management}/roots/0"))
        yield Pebble(processes[-1], authority.cert, pair, root, dns, f"http://{dns_management}", enter)


def dns_flag() -> str:
    """Returns the flag for the DNS server's address, which Pebble 2.10 has renamed."""
    usage = subprocess.run(
        [require_program("pebble-challtestsrv"), "-help"], capture_output=True, check=False
    )
    return "-dnsserver" if b"-dnsserver" in usage.stderr else "-dns01"


def _curl(enter: Sequence[str], *arguments: str) -> bytes:
    retry = ["--retry", "9", "--retry-connrefused"]
    return subprocess.check_output(
        [*enter, require_program("curl"), "-sf", "--noproxy", "*", *retry, *arguments]
    )
