"""A visitor's HTTP clients. Each keeps its connection open, and repeats no request that a server may have processed."""

import asyncio
from typing import NamedTuple

import aiohttp
import ngh2

from tools.launcher.certificates import client_context

SITE = "shop.example"


class Response(NamedTuple):
    status: int
    text: str
    instance: str
    """The value of the header X-Instance, or "" if the application has not responded."""


class NoConnection(ConnectionError):
    """A request was not sent, because the connection or its TLS handshake has failed."""


class StreamReset(ConnectionError):
    """The server has reset the HTTP/2 stream of a request."""


class Http1Client:
    """An HTTP/1.1 client, which uses TLS if it has the file of a CA."""

    def __init__(self, ca_file=None):
        self._scheme = "https" if ca_file else "http"
        self._tls = {"ssl": client_context(ca_file), "server_hostname": SITE} if ca_file else {}
        self._session = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(), headers={"Host": SITE})
        self._session._retry_connection = False  # aiohttp would repeat a GET whose connection has broken.

    async def request(self, address, method, path, body):
        """Returns the Response. Raises aiohttp.ClientError or OSError."""
        url = f"{self._scheme}://{address}{path}"
        try:
            async with self._session.request(method, url, data=body, **self._tls) as response:
                return Response(
                    response.status, await response.text(), response.headers.get("X-Instance", "")
                )
        except aiohttp.ClientConnectorError as error:
            raise NoConnection from error

    async def aclose(self):
        await self._session.close()


class Http2Client:
    """An HTTP/2 client over TLS, for one request at a time and one address.

    As a browser does, it finishes its request after a GOAWAY frame, and sends a request again if the server declares
    that it has not processed it (RFC 9113, section 8.7). httpx cannot be used, because it fails at every GOAWAY.
    """

    def __init__(self, ca_file):
        self._tls = client_context(ca_file)
        self._tls.set_alpn_protocols(["h2"])
        self._reader = self._writer = self._connection = None

    async def request(self, address, method, path, body):
        """Returns the Response. Raises OSError."""
        try:
            while True:
                if not (self._connection and self._connection.can_send_request):
                    await self._connect(address)
                if response := await self._exchange(method, path, body):
                    return response
        except BaseException:
            await self.aclose()
            raise

    async def aclose(self):
        if self._connection:
            self._connection = None
            self._writer.transport.abort()

    async def _connect(self, address):
        await self.aclose()
        host, port = address.split(":")
        try:
            self._reader, self._writer = await asyncio.open_connection(
                host, port, ssl=self._tls, server_hostname=SITE
            )
        except OSError as error:
            raise NoConnection from error
        self._connection = ngh2.Connection(ngh2.Role.CLIENT)
        self._connection.initiate_connection()
        protocol = self._writer.get_extra_info("ssl_object").selected_alpn_protocol()
        assert protocol == "h2", f"{address} does not offer HTTP/2"

    async def _exchange(self, method, path, body):
        """Sends a request. Returns the Response, or None if the server has refused the stream."""
        fields = {":method": method, ":scheme": "https", ":authority": SITE, ":path": path}
        if body:
            fields["content-length"] = str(len(body))
        encoded = [(name.encode(), value.encode()) for name, value in fields.items()]
        stream_id = self._connection.send_request(encoded, end_stream=not body)
        if body:
            self._connection.send_data(stream_id, body, end_stream=True)
        headers, content = {}, b""
        while True:
            for event in await self._next_events():
                match event:
                    case ngh2.ResponseReceived():
                        headers = dict(event.headers)
                    case ngh2.DataReceived():
                        content += event.data
                    case ngh2.StreamClosed(error_code=ngh2.ErrorCode.REFUSED_STREAM):
                        return None
                    case ngh2.StreamClosed() if event.error_code or not headers:
                        raise StreamReset(f"error code {event.error_code}")
                    case ngh2.StreamClosed():
                        instance = headers.get(b"x-instance", b"").decode()
                        return Response(int(headers[b":status"]), content.decode(), instance)

    async def _next_events(self):
        self._writer.write(self._connection.data_to_send())
        if not (data := await self._reader.read(65536)):
            raise ConnectionResetError("the server has closed the connection")
        self._connection.receive_data(data)
        return self._connection.events()
