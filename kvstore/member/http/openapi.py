"""Creates an OpenAPI 3.1 document from the proto descriptors, and a page that shows it in a browser.

Each message is a schema with its full name. One schema describes a message in both requests and responses, so it omits
the notations that only requests may use (numbers for 64-bit integers, and camelCase names)."""

import functools
import html
import json
from typing import Any, cast

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from kvstore.member.http.paths import Binding, bindings
from kvstore.version import ETCD_VERSION, VERSION

_SIGNED, _UNSIGNED = "^-?[0-9]{1,19}$", "^[0-9]{1,20}$"
_SCALARS: dict[int, dict[str, Any]] = {
    FieldDescriptor.TYPE_INT64: {"type": "string", "format": "int64", "pattern": _SIGNED},
    FieldDescriptor.TYPE_UINT64: {"type": "string", "format": "uint64", "pattern": _UNSIGNED},
    FieldDescriptor.TYPE_INT32: {"type": "integer", "format": "int32"},
    FieldDescriptor.TYPE_UINT32: {
        "type": "integer",
        "format": "uint32",
        "minimum": 0,
        "maximum": (1 << 32) - 1,
    },
    FieldDescriptor.TYPE_FLOAT: {"type": "number", "format": "float"},
    FieldDescriptor.TYPE_DOUBLE: {"type": "number", "format": "double"},
    FieldDescriptor.TYPE_BOOL: {"type": "boolean"},
    FieldDescriptor.TYPE_STRING: {"type": "string"},
    FieldDescriptor.TYPE_BYTES: {"type": "string", "format": "byte", "contentEncoding": "base64"},
}


def _object(required: str, **properties: Any) -> dict[str, Any]:
    return {"type": "object", "required": required.split(), "properties": properties}


_ERROR = _object(
    "code message error",
    code={"type": "integer", "description": "gRPC status code"},
    message={"type": "string", "description": "etcd's error message"},
    error={"description": "the message again or, for a stream, an object with grpc_code and http_code"},
    details={"type": "array"},
)
_STREAM_ERROR = _object(
    "code message grpc_code http_code",
    **{name: {"type": "integer"} for name in ("code", "grpc_code", "http_code")},
    **{name: {"type": "string"} for name in ("message", "http_status")},
    details={"type": "array"},
)
_CHECKS = {
    "/livez": "checks that this member can read its state",
    "/readyz": "checks that this member reaches a quorum and has no known corruption",
    "/writez": "checks that a write would be accepted, without writing to the key space",
}


def document() -> dict[str, Any]:
    schemas: dict[str, Any] = {"Error": _ERROR, "StreamError": _STREAM_ERROR}
    paths: dict[str, Any] = {}
    for binding in bindings():
        for path in binding.paths:
            paths[path] = {"post": _operation(binding, path, schemas)}
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "kvstore",
            "version": VERSION,
            "description": f"The JSON gateway of etcd's v3 API, as etcd {ETCD_VERSION} serves it.",
        },
        "paths": paths | _pages(),
        "components": {
            "schemas": schemas,
            "securitySchemes": {"token": {"type": "apiKey", "in": "header", "name": "Authorization"}},
        },
    }


@functools.cache
def document_json() -> str:
    return json.dumps(document(), separators=(",", ":"))


@functools.cache
def document_html() -> str:
    rows = "".join(
        f"<tr><td><code>POST {html.escape(path)}</code></td><td>{html.escape(binding.method[1:])}</td>"
        f"<td>{'stream' if binding.streams else ''}</td></tr>"
        for binding in bindings()
        for path in binding.paths
    )
    pages = "".join(
        f'<tr><td><a href="{path}"><code>GET {path}</code></a></td><td>{html.escape(item["get"]["summary"])}</td></tr>'
        for path, item in _pages().items()
    )
    return (
        "<!doctype html><meta charset=utf-8><title>kvstore: HTTP API</title>"
        "<style>body{font-family:sans-serif;margin:2em}td{padding:.15em 1em .15em 0}</style>"
        f"<h1>kvstore {VERSION}: HTTP API</h1><p>The machine-readable description is "
        '<a href="/openapi.json">openapi.json</a>.</p>'
        f"<table>{pages}</table><h2>JSON gateway</h2><table>{rows}</table>"
    )


