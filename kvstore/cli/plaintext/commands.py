"""The plaintext path: runs the commands that scripts and health checks repeat with its own codec, because importing
protobuf and the client's transport would double their run time (docs/development/decisions/0017-start-of-kvctl.md).

It accepts a small grammar, and a test verifies that the full parser reads it in the same way
(tests/unit/cli/test_plaintext_grammar.py). For anything else, including an unusual response, run() returns None and
kvctl starts over. That is safe, because run() never returns None after a write that may have taken effect.
"""

import os
import sys
import time
from binascii import b2a_base64
lazy from collections.abc import Callable, Iterator, Mapping, Sequence

from kvstore.cli.plaintext.connection import Failed, Server, Unusual
from kvstore.cli.process import as_bytes, cannot_write
from kvstore.shared import context_file
from kvstore.shared.text_files import SETTINGS_BYTES_MAX, read_limited
lazy from kvstore.cli.failures import ERROR
lazy from kvstore.cli.options import Settings
lazy from kvstore.cli.run import explain
lazy from kvstore.cli.text import format_duration
lazy from kvstore.client.errors import ClientError

TTL_DIGITS_MAX = 18  # always fits into a signed 64-bit integer


def run(words: Sequence[str], environment: Mapping[str, str]) -> int | None:
    """Runs the command and returns its exit status, or None if the plaintext path cannot handle it."""
    try:
        output = _output(words, environment)
    except Unusual:
        return None
    except Failed as failure:
        return _report_failure(failure.error)
    try:
        sys.stdout.buffer.write(output)
        sys.stdout.buffer.flush()
    except OSError as error:
        return cannot_write(error)
    return 0


def _output(words: Sequence[str], environment: Mapping[str, str]) -> bytes:
    server, name, arguments, switches = parse(words, environment)
    _, _, function = COMMANDS[name]
    return function(server, arguments, switches)


def parse(words: Sequence[str], environment: Mapping[str, str]) -> tuple[Server, str, list[str], set[str]]:
    """Returns the server, the command's name, its arguments and its switches. Raises Unusual."""
    variables = {
        name for name, value in environment.items() if name.startswith(("KVCTL_", "ETCDCTL_")) and value
    }
    if not variables <= {
        "KVCTL_ENDPOINTS",
        "ETCDCTL_ENDPOINTS",
        "ETCDCTL_API",
        "KVCTL_CONFIG",
        "KVCTL_CONTEXT",
    }:
        raise Unusual
    name, endpoints, arguments, switches = "", list[str](), list[str](), set[str]()
    context, rest = environment.get("KVCTL_CONTEXT") or None, iter(words)
    for word in rest:
        if word == "--endpoints":
            endpoints.append(next(rest, ""))
        elif word.startswith("--endpoints="):
            endpoints.append(word.removeprefix("--endpoints="))
        elif word.partition("=")[0] == "--context":
            context = word.partition("=")[2] if "=" in word else next(rest, "")
        elif word in ("-w", "--write-out", JSON):
            switches.add(JSON if word == JSON else f"--write-out={next(rest, '')}")
        elif name in COMMANDS:
            (switches.add if word.startswith("-") else arguments.append)(word)
        elif word.replace("-", "").isalpha():
            name = f"{name} {word}".lstrip()
        else:
            raise Unusual
    if name not in COMMANDS or len(endpoints) > 1:
        raise Unusual
    allowed_switches, argument_count, _ = COMMANDS[name]
    if (
        not switches <= allowed_switches
        or len(arguments) != argument_count
        or ("" in arguments and PREFIX not in switches)
    ):
        raise Unusual
    if not endpoints and (
        variable := environment.get("KVCTL_ENDPOINTS") or environment.get("ETCDCTL_ENDPOINTS")
    ):
        current, contexts = _contexts(environment)
        if current and contexts.get(current, {}).get("endpoints") != variable:
            raise Unusual  # The full parser warns that the variable overrides the current context.
        endpoints.append(variable)
    if endpoints and context is not None:
        raise Unusual
    return (
        _server(endpoints[0] if endpoints else _context_endpoints(context, environment)),
        name,
        arguments,
        switches,
    )


