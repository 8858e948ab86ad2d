"""Converts gRPC statuses to HTTP statuses and error bodies.

For a failed call, etcd up to 3.5 sends {"error", "code", "message"}, and 3.6 and later send
{"code", "message", "details"}. In a stream, 3.5 sends {"error": {"grpc_code", "http_code", "message", "http_status"}},
and 3.6 sends {"error": {"code", "message", "details"}}.
The bodies here have the fields of both versions, so that clients of both can read them.
"""

import json
from http import HTTPStatus

from kvstore.rpc import Status

HTTP_STATUS = {
    Status.OK: 200,
    Status.CANCELLED: 499,
    Status.UNKNOWN: 500,
    Status.INVALID_ARGUMENT: 400,
    Status.DEADLINE_EXCEEDED: 504,
    Status.NOT_FOUND: 404,
    Status.ALREADY_EXISTS: 409,
    Status.PERMISSION_DENIED: 403,
    Status.RESOURCE_EXHAUSTED: 429,
    Status.FAILED_PRECONDITION: 400,
    Status.ABORTED: 409,
    Status.OUT_OF_RANGE: 400,
    Status.UNIMPLEMENTED: 501,
    Status.INTERNAL: 500,
    Status.UNAVAILABLE: 503,
    Status.DATA_LOSS: 500,
    Status.UNAUTHENTICATED: 401,
}


def http_status(status: int) -> int:
    return HTTP_STATUS.get(Status(status), 500) if 0 <= status <= max(Status) else 500


def error_body(status: int, message: str) -> str:
    """Returns the response body for a failed RPC."""
    return _line({"error": message, "code": int(status), "message": message, "details": []})


def stream_error(status: int, message: str) -> str:
    """Returns the last line of a stream that failed."""
    http_code = http_status(status)
    phrase = "Client Closed Request" if http_code == 499 else HTTPStatus(http_code).phrase
    error = {
        "grpc_code": int(status),
        "http_code": http_code,
        "message": message,
        "http_status": phrase,
        "code": int(status),
        "details": [],
    }
    return _line({"error": error})


def _line(body: dict[str, object]) -> str:
    return json.dumps(body, separators=(",", ":"), ensure_ascii=False)
