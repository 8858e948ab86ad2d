"""An in-memory S3 server on loopback whose failures a test controls."""

import contextlib
import hashlib
import re
import socket
import threading
import time
from collections import namedtuple
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from urllib.parse import parse_qsl, unquote, urlsplit
from xml.sax.saxutils import escape

BUCKET = "backup"
BLOCK = 64 << 10
MODIFIED = "<LastModified>2026-01-01T00:00:00Z</LastModified>"

Request = namedtuple("Request", "operation key headers")
"""`operation` is list, get, put, delete, create, part, complete or abort."""
Reject = namedtuple("Reject", "status code message", defaults=[""])
"""A fault that responds with an S3 error."""
Cut = namedtuple("Cut", "after stall", defaults=[False])
"""A fault that executes the request but sends only `after` bytes of the response body, and
then closes the connection or stalls. If `after` is None, it sends no response at all."""
Slow = namedtuple("Slow", "seconds")
"""A fault that spreads the transfer of the request or response body over that many seconds."""


class FakeS3(ThreadingHTTPServer):
    """The server has one bucket and no bulk delete. `fault` maps each Request to a fault, or to None for success."""

    def __init__(self, tls=None):
        super().__init__(("127.0.0.1", 0), _Handler)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.endpoint = f"{'https' if tls else 'http'}://127.0.0.1:{self.server_port}"
        self.url = f"s3://{BUCKET}/kv?endpoint={self.endpoint}"
        self.objects, self.uploads, self.requests = {}, {}, []
        self.fault = lambda request: None
        self.page_size = 1000
        self.sends_tokens = self.honors_start_after = True
        """Set both to false to imitate a server that implements only the first version of ListObjects."""
        self.numbers = count()  # for the IDs of multipart uploads
        self.stopped = threading.Event()
        self._connections = set()

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=[0.01], daemon=True).start()
        return self

    def __exit__(self, *_):
        self.stopped.set()
        self.shutdown()
        for connection in list(self._connections):  # An idle client would keep its thread alive.
            with contextlib.suppress(OSError):
                socket.socket.shutdown(connection, socket.SHUT_RDWR)
        self.server_close()

    def process_request(self, request, client_address):
        self._connections.add(request)
        super().process_request(request, client_address)

    def close_request(self, request):
        self._connections.discard(request)
        super().close_request(request)

    def operations(self):
        """Returns the operations that were requested since the previous call."""
        requests, self.requests = self.requests, []
        return [request.operation for request in requests]