def _contexts(environment: Mapping[str, str]) -> tuple[str, dict[str, dict[str, str]]]:
    """Returns the name of the current context and all contexts. Raises Unusual if the file needs the YAML parser, or if
    KVCTL_CONFIG names a missing file."""
    path, content = context_file.location(environment), b""
    try:
        if os.path.isfile(path):
            with open(path, "rb") as file:
                content = read_limited(file, SETTINGS_BYTES_MAX)
        elif context_file.is_required(environment) or (os.path.exists(path) and path != os.devnull):
            raise Unusual  # The file is missing, or is a pipe, which can be read only once.
        return context_file.read_simple(content)
    except OSError, ValueError:
        raise Unusual from None


def _context_endpoints(context: str | None, environment: Mapping[str, str]) -> str:
    """Returns the endpoints of the given or current context, or the default endpoint. Raises Unusual if the context has
    other settings, or if KVCTL_CONTEXT overrides the current context, which needs a warning."""
    current, contexts = _contexts(environment)
    if current and (environment.get("KVCTL_CONTEXT") or current) != current:
        raise Unusual
    if context is None and not current:
        return "127.0.0.1:2379"
    fields = contexts.get(current if context is None else context, {})
    if fields.keys() != {"endpoints"}:
        raise Unusual
    return fields["endpoints"]


def _server(endpoint: str) -> Server:
    """Returns the server for [http://]HOST[:PORT]. Raises Unusual for any other form."""
    host, colon, port = endpoint.removeprefix("http://").partition(":")
    is_host = host[:1].isalnum() and host.replace(".", "").replace("-", "").isalnum()
    is_port = not colon or (port.isdecimal() and len(port) <= 5 and 0 < int(port) < 65536)
    if not (endpoint.isascii() and is_host and is_port):
        raise Unusual
    return Server(endpoint, host, int(port or 2379))


def _report_failure(error: ClientError) -> int | None:
    """Prints the error and returns the exit status, or returns None if the request certainly had no effect, so that
    kvctl can repeat the command without the plaintext path."""
    if error.definite:
        return None  # the full command has its own message for a rejected request

    print(f"Error: {explain(error, Settings())}", file=sys.stderr)
    return ERROR


# Commands. Their output matches that of kvstore/cli/output/.

JSON, PREFIX = "--write-out=json", "--prefix"

# The numbers of the protobuf fields that the commands use, from etcd's API.
KEY = 1  # of a KeyValue, and of a range, put or delete request
KV_VALUE = 5
RANGE_END, RANGE_KEYS_ONLY = 2, 8
PUT_VALUE = 2
RESPONSE_KVS = RESPONSE_DELETED = RESPONSE_ALARMS = RESPONSE_LEASES = 2
GRANT_TTL = 1
LEASE_ID = 1  # of a LeaseStatus, and of the lease requests other than a grant
RESPONSE_LEASE_ID, RESPONSE_TTL, RESPONSE_GRANTED_TTL = 2, 3, 4

HEADER = b'"cluster_id":%d "member_id":%d "revision":%d "raft_term":%d'.split()
PAIR = b'"key":"%b" "create_revision":%d "mod_revision":%d "version":%d "value":"%b" "lease":%d'.split()
"""JSON templates for the fields 1, 2, ... of a response header and of a key-value pair."""


def _flat_json(message: bytes, templates: Sequence[bytes]) -> bytes:
    """Encodes a flat message as JSON, omitting unknown fields. Numbers are signed in a key-value pair, and unsigned in
    a response header."""
    sign_bit = 63 if templates is PAIR else 64
    return b"{%b}" % b",".join(
        templates[field - 1]
        % (b2a_base64(text, newline=False) if text else number - (number >> sign_bit << 64))
        for field, number, text in _fields(message)
        if field <= len(templates)
    )


