"""The arguments and options that the subcommands of `kvctl services` share."""

import click

from kvstore.catalog.instance import ROOT, InvalidInstance, prefix
from kvstore.cli.failures import BAD_FEATURE, CommandFailed
from kvstore.cli.options import Settings, flag


def service_root(_: click.Context, __: click.Parameter, value: str | None) -> bytes:
    """A click callback that converts a service name to the prefix of its keys. Without a name, it returns the
    prefix that all services share."""
    try:
        return prefix(value) if value is not None else ROOT.encode()
    except InvalidInstance as error:
        raise click.BadParameter(error.reason) from None


tag_option = flag("--tag", "Only instances that are announced with this tag.")


def service_of(root: bytes) -> str:
    """Returns the name of the service whose keys have this prefix."""
    return root.decode().removeprefix(ROOT).rstrip("/")


def output_format(settings: Settings) -> str:
    """Returns the output format, "json" or "table". Raises CommandFailed for a format that is not supported."""
    if settings.write_out not in ("simple", "table", "json"):
        raise CommandFailed("unsupported output format: expected simple, table or json", BAD_FEATURE)
    return "json" if settings.write_out == "json" else "table"
