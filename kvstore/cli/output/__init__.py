"""Output formats, one module for each. They turn responses into bytes and do no I/O."""

import importlib
from collections.abc import Sequence
from typing import Any, NamedTuple, cast

from kvstore.pb import etcdserverpb_pb2 as pb


class EndpointStatus(NamedTuple):
    endpoint: str
    response: pb.StatusResponse


class EndpointHealth(NamedTuple):
    endpoint: str
    healthy: bool
    took_s: float
    error: str = ""  # "": healthy


class EndpointHash(NamedTuple):
    endpoint: str
    response: pb.HashKVResponse


class Printer:
    """The base class of the output formats. Each method returns the bytes for stdout, and by default formats the entire
    response. Settings.printer() rejects the formats that a command does not support."""

    def __init__(self, *, hex_strings: bool = False) -> None:
        self._hex = hex_strings

    def message(self, response: Any) -> bytes:
        """Formats an entire response."""
        raise NotImplementedError

    def _entire_response(self, *response: Any, **options: Any) -> bytes:
        """Formats the first argument with message(), for responses that need no special handling."""
        return self.message(response[0])

    watch = get = put = delete = txn = alarms = member_list = role = quotas = names = _entire_response
    lease_grant = lease_revoke = lease_keep_alive = lease_list = lease_time_to_live = _entire_response
    endpoint_status = endpoint_health = endpoint_hashkv = _entire_response
    watch_end = _entire_response
    """Formats the final response of a canceled watch. It has no header if the watch never started."""
    reply = _entire_response
    """Formats a response without data. The second argument is the line that the format `simple` prints."""

    def member_change(self, response: Any, text: str) -> bytes:
        return self.reply(response, text)

    def lease_lost(self, lease_id: int) -> bytes:
        return b""

    def rows(self, columns: Sequence[str], rows: Sequence[Sequence[str]], records: Any = None) -> bytes:
        """Formats tabular data that is not an RPC response. `records` is the same data for the format `json`."""
        raise NotImplementedError


def printer(name: str, *, hex_strings: bool) -> Printer:
    """Returns the printer for `name`, one of options.FORMATS. Only its module is imported, to keep startup fast."""
    instance = importlib.import_module(f"kvstore.cli.output.as_{name}").Printer(hex_strings=hex_strings)
    return cast(Printer, instance)
