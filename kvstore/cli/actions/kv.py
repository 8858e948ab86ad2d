"""What kvctl get, put and del do."""

import sys
from typing import Any

from kvstore.cli.failures import BAD_FEATURE, NO_MATCH, CommandFailed, bad_arguments
from kvstore.cli.inputs import read_input
from kvstore.cli.lease_ids import parse_lease_id
from kvstore.cli.options import Settings
from kvstore.cli.process import is_named_etcdctl, is_terminal, tell_terminal
from kvstore.cli.run import ask, with_client, write
from kvstore.cli.text import quote
lazy from kvstore.cli.actions import put_modes
lazy from kvstore.client import requests
lazy from kvstore.client.range_stream import stream_range
lazy from kvstore.client.rpc import methods
lazy from kvstore.client.rpc.paging import RESPONSE_TOO_LARGE
lazy from kvstore.pb import etcdserverpb_pb2 as pb

ORDERS: dict[str, requests.SortOrder] = {"ASCEND": "ascend", "DESCEND": "descend"}
SORT_TARGETS: dict[str, requests.SortTarget] = {
    "CREATE": "create",
    "KEY": "key",
    "MODIFY": "mod",
    "VALUE": "value",
    "VERSION": "version",
}


def get(settings: Settings, arguments: tuple[str, ...], *, exit_status: bool, **flags: Any) -> None:
    """Reads and prints keys. Raises CommandFailed."""
    request = range_request(arguments, **flags)
    printer = settings.printer(table=not is_named_etcdctl())
    if flags["count_only"] and settings.write_out != "fields":
        raise bad_arguments("--count-only is only for `--write-out=fields`")
    values_only = flags["print_value_only"]
    if values_only and settings.write_out != "simple":
        raise bad_arguments("print-value-only is only for `--write-out=simple`")
    response = _streamed(settings, request) if flags["stream"] else _read(settings, request)
    write(printer.get(response, values_only=values_only))
    if exit_status and not (response.count if request.count_only else response.kvs):
        raise CommandFailed(None, NO_MATCH)


def _read(settings: Settings, request: pb.RangeRequest) -> pb.RangeResponse:
    """Reads a range in one response, or in chunks if that response does not fit into the member's memory."""
    try:
        return ask(settings, methods.RANGE, request, write=False, leader=not request.serializable)
    except CommandFailed as failure:
        if not (failure.message or "").startswith(RESPONSE_TOO_LARGE):
            raise
    return _streamed(settings, request)


def _streamed(settings: Settings, request: pb.RangeRequest) -> pb.RangeResponse:
    return with_client(settings, lambda client: stream_range(client.caller, request))


def put(
    settings: Settings,
    arguments: tuple[str, ...],
    *,
    ttl: int | None,
    keep_alive: bool,
    if_absent: bool,
    **flags: Any,
) -> None:
    """Writes a key. Raises CommandFailed."""
    request = put_request(arguments, **flags, standard_input=True, etcdctl_syntax=is_named_etcdctl())
    if ttl is not None or keep_alive or if_absent:
        put_modes.put(settings, request, ttl, keep_alive=keep_alive, if_absent=if_absent)
        return
    printer = settings.printer()
    write(printer.put(ask(settings, methods.PUT, request)))


def delete(settings: Settings, arguments: tuple[str, ...], *, exit_status: bool, **flags: Any) -> None:
    """Deletes keys. Raises CommandFailed."""
    request = delete_request(arguments, **flags, etcdctl_syntax=is_named_etcdctl())
    printer = settings.printer()
    response = ask(settings, methods.DELETE_RANGE, request)
    write(printer.delete(response))
    if exit_status and not response.deleted:
        raise CommandFailed(None, NO_MATCH)


