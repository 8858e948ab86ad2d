"""kvctl ls."""

from collections.abc import AsyncIterator

import click

from kvstore import client as aio
from kvstore.cli.failures import bad_arguments
from kvstore.cli.options import Command, Settings, switch
from kvstore.cli.run import with_client, write
from kvstore.cli.text import hexadecimal, shown
lazy from kvstore.cli.review import write_json
lazy from kvstore.client.arguments import to_bytes, to_text
lazy from kvstore.client.requests import key_range, prefix_end

PAGE_KEYS = 1000
"""The keys per request. At most this many are read in vain for each directory."""


@click.command(
    "ls",
    cls=Command,
    epilog="\b\nExamples:\n  kvctl ls\n  kvctl ls config/\n  kvctl ls -r config/ -w json",
)
@click.argument("arguments", nargs=-1, metavar="[PREFIX]")
@switch("-r --recursive", "List all keys that start with PREFIX.")
@click.pass_obj
def ls(settings: Settings, /, arguments: tuple[str, ...], recursive: bool) -> None:
    """List the keys that start with PREFIX, up to the next slash.

    A name that ends with a slash stands for all keys that start with it. Names with unprintable characters are quoted.
    """
    if len(arguments) > 1:
        raise bad_arguments(f"too many arguments: ls takes one prefix, but got {len(arguments)}")
    settings.printer(fields=False, protobuf=False)

    async def run(client: aio.Client) -> None:
        pages = list_names(client, to_bytes("".join(arguments)), recursive=recursive)
        if settings.write_out == "json":
            write_json([to_text(name) async for page in pages for name in page])
            return
        async for page in pages:
            write(
                b"".join(
                    (hexadecimal(name) if settings.hex else shown(name).encode()) + b"\n" for name in page
                )
            )

    with_client(settings, run)


async def list_names(client: aio.Client, prefix: bytes, *, recursive: bool) -> AsyncIterator[list[bytes]]:
    """Yields the names in key order, as of one revision. Each request starts after the last directory."""
    (start, end), revision = key_range(prefix, prefix=True), 0

    def directory_of(key: bytes) -> bytes:
        return b"" if recursive else key[: key.find(b"/", len(prefix)) + 1]

    while True:
        page = await client.get(start, range_end=end, limit=PAGE_KEYS, revision=revision, keys_only=True)
        yield list(dict.fromkeys(directory_of(kv.key) or kv.key for kv in page.kvs))
        if not page.more:
            return
        revision, last = revision or page.revision, page.kvs[-1].key
        start = prefix_end(directory) if (directory := directory_of(last)) else last + b"\0"
