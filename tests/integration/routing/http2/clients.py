"""Sends the same request with curl, httpx or Java's HttpClient.

Each client's send() returns the HTTP version with the status, such as "2 200", and the response's headers and body. It
raises RequestFailed if the client reports an error.
"""

import asyncio
import base64
import contextlib
import subprocess
from dataclasses import dataclass
from pathlib import Path

from tests.integration.routing.http2.site import HOSTS, run
from tools.launcher.certificates import client_context
from tools.launcher.programs import require_module, require_program


class RequestFailed(Exception):
    pass


@dataclass
class Request:
    path: str = "/"
    method: str = "GET"
    host: str = HOSTS[0]
    headers: tuple = ()  # pairs of a name and a value
    upload: bytes | None = None
    is_chunked: bool = False


class Curl:
    async def send(self, site, version, request):
        flags = [f"--http{version}", "-si", "--noproxy", "*", "--cacert", site.ca_file]
        flags += ["-I"] if request.method == "HEAD" else ["-X", request.method]
        flags += [f"-H{name}: {value}" for name, value in request.headers]
        if request.upload is not None:
            flags += ["-H", "Expect:", "-T", "-"] if request.is_chunked else ["--data-binary", "@-"]
        flags += [
            "--resolve",
            f"{request.host}:{site.port}:127.0.0.1",
            "-w",
            "\n%{http_version} %{http_code}",
        ]
        url = f"https://{request.host}:{site.port}{request.path}"
        exit_status, output = await run("curl", *flags, url, stdin=request.upload or b"")
        if exit_status:
            raise RequestFailed(f"curl exited with status {exit_status}")
        response, _, summary = output.rpartition(b"\n")
        return summary.decode(), response


class Httpx:
    def __init__(self):
        require_module("httpx")
        require_module("h2")

    def connect(self, site, version):
        import httpx

        trust = client_context(site.ca_file)
        return httpx.AsyncClient(
            base_url=site.url, http2=version == "2", verify=trust, trust_env=False, timeout=60
        )

    async def send(self, site, version, request):
        import httpx

        async def chunks():
            yield request.upload

        headers = [("Host", f"{request.host}:{site.port}"), *request.headers]
        content = chunks() if request.is_chunked else request.upload
        try:
            async with self.connect(site, version) as client:
                response = await client.request(
                    request.method, request.path, headers=headers, content=content
                )
        except httpx.TransportError as error:
            raise RequestFailed(repr(error)) from error
        head = b"".join(b"%b: %b\r\n" % header for header in response.headers.raw)
        summary = f"{response.http_version.removeprefix('HTTP/')} {response.status_code}"
        return summary, head + b"\r\n" + response.content


class Java:
    """One process for all requests, because it takes seconds to start."""

    def __init__(self, process):
        self._process = process

    @classmethod
    @contextlib.contextmanager
    def started(cls, ca_file, directory):
        (directory / "hosts").write_text(f"127.0.0.1 {' '.join(HOSTS)}\n")
        flags = ("-XX:TieredStopAtLevel=1", f"-Djdk.net.hosts.file={directory}/hosts")
        command = (require_program("java"), *flags, Path(__file__).with_name("Client.java"), ca_file)
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, encoding="utf-8"
        ) as process:
            try:
                yield cls(process)
            finally:
                process.kill()

    async def send(self, site, version, request):
        framing = "none" if request.upload is None else "chunked" if request.is_chunked else "length"
        fields = [version, request.method, f"https://{request.host}:{site.port}{request.path}"]
        fields += [base64.b64encode(request.upload or b"").decode(), framing]
        fields += [part for header in request.headers for part in header]
        summary, _, response = (await asyncio.to_thread(self._exchange, "\t".join(fields))).partition("\t")
        if summary == "failed":
            raise RequestFailed(response)
        return summary, base64.b64decode(response)

    def _exchange(self, line):
        print(line, file=self._process.stdin, flush=True)
        return self._process.stdout.readline()