def range_request(
    arguments: tuple[str, ...], prefix: bool, from_key: bool, order: str, sort_by: str, **flags: Any
) -> pb.RangeRequest:
    """Returns the request for a `get`, on the command line or in a transaction. Raises CommandFailed."""
    consistency, keys_only, count_only = flags["consistency"], flags["keys_only"], flags["count_only"]
    if arguments and consistency not in ("l", "s"):
        raise CommandFailed(f'unknown consistency flag "{consistency}"', BAD_FEATURE)
    keys = _keys("get", arguments, prefix, from_key)
    if order and order.upper() not in ORDERS:
        raise CommandFailed(f"bad sort order {order}", BAD_FEATURE)
    if sort_by and sort_by.upper() not in SORT_TARGETS:
        raise CommandFailed(f"bad sort target {sort_by}", BAD_FEATURE)
    if keys_only and count_only:
        raise bad_arguments("`--keys-only` and `--count-only` cannot be set at the same time, choose one")
    return requests.range_request(
        **keys,
        revision=flags["rev"],
        limit=flags["limit"],
        serializable=consistency == "s",
        keys_only=keys_only,
        count_only=count_only,
        sort_order=ORDERS.get(order.upper()),
        sort_target=SORT_TARGETS.get(sort_by.upper()),
        min_create_revision=flags["min_create_rev"],
        max_create_revision=flags["max_create_rev"],
        min_mod_revision=flags["min_mod_rev"],
        max_mod_revision=flags["max_mod_rev"],
    )


def put_request(
    arguments: tuple[str, ...],
    lease: str,
    ignore_value: bool,
    *,
    standard_input: bool,
    etcdctl_syntax: bool,
    **flags: bool,
) -> pb.PutRequest:
    """Returns the request for a `put`. With `standard_input`, a value missing from `arguments` is read from stdin.
    With `etcdctl_syntax`, arguments after the value are ignored instead of rejected."""
    usage_error = bad_arguments("put command needs 1 argument and input from stdin or 2 arguments")
    try:
        lease_id = parse_lease_id(lease)
    except ValueError as error:
        raise bad_arguments(f"bad lease ID ({error}), expecting ID in Hex") from None
    if not arguments:
        raise usage_error
    key, *values = arguments
    if ignore_value and values:
        raise bad_arguments("put command needs only 1 argument when 'ignore-value' is set")
    if len(values) > 1 and not etcdctl_syntax:
        raise bad_arguments(
            f"too many arguments: put takes one value, but got {len(values)}; quote a value that contains spaces"
        )
    value: str | bytes = b""
    if values:
        value = values[0]
    elif not ignore_value:
        if standard_input and is_terminal(sys.stdin):
            end = "Ctrl-Z and Enter" if sys.platform == "win32" else "Ctrl-D"
            tell_terminal(
                f"Type the value of the key {quote(key)}, and end it with {end}. "
                "Or press Ctrl-C, and give the key and the value as two arguments."
            )
        value = read_input() if standard_input else b""
        if not value:
            raise usage_error
    return requests.put_request(key, value, lease=lease_id, ignore_value=ignore_value, **flags)


def delete_request(
    arguments: tuple[str, ...],
    prefix: bool,
    from_key: bool,
    prev_kv: bool,
    is_range: bool,
    *,
    etcdctl_syntax: bool,
) -> pb.DeleteRangeRequest:
    """Returns the request for a `del`. With `etcdctl_syntax`, a second argument does not need --range."""
    if len(arguments) > 2:
        raise bad_arguments("del command needs one argument as key and an optional argument as range_end")
    keys = _keys("del", arguments, prefix, from_key)
    if prefix and not arguments[0] and not is_named_etcdctl():
        raise bad_arguments(
            "the prefix is empty, as when a variable is unset, so nothing was deleted; to delete every key in the "
            "store, run `kvctl del --from-key ''`"
        )
    if len(arguments) == 2 and not (is_range or etcdctl_syntax):  # In rm and redis-cli, it is a second key.
        start, end = map(quote, arguments)
        raise bad_arguments(
            f"too many arguments: del takes one key; delete each key separately, or pass --range to delete every key "
            f"from {start} up to, but not including, {end}"
        )
    return requests.delete_request(**keys, prev_kv=prev_kv)


def _keys(verb: str, arguments: tuple[str, ...], prefix: bool, from_key: bool) -> dict[str, Any]:
    """Returns the keyword arguments that select the keys in a request. Raises CommandFailed."""
    if prefix and from_key:
        raise bad_arguments("`--prefix` and `--from-key` cannot be set at the same time, choose one")
    if not arguments:
        raise bad_arguments(
            f"{verb} command needs one argument as key and an optional argument as range_end",
            hint="to list all keys, run `kvctl get --prefix --keys-only ''`" if verb == "get" else "",
        )
    key, *ends = arguments
    if ends and (prefix or from_key):
        raise bad_arguments(
            "too many arguments, only accept one argument when `--prefix` or `--from-key` is set"
        )
    return {"key": key, "range_end": ends[0] if ends else None, "prefix": prefix, "from_key": from_key}