def _error(status, code, message=""):
    details = (
        f"<Code>{code}</Code><Message>{escape(message)}</Message><RequestId>{time.time_ns()}</RequestId>"
    )
    return status, f'<?xml version="1.0" encoding="UTF-8"?>\n<Error>{details}</Error>'.encode(), {}


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_):
        pass

    def handle(self):
        with contextlib.suppress(OSError):  # the client has closed the connection
            super().handle()

    def serve(self):
        url = urlsplit(self.path)
        bucket, _, key = unquote(url.path)[1:].partition("/")
        query = dict(parse_qsl(url.query, keep_blank_values=True))
        if "uploadId" in query:
            operation = {"PUT": "part", "POST": "complete", "DELETE": "abort"}[self.command]
        else:
            operation = (
                "list" if "list-type" in query else "create" if "uploads" in query else self.command.lower()
            )
        request = Request(operation, key or query.get("prefix", ""), self.headers)
        self.server.requests.append(request)
        fault = (
            self.server.fault(request) if bucket == BUCKET else Reject(404, "NoSuchBucket", "No such bucket")
        )

        size = int(self.headers.get("Content-Length", 0))
        request_body = b"".join(self.rfile.read(end - start) for start, end in self._blocks(size, fault))
        if len(request_body) < size:
            raise ConnectionResetError
        if isinstance(fault, Reject):
            status, body, headers = _error(*fault)
        else:
            status, body, headers = self._execute(operation, key, query, request_body)

        cut = fault if isinstance(fault, Cut) else Cut(len(body))
        if cut.after is not None:
            self.send_response(status)
            default_headers = {
                "Content-Length": len(body),
                "ETag": '"0"',
                "Last-Modified": "Thu, 01 Jan 2026 00:00:00 GMT",
            }
            for name, value in (default_headers | headers).items():
                self.send_header(name, value)
            self.end_headers()
            for start, end in self._blocks(min(cut.after, len(body)), fault):
                self.wfile.write(body[start:end])
        if cut.after is None or cut.after < len(body):
            if cut.stall:
                self.server.stopped.wait(60)
            self.close_connection = True
            self.connection.shutdown(socket.SHUT_RDWR)

    do_GET = do_PUT = do_POST = do_DELETE = serve

    def _blocks(self, size, fault):
        for start in range(0, size, BLOCK):
            end = min(start + BLOCK, size)
            yield start, end
            if isinstance(fault, Slow):
                time.sleep(fault.seconds * (end - start) / size)

    def _execute(self, operation, key, query, request_body):
        objects, uploads = self.server.objects, self.server.uploads
        if "uploadId" in query and query["uploadId"] not in uploads:
            return _error(404, "NoSuchUpload")
        xml = ""
        match operation:
            case "get":
                return self._get(key)
            case "list":
                xml = self._list(query)
            case "put":
                objects[key] = request_body
            case "delete":
                objects.pop(key, None)
            case "create":
                upload = f"upload{next(self.server.numbers)}"
                uploads[upload] = {}
                xml = f"<Result><UploadId>{upload}</UploadId></Result>"
            case "part":
                uploads[query["uploadId"]][int(query["partNumber"])] = request_body
            case "complete":
                parts = uploads.pop(query["uploadId"])
                objects[key] = b"".join(
                    parts[int(n)] for n in re.findall(rb"<PartNumber>(\d+)", request_body)
                )
                xml = "<Result><ETag>0</ETag></Result>"
            case "abort":
                del uploads[query["uploadId"]]
            case _:
                return _error(501, "NotImplemented")
        return 200, xml.encode(), {}

    def _get(self, key):
        data = self.server.objects.get(key)
        if data is None:
            return _error(404, "NoSuchKey", "No such key")
        headers = {"ETag": f'"{hashlib.sha1(data).hexdigest()}"'}
        if self.headers.get("If-Match", headers["ETag"]) != headers["ETag"]:
            return _error(412, "PreconditionFailed")
        byte_range = re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", ""))
        if not byte_range:
            return 200, data, headers
        first, last = int(byte_range[1]), min(int(byte_range[2] or len(data)), len(data) - 1)
        if first >= len(data):
            return _error(416, "InvalidRange")
        return 206, data[first : last + 1], headers | {"Content-Range": f"bytes {first}-{last}/{len(data)}"}

    def _list(self, query):
        prefix, after = (
            query.get("prefix", ""),
            query.get("continuation-token") or query.get("start-after", ""),
        )
        after = after if self.server.honors_start_after else ""
        rows = {}
        for key, data in sorted(self.server.objects.copy().items()):
            if key.startswith(prefix):
                name, slash, _ = key[len(prefix) :].partition("/")
                if slash and "delimiter" in query:
                    common_prefix = f"{prefix}{name}/"
                    rows[common_prefix] = (
                        f"<CommonPrefixes><Prefix>{escape(common_prefix)}</Prefix></CommonPrefixes>"
                    )
                else:
                    rows[key] = (
                        f"<Contents><Key>{escape(key)}</Key><Size>{len(data)}</Size>{MODIFIED}</Contents>"
                    )
        names = [name for name in rows if name > after]
        page = names[: self.server.page_size]
        continuation = (
            f"<NextContinuationToken>{escape(page[-1])}</NextContinuationToken>" if page != names else ""
        )
        if continuation and not self.server.sends_tokens:
            continuation = f"<IsTruncated>true</IsTruncated><NextMarker>{escape(page[-1])}</NextMarker>"
        return f"<ListBucketResult>{''.join(sorted(rows[name] for name in page))}{continuation}</ListBucketResult>"
