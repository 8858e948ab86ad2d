"""Checks whether a name reaches a proxy, by requesting the name's last HTTP challenge as a CA would.

The result is advisory, because many hosts cannot reach their own public address. It can end a delay (schedule.py), and
never prevents an order.
"""

import asyncio
import contextlib
import ipaddress
import re
import socket
import ssl
import threading
from urllib.parse import SplitResult, urljoin, urlsplit

from kvstore.services.certificates.schedule import Observation
from kvstore.transport.tls.verification import new_context
from kvstore.version import VERSION

PORTS = {"http": 80, "https": 443}
TIMEOUT_S = 3.0
"""Seconds for all requests of one check."""
CONNECT_TIMEOUT_S = 1.5
"""Seconds for one connection attempt, which leaves time to fall back from IPv6 to IPv4."""
MAX_REDIRECTS = 10
MAX_RESPONSE_BYTES = 16384
MAX_ADDRESSES = 16
MAX_LOOKUPS = 32
"""The most threads that wait for DNS. A lookup cannot be canceled, so it may outlive its check."""

_lookups = threading.Semaphore(MAX_LOOKUPS)


async def observe(name: str, challenge: str) -> Observation:
    """Returns a name's addresses, and whether the name responds with `challenge` (TOKEN.THUMBPRINT)."""
    addresses, reached = await resolve(name), False
    if addresses and challenge:
        with contextlib.suppress(OSError, ValueError):
            async with asyncio.timeout(TIMEOUT_S):
                reached = await _responds(name, addresses, challenge)
    return Observation(" ".join(addresses), reached)


async def resolve(name: str) -> list[str]:
    """Returns a name's sorted addresses, or [] if the lookup fails.

    The lookup has a dedicated thread. In the event loop's pool, it would delay the lookups of instances and members,
    and the exit of the process."""
    loop, finished = asyncio.get_running_loop(), asyncio.Event()
    addresses: set[str] = set()

    def look_up() -> None:
        with contextlib.suppress(OSError, ValueError):
            # The final dot excludes this host's search domains, which the CA does not use.
            answers = socket.getaddrinfo(f"{name.rstrip('.')}.", None, type=socket.SOCK_STREAM)
            addresses.update(str(answer[4][0]) for answer in answers)
        _lookups.release()
        with contextlib.suppress(RuntimeError):  # The loop is closed.
            loop.call_soon_threadsafe(finished.set)

    if _lookups.acquire(blocking=False):
        try:
            threading.Thread(target=look_up, name="certificate probe", daemon=True).start()
        except RuntimeError:  # The process has reached its limit of threads.
            _lookups.release()
        else:
            await finished.wait()
    return sorted(addresses)[:MAX_ADDRESSES]


async def _responds(name: str, addresses: list[str], challenge: str) -> bool:
    """Requests a challenge, and follows redirects. Raises OSError and ValueError."""
    url = f"http://{name}/.well-known/acme-challenge/{challenge.partition('.')[0]}"
    for _ in range(MAX_REDIRECTS + 1):
        target = urlsplit(url)
        if not re.fullmatch(r"[!-~]+", url) or not _is_followed(target):
            break
        found = addresses if target.hostname == name else await resolve(target.hostname or "")
        allowed = [address for address in found if is_allowed(address, addresses)]
        head, _separator, body = (await _get(target, allowed, challenge)).partition("\r\n\r\n")
        status, location = head[9:12], re.search(r"(?im)^location:[ \t]*(\S+)", head)
        if status not in ("301", "302", "307", "308") or location is None:
            return status == "200" and challenge in body
        url = urljoin(url, location[1])
    return False


def _is_followed(url: SplitResult) -> bool:
    """Returns whether a URL has a host name and a standard port, as CAs require. Raises ValueError."""
    is_name = re.fullmatch(r"([\w-]+\.)*[a-z][\w-]*\.?", url.hostname or "") is not None
    return is_name and url.scheme in PORTS and url.port in (None, *PORTS.values())


def is_allowed(address: str, site_addresses: list[str]) -> bool:
    """Returns whether a check may connect to an address. A name that points elsewhere is answered by a stranger, whose
    redirect must not lead into this host's private network."""
    parsed = ipaddress.ip_address(address)
    parsed = getattr(parsed, "ipv4_mapped", None) or parsed
    if parsed.is_link_local or parsed.is_multicast or parsed.is_unspecified:
        return False
    return parsed.is_global or address in site_addresses


async def _get(url: SplitResult, addresses: list[str], challenge: str) -> str:
    """Returns the start of the response to a GET request. Raises OSError."""
    reader, writer = await _connect(addresses, url.port or PORTS[url.scheme])
    try:
        if url.scheme == "https":
            # A CA does not verify the certificate either, because the site may not have a valid one yet.
            context = new_context(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            await writer.start_tls(context, server_hostname=url.hostname)
        path = (url.path or "/") + (f"?{url.query}" if url.query else "")
        headers = f"Host: {url.hostname}\r\nUser-Agent: kvstore/{VERSION}\r\nConnection: close\r\n"
        writer.write(f"GET {path} HTTP/1.1\r\n{headers}\r\n".encode())
        response = ""
        while challenge not in response and (data := await reader.read(MAX_RESPONSE_BYTES - len(response))):
            response += data.decode("latin-1")
            if "\r\n\r\n" in response and response[9:12] != "200":
                break
        return response
    finally:
        writer.transport.abort()


async def _connect(addresses: list[str], port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Tries one IPv6 address and then one IPv4 address, as Let's Encrypt does. Raises OSError."""
    for separator in ":.":
        if address := next((address for address in addresses if separator in address), ""):
            with contextlib.suppress(OSError):
                async with asyncio.timeout(CONNECT_TIMEOUT_S):
                    return await asyncio.open_connection(address, port)
    raise ConnectionError("no address accepts a connection")
