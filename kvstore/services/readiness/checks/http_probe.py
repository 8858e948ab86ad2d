"""Checks an instance by the status code of an HTTP GET request.

This module does not use aiohttp, because that import takes 0.25 s, which is longer than many instances need to start.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import http
import re
import ssl
from dataclasses import replace
from urllib.parse import SplitResult, quote, unquote_to_bytes, urlsplit, urlunsplit

from kvstore.services.readiness.checks.lingering import LingeringConnections
from kvstore.services.readiness.checks.network_probe import NetworkProbe, tls_reason
from kvstore.services.readiness.checks.probe import Answer, Failure, InvalidCheck, NotReady, without_password
from kvstore.transport.tls.verification import https_context

_STATUS = re.compile(rb"HTTP/1\.[01] (\d{3})[ \r\n]")
_LOCATION = re.compile(rb"^location:[ \t]*([^\r\n]*)", re.IGNORECASE | re.MULTILINE)
# Limits on reading the data after the status line, which serves only to explain the result.
_REST_BYTES = 4096
_REST_TIMEOUT_S = 0.05
_LATE_RESPONSE_S = 30.0
"""The seconds for which a response is still accepted and discarded after its check has timed out."""
# Status 404 is no rejection: the health page may not exist yet, while another virtual host answers every path.
_FAILURES = {**dict.fromkeys(range(400, 500), Failure.REJECTED), 404: None, 429: Failure.RATE_LIMITED}


class HttpProbe(NetworkProbe):
    """Succeeds if the status is 200 to 399. If `verify` is true, an HTTPS server must have a trusted certificate.
    `host` replaces the URL's host in the Host header. Until a check has passed, a rejected request is repeated with
    `fallback_host`, and the header that passes is kept. Raises InvalidCheck for an invalid URL."""

    def __init__(
        self, url: str, timeout_s: float, *, verify: bool = True, host: str = "", fallback_host: str = ""
    ) -> None:
        try:
            parts = urlsplit(url)
            port = parts.port
        except ValueError as error:
            raise InvalidCheck(f"check {without_password(url)!r}: {error}") from None
        if not parts.hostname:
            raise InvalidCheck(f"check {without_password(url)!r} has no host")
        is_tls = parts.scheme == "https"
        super().__init__(
            parts.hostname, port or (443 if is_tls else 80), timeout_s, _tls(verify) if is_tls else None
        )
        self._path = parts.path or "/"
        self._has_login = parts.username is not None
        self._request = _request(parts, host)
        self._fallback_host = fallback_host
        self._fallback_request = _request(parts, fallback_host)
        self._lingering = LingeringConnections()

    def close(self) -> None:
        self._lingering.close()

    def _timeout_failure(self) -> Failure:
        return Failure.SLOW_RESPONSE if self._is_connected else Failure.TIMEOUT

    async def _ask(self) -> Answer:
        answer = await self._send(self._request)
        if answer.failure is Failure.REJECTED and self._fallback_host:
            rejection, header = answer.reason, f"Host: {self._fallback_host}"
            answer = await self._send(self._fallback_request)
            if answer.ok:
                self._request = self._fallback_request
                answer = replace(answer, note=answer.note or f"the check passes only with {header}")
            elif answer.reason != rejection:
                answer = replace(answer, reason=f"{rejection}; with {header}, {answer.reason}")
        if answer.ok:
            self._fallback_host = ""
        return answer

    async def _send(self, request: bytes) -> Answer:
        reader, writer = await self._connect()
        # An endless response must not occupy a single-threaded server until the next check times out.
        linger_s = self._timeout_s / 2
        try:
            writer.write(request)
            status = await self._read_status(reader)
            if status < 300:
                return Answer(True)
            return self._answer(status, await _read_rest(reader))
        # With TLS 1.3, a missing client certificate is reported only after the handshake.
        except ssl.SSLError as error:
            raise NotReady(tls_reason(error, self._host)) from None
        except (OSError, ValueError) as error:
            raise NotReady(f"the connection broke: {error}") from None
        except asyncio.CancelledError:
            linger_s = _LATE_RESPONSE_S
            raise
        finally:
            self._lingering.add(reader, writer, linger_s)

    async def _read_status(self, reader: asyncio.StreamReader) -> int:
        """Returns the final status code, skipping interim 1xx responses (RFC 9110, section 15.2)."""
        while True:
            try:
                start = await reader.readexactly(5)
            except asyncio.IncompleteReadError as error:
                start = error.partial
            match = _STATUS.match(start + await reader.readline()) if start == b"HTTP/" else None
            if match is None:
                raise NotReady(self._not_http(start + (await _read_rest(reader) if start else b"")))
            status = int(match[1])
            if status >= 200 or status == 101:
                return status
            while (await reader.readline()).strip():
                pass  # skip the headers of an interim response

    def _answer(self, status: int, rest: bytes) -> Answer:
        """Returns the result for a status of 300 or more. `rest` is the start of the data after the status line."""
        if status < 400:
            location = _LOCATION.search(rest)
            where = f" to {location[1].decode('latin-1')}" if location else ""
            return Answer(
                True, note=f"the check is redirected{where}, which counts as ready (HTTP status {status})"
            )
        if status == 400 and self._tls is None and b"https" in rest.lower():
            hint = ": the server speaks TLS: check https://"
        elif status == 401 and self._has_login:
            hint = ": the server rejects the name and password in --check"
        elif status == 401:
            hint = ": it needs a name and password: --check http://NAME:PASSWORD@HOST:PORT/PATH"
        elif status == 404:
            hint = f": the server has no page {self._path}"
        else:
            hint = next((f" ({known.phrase})" for known in http.HTTPStatus if known == status), "")
        return Answer(False, f"HTTP status {status}{hint}", failure=_FAILURES.get(status))

    def _not_http(self, received: bytes) -> str:
        """Returns the failure reason for a response that is not HTTP/1."""
        if not received:
            hint = "" if self._tls else ": if the server speaks TLS, check https://"
            return f"the server closed the connection without a response{hint}"
        if received.startswith(b"\x15\x03"):  # a TLS alert (RFC 8446, section 5.1)
            return "the server speaks TLS: check https://"
        if received[3:5] == b"\x04\x00":  # a SETTINGS frame (RFC 9113, section 3.4)
            return "the server speaks only HTTP/2, as gRPC servers do: check grpc"
        first_line = received[:40].decode("ascii", "replace").split("\n")[0].strip()
        return f"the response is not HTTP; it begins with {first_line!r}: is it the right port?"


def _tls(verify: bool) -> ssl.SSLContext:
    context = https_context()
    if not verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context


def _request(parts: SplitResult, host: str) -> bytes:
    target = quote(urlunsplit(("", "", parts.path or "/", parts.query, "")), safe="/?=&%;:@!$'()*+,-._~")
    lines = [
        f"GET {target} HTTP/1.1",
        f"Host: {host or parts.netloc.rpartition('@')[2]}",
        "User-Agent: kvctl-announce",
        "Accept: */*",
        "Connection: close",
    ]
    if parts.username is not None:
        # Percent-encoded in the URL (RFC 3986, section 3.2.1), plain in the header (RFC 7617, section 2).
        login = unquote_to_bytes(parts.username) + b":" + unquote_to_bytes(parts.password or "")
        lines.append(f"Authorization: Basic {base64.b64encode(login).decode()}")
    return "".join(f"{line}\r\n" for line in [*lines, ""]).encode()


async def _read_rest(reader: asyncio.StreamReader) -> bytes:
    """Reads up to _REST_BYTES that arrive without delay."""
    with contextlib.suppress(TimeoutError, OSError):
        async with asyncio.timeout(_REST_TIMEOUT_S):
            return await reader.read(_REST_BYTES)
    return b""