def _operation(binding: Binding, path: str, schemas: dict[str, Any]) -> dict[str, Any]:
    reply = _schema_of(binding.reply, schemas)
    if binding.streams:
        error = {"$ref": "#/components/schemas/StreamError"}
        reply = {"type": "object", "properties": {"result": reply, "error": error}}
    service, _, name = binding.method[1:].partition("/")
    operation: dict[str, Any] = {
        "operationId": path.removeprefix("/v3/").replace("/", "_").replace("-", "_"),
        "tags": [service],
        "summary": f"{service}.{name}",
        "requestBody": {"content": _json(_schema_of(binding.request, schemas))},
        "responses": {
            "200": {"description": "OK", "content": _json(reply)},
            "default": {
                "description": "the request failed",
                "content": _json({"$ref": "#/components/schemas/Error"}),
            },
        },
        "security": [{}, {"token": []}],
    }
    if binding.streams:
        operation["responses"]["200"]["description"] = "one object per line, until the stream ends"
        operation["responses"]["default"]["content"] = _json({"type": "object", "required": ["error"]})
    if path != binding.paths[0]:
        operation["deprecated"] = True
    return operation


def _pages() -> dict[str, Any]:
    text = {"content": {"text/plain": {"schema": {"type": "string"}}}}
    health = _object("health reason", health={"enum": ["true", "false"]}, reason={"type": "string"})
    version: dict[str, Any] = {
        "type": "object",
        "required": ["etcdserver", "etcdcluster"],
        "additionalProperties": {"type": "string"},
    }
    pages: dict[str, Any] = {
        "/version": _get("versions", {"200": {"description": "OK", "content": _json(version)}}),
        "/health": _get(
            "checks the health of the cluster, by etcd's criteria",
            {status: {"description": "", "content": _json(health)} for status in ("200", "503")},
            {"serializable": {"enum": ["true", "false"]}, "exclude": {"enum": ["NOSPACE", "CORRUPT"]}},
        ),
    }
    for path, summary in _CHECKS.items():
        responses = {status: {"description": "", **text} for status in ("200", "400", "503")}
        names = ("verbose", "exclude", "allowlist")
        pages[path] = _get(summary, responses, {name: {"type": "string"} for name in names})
    return pages


def _get(summary: str, responses: dict[str, Any], query: dict[str, Any] | None = None) -> dict[str, Any]:
    parameters = [{"name": name, "in": "query", "schema": schema} for name, schema in (query or {}).items()]
    return {"get": {"summary": summary, "parameters": parameters, "responses": responses}}


def _json(schema: dict[str, Any]) -> dict[str, Any]:
    return {"application/json": {"schema": schema}}


def _schema_of(kind: type[Message], schemas: dict[str, Any]) -> dict[str, Any]:
    return _reference(cast(Descriptor, kind.DESCRIPTOR), schemas)


def _reference(kind: Descriptor, schemas: dict[str, Any]) -> dict[str, Any]:
    """Adds the schemas of a message and of all messages that it refers to, and returns a $ref to the message's
    schema."""
    if kind.full_name not in schemas:
        schema: dict[str, Any] = {"type": "object"}
        schemas[kind.full_name] = schema  # registered first, because a field may refer back to this message
        if kind.fields:
            schema["properties"] = {field.name: _field(field, schemas) for field in kind.fields}
        for group in kind.oneofs:
            if group.name.startswith("_"):  # protoc creates these for optional fields
                continue
            schema["description"] = f"at most one of {', '.join(field.name for field in group.fields)}"
    return {"$ref": f"#/components/schemas/{kind.full_name}"}


def _field(field: FieldDescriptor, schemas: dict[str, Any]) -> dict[str, Any]:
    if field.message_type is not None:
        schema = _reference(field.message_type, schemas)
    elif field.enum_type is not None:
        schema = {"type": "string", "enum": [value.name for value in field.enum_type.values]}
    else:
        schema = _SCALARS[field.type]
    return {"type": "array", "items": schema} if field.is_repeated else schema