def _as_json(message: bytes, *names: str) -> bytes:
    """Encodes a response as JSON. `names` are the names of its fields 1, 2, ...; a name that ends in "s" denotes a
    list."""
    values_by_name = dict[str, list[bytes]]()
    for field, number, text in _fields(message):
        for name in names[field - 1 : field]:
            part = _flat_json(text, HEADER if name == "header" else PAIR) if text else b"%d" % number
            values_by_name.setdefault(name, []).append(part)
    parts = (
        f'"{name}":'.encode() + (b"[%b]" % b",".join(values) if name[-1] == "s" else values[0])
        for name, values in values_by_name.items()
    )
    return b"{%b}\n" % b",".join(parts)


def _get(server: Server, arguments: Sequence[str], switches: set[str]) -> bytes:
    key = as_bytes(arguments[0])
    request = _bytes_field(KEY, key or b"\0")
    if PREFIX in switches:
        # The range ends at the prefix with its last byte incremented. b"\0" means that it has no end.
        stripped = key.rstrip(b"\xff")
        request += _bytes_field(RANGE_END, stripped[:-1] + bytes((stripped[-1] + 1,)) if stripped else b"\0")
    if "--keys-only" in switches:
        request += _int_field(RANGE_KEYS_ONLY, 1)
    if {JSON, "--print-value-only"} <= switches:
        raise Unusual
    response, lines = server.call("KV/Range", request), list[bytes]()
    if JSON in switches:
        return _as_json(response, "header", "kvs", "more", "count")
    for field, _, pair in _fields(response):
        if field == RESPONSE_KVS:
            kv = {number: text for number, _, text in _fields(pair)}
            lines += (
                [kv.get(KV_VALUE, b"")]
                if "--print-value-only" in switches
                else [kv[KEY], kv.get(KV_VALUE, b"")]
            )
    return b"".join(line + b"\n" for line in lines)


def _put(server: Server, arguments: Sequence[str], switches: set[str]) -> bytes:
    key, value = map(as_bytes, arguments)
    response = server.call("KV/Put", _bytes_field(KEY, key) + _bytes_field(PUT_VALUE, value), is_write=True)
    return _as_json(response, "header", "prev_kv") if JSON in switches else b"OK\n"


def _del(server: Server, arguments: Sequence[str], switches: set[str]) -> bytes:
    response = server.call("KV/DeleteRange", _bytes_field(KEY, as_bytes(arguments[0])), is_write=True)
    if JSON in switches:
        return _as_json(response, "header", "deleted", "prev_kvs")
    return b"%d\n" % _numbers(response).get(RESPONSE_DELETED, 0)


def _health(server: Server, arguments: Sequence[str], switches: set[str]) -> bytes:
    began = time.perf_counter()
    server.call("KV/Range", _bytes_field(KEY, b"health"))
    if RESPONSE_ALARMS in _numbers(server.call("Maintenance/Alarm", b"")):
        raise Unusual
    took_s = time.perf_counter() - began

    took = format_duration(took_s)
    return f"{server.name} is healthy: successfully committed proposal: took = {took}\n".encode()


def _grant(server: Server, arguments: Sequence[str], switches: set[str]) -> bytes:
    if (
        not arguments[0].isdecimal()
        or len(arguments[0]) > TTL_DIGITS_MAX
        or arguments[0] != str(int(arguments[0]))
    ):
        raise Unusual
    response = _numbers(
        server.call("Lease/LeaseGrant", _int_field(GRANT_TTL, int(arguments[0])), is_write=True)
    )
    return b"lease %016x granted with TTL(%ds)\n" % (response[RESPONSE_LEASE_ID], response[RESPONSE_TTL])


def _revoke(server: Server, arguments: Sequence[str], switches: set[str]) -> bytes:
    lease = _lease(arguments[0])
    server.call("Lease/LeaseRevoke", _int_field(LEASE_ID, lease), is_write=True)
    return b"lease %016x revoked\n" % lease


