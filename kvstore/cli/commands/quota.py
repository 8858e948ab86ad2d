"""kvctl quota set, get, list, remove."""

import re

import click

from kvstore.cli.failures import bad_arguments
from kvstore.cli.options import CommandGroup, Settings, flag, takes
from kvstore.cli.process import as_bytes
from kvstore.cli.run import ask, change, write
lazy from kvstore.client.rpc import methods
lazy from kvstore.pb import quota_pb2 as quota_pb

_SIZE = re.compile(r"(\d+) *([kKMGT]i?)?B?")
_UNITS = "kMGT"
MAX_LIMIT = 2**63 - 1


@click.group("quota", cls=CommandGroup)
def quota() -> None:
    """Limit the size of a prefix and the rate of requests to it."""


SET_EXAMPLE = """\b
Examples:
  kvctl quota set /team-a/ --bytes 64MiB --keys 10000 --qps 500
  kvctl quota set /team-a/ --qps none        # removes this limit and keeps the others"""


@quota.command("set", epilog=SET_EXAMPLE)
@takes("PREFIX", "quota set command requires a prefix as its argument")
@flag(
    "--bytes SIZE",
    "Maximum size of keys and values, for example 1000, 10kB or 64MiB; none: no limit.",
    to="bytes_max",
    default=None,
)
@flag("--keys COUNT", "Maximum number of keys; none: no limit.", to="keys_max", default=None)
@flag(
    "--qps COUNT",
    "Maximum requests per second across all members; none: no limit.",
    to="qps_max",
    default=None,
)
def set_(settings: Settings, prefix: str, **limit_texts: str | None) -> None:
    """Limit the data under PREFIX and the rate of requests to it.

    Limits that you omit stay unchanged. If a limit is below the current usage, the prefix can
    shrink but not grow.
    """
    if not any(limit_texts.values()):
        raise bad_arguments("quota set command requires --bytes, --keys or --qps")
    limits = {name: limit(name, text) for name, text in limit_texts.items() if text is not None}
    printer = settings.printer(table=True)
    response = ask(settings, methods.QUOTA_SET, quota_pb.QuotaSetRequest(prefix=as_bytes(prefix), **limits))
    write(printer.quotas(response, [response.quota]))


@quota.command("get", example="quota get /team-a/")
@takes("PREFIX", "quota get command requires a prefix as its argument")
def get(settings: Settings, prefix: str) -> None:
    """Print the quota on PREFIX and the current usage."""
    printer = settings.printer(table=True)
    response = ask(
        settings, methods.QUOTA_GET, quota_pb.QuotaGetRequest(prefix=as_bytes(prefix)), write=False
    )
    write(printer.quotas(response, [response.quota]))


@quota.command("list", example="quota list -w table")
@takes("", "quota list command requires no arguments")
def list_(settings: Settings) -> None:
    """Print all quotas and their current usage."""
    printer = settings.printer(table=True)
    response = ask(settings, methods.QUOTA_LIST, quota_pb.QuotaListRequest(), write=False)
    write(printer.quotas(response, response.quotas))


@quota.command("remove", example="quota remove /team-a/")
@takes("PREFIX", "quota remove command requires a prefix as its argument")
def remove(settings: Settings, prefix: str) -> None:
    """Remove the quota on PREFIX. The keys are kept."""
    text = f"Quota on {prefix} removed"
    change(settings, methods.QUOTA_REMOVE, text, prefix=as_bytes(prefix))


def limit(name: str, text: str) -> int:
    """Parses the value of --bytes, --keys or --qps. `name` is the flag's parameter name, such as bytes_max. Returns 0
    for "none". Raises CommandFailed."""
    flag = "--" + name.removesuffix("_max")
    match = _SIZE.fullmatch(text.strip()) if name == "bytes_max" else re.fullmatch(r"(\d+)()", text.strip())
    if text.strip() == "none":
        return 0
    if match is None:
        example = "64MiB" if name == "bytes_max" else "500"
        raise bad_arguments(f"bad {flag} {text!r}: expected a number such as {example}, or none")
    unit = match[2] or ""
    base = 1024 if unit.endswith("i") else 1000
    number = int(match[1]) * (base ** (_UNITS.lower().index(unit[0].lower()) + 1) if unit else 1)
    if not 0 < number <= MAX_LIMIT:
        raise bad_arguments(
            f"bad {flag} {text!r}: must be at least 1 and below 2^63; use none to remove the limit"
        )
    return number