def _time_to_live(server: Server, arguments: Sequence[str], switches: set[str]) -> bytes:
    lease = _lease(arguments[0])
    response = _numbers(server.call("Lease/LeaseTimeToLive", _int_field(LEASE_ID, lease)))
    if not response.get(RESPONSE_GRANTED_TTL):
        return b"lease %016x already expired\n" % lease
    return b"lease %016x granted with TTL(%ds), remaining(%ds)\n" % (
        lease,
        response[RESPONSE_GRANTED_TTL],
        response.get(RESPONSE_TTL, 0),
    )


def _leases(server: Server, arguments: Sequence[str], switches: set[str]) -> bytes:
    response = _fields(server.call("Lease/LeaseLeases", b""))
    lease_ids = [_numbers(lease)[LEASE_ID] for field, _, lease in response if field == RESPONSE_LEASES]
    return b"".join((b"found %d leases\n" % len(lease_ids), *(b"%016x\n" % lease for lease in lease_ids)))


def _keep_alive(server: Server, arguments: Sequence[str], switches: set[str]) -> bytes:
    lease = _lease(arguments[0])
    response = _numbers(server.call("Lease/LeaseKeepAlive", _int_field(LEASE_ID, lease))) if switches else {}
    if not response.get(RESPONSE_TTL):
        raise Unusual  # the lease has expired, or must be renewed repeatedly (no --once)
    return b"lease %016x keepalived with TTL(%d)\n" % (lease, response[RESPONSE_TTL])


COMMANDS: dict[str, tuple[set[str], int, Callable[[Server, Sequence[str], set[str]], bytes]]] = {
    "get": ({PREFIX, "--keys-only", "--print-value-only", JSON}, 1, _get),
    "put": ({JSON}, 2, _put),
    "del": ({JSON}, 1, _del),
    "endpoint health": (set(), 0, _health),
    "lease grant": (set(), 1, _grant),
    "lease revoke": (set(), 1, _revoke),
    "lease timetolive": (set(), 1, _time_to_live),
    "lease list": (set(), 0, _leases),
    "lease keep-alive": ({"--once"}, 1, _keep_alive),
}
"""Name -> (switches, number of arguments, function)."""


HEX_DIGITS = "0123456789abcdefABCDEF"  # int() alone would also accept 0x7b, +7b and 7_b


def _lease(argument: str) -> int:
    """Parses a hexadecimal lease ID. Raises Unusual unless it fits into a signed 64-bit integer."""
    if not argument or argument.strip(HEX_DIGITS) or len(argument) > 15 + (argument[0] < "8"):
        raise Unusual
    return int(argument, 16)


# Protobuf. A field's tag is its number, shifted left by three bits, plus its wire type.

LENGTH_DELIMITED = 2  # the wire type of strings and messages; that of integers is 0


def _varint(number: int) -> bytes:
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


def _int_field(field: int, value: int) -> bytes:
    return _varint(field << 3) + _varint(value)


def _bytes_field(field: int, value: bytes) -> bytes:
    return _varint(field << 3 | LENGTH_DELIMITED) + _varint(len(value)) + value


def _fields(message: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yields (field, number, b"") for each integer field, and (field, length, bytes) for each string or message."""
    offset = 0

    def varint() -> int:
        nonlocal offset
        number = shift = 0
        while True:
            byte = message[offset]
            offset += 1
            number |= (byte & 0x7F) << shift
            shift += 7
            if byte < 0x80:
                return number

    while offset < len(message):
        tag, number = varint(), varint()
        text = message[offset : offset + number] if tag & 7 == LENGTH_DELIMITED else b""
        offset += len(text)
        yield tag >> 3, number, text


def _numbers(message: bytes) -> dict[int, int]:
    """Returns the value of each integer field, and the length of any other field, by field number."""
    return {field: number for field, number, _ in _fields(message)}
