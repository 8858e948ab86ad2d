"""kvctl export and kvctl import: copy the keys with a prefix to and from a JSON or YAML file."""

import contextlib
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial

import click

from kvstore import client as aio
from kvstore.backup import guarded_writes
from kvstore.backup.guarded_writes import Change, Outcome, throttled
from kvstore.cli import key_files, review
from kvstore.cli.commands.import_limits import check_quotas, oversized_keys
from kvstore.cli.failures import INVALID_INPUT, CommandFailed
from kvstore.cli.inputs import read_input
from kvstore.cli.options import Command, Settings, flag, switch
from kvstore.cli.process import as_bytes
from kvstore.cli.progress import Advance, progress
from kvstore.cli.review import counted_keys, list_keys
from kvstore.cli.run import with_client, write
from kvstore.cli.system_keys import SystemKeys, include_flag, is_system_key
from kvstore.client.requests import prefix_end
from kvstore.client.rpc.paging import PageSize, read_pages
from kvstore.shared.system.durable import new_file
from kvstore.shared.text_files import DATA_BYTES_MAX

PAGE_KEYS = 500
"""The most keys per read. Pages of large values have fewer."""


@click.command(
    "export",
    cls=Command,
    epilog="\b\nExamples:\n  kvctl export config/ --output config.yaml\n"
    "  kvctl export staging/ --relative | kvctl import - --prefix production/",
)
@click.argument("prefix")
@flag(
    "--output FILE", "File to write. It is replaced only if the export succeeds.  [default: standard output]"
)
@flag(
    "--format",
    "File format.  [default: yaml if FILE ends in .yaml or .yml, otherwise json]",
    to="file_format",
    type=click.Choice(["json", "yaml"]),
    default=None,
)
@switch("--relative", "Remove PREFIX from the keys, to import them under another prefix.")
@switch("--leased", "Include keys that have a lease. The lease itself is not exported.")
@include_flag
@click.pass_obj
def export(
    settings: Settings,
    prefix: str,
    output: str,
    file_format: str | None,
    relative: bool,
    leased: bool,
    include_system_keys: bool,
) -> None:
    """Write the keys that begin with PREFIX, all as of one revision, as JSON or YAML. Use '' for all keys."""
    key_prefix = as_bytes(prefix)
    writer = key_files.Writer(
        file_format == "yaml" if file_format else output.lower().endswith((".yaml", ".yml"))
    )
    skipped_keys: list[bytes] = []
    # An export overwrites nothing, so a prefix that names system keys is explicit enough.
    system_keys, size = SystemKeys(include_system_keys or is_system_key(key_prefix)), 0

    async def read_all(client: aio.Client, emit: Callable[[bytes], object], advance: Advance) -> int:
        nonlocal size
        end, revision, total = prefix_end(key_prefix), 0, 0

        async def read(first: bytes, limit: int) -> aio.RangeResult:
            return await throttled(partial(client.get, first, range_end=end, limit=limit, revision=revision))

        async for page in read_pages(read, key_prefix or b"\0", PageSize(PAGE_KEYS)):
            revision, total = revision or page.revision, total or page.count
            for kv in page.kvs:
                if system_keys.skips(kv.key):
                    continue
                if kv.lease and not leased:
                    skipped_keys.append(kv.key)
                else:
                    entry = writer.entry(kv.key[len(key_prefix) :] if relative else kv.key, kv.value).encode()
                    emit(entry)
                    size += len(entry)
            advance("exporting", writer.count + len(skipped_keys) + len(system_keys.skipped), total)
        return revision

    # A progress bar would garble an export that is printed to the same terminal.
    shows_progress = output not in ("", "-") or not sys.stdout.isatty()
    bar = (
        progress(of_bytes=False)
        if shows_progress
        else contextlib.nullcontext(lambda what, done, total_keys: None)
    )
    with _open_output(output) as emit:
        with bar as advance:
            revision = with_client(settings, partial(read_all, emit=emit, advance=advance))
        system_keys.check_remainder(bool(writer.count or skipped_keys))
        emit(writer.end().encode())
    list_keys("Skipped {} with a lease; use --leased to include them:", skipped_keys)
    click.echo(f"Exported {counted_keys(writer.count)} at revision {revision}.", err=True)
    if size + len(writer.end()) > DATA_BYTES_MAX:
        click.echo(
            f"Warning: kvctl import reads at most {DATA_BYTES_MAX >> 20} MiB; export longer prefixes separately.",
            err=True,
        )


@contextlib.contextmanager
def _open_output(output: str) -> Iterator[Callable[[bytes], object]]:
    """Yields a function that appends to the output. A file appears, with mode 0600, only if the block succeeds."""
    if output in ("", "-"):
        yield sys.stdout.buffer.write  # the real stdout, which the progress bar replaces later
        write(b"")
        return
    path = os.path.realpath(output)
    if os.path.exists(path) and not os.path.isfile(path):
        raise CommandFailed(f"{output} is not a regular file; omit --output to write to standard output")
    try:
        with new_file(path) as file:
            yield file.write
    except OSError as error:
        raise CommandFailed(f"cannot write {output}: {error.strerror}") from None


@click.command(
    "import",
    cls=Command,
    epilog="\b\nExamples:\n  kvctl import config.yaml --dry-run\n  kvctl import config.yaml\n"
    "  consul kv export | kvctl import -",
)
@click.argument("file")
@flag("--prefix", "Prepend this prefix to every key.")
@switch("--dry-run", "Print the changes as a diff, and write nothing.")
@include_flag
@click.pass_obj
def import_(settings: Settings, file: str, prefix: str, dry_run: bool, include_system_keys: bool) -> None:
    """Write the keys in a JSON or YAML file, or in the output of `consul kv export`. Use - for standard input.

    Keys that already have the right value are not written, and no key is deleted. A large import takes several
    transactions; if it is interrupted, run it again. The file may have up to 256 MiB.
    """
    outcome, system_keys = Outcome(), SystemKeys(include_system_keys)

    async def run(client: aio.Client, values: Mapping[bytes, bytes], advance: Advance) -> list[Change]:
        changes = await _changes(client, values, advance)
        if denied := await guarded_writes.denied_keys(client, changes):
            list_keys("This user may not write {}:", denied)
            raise CommandFailed(
                "permission denied; nothing was imported; grant readwrite with `kvctl role grant-permission`"
            )
        await check_quotas(client, changes)

        def proceed() -> bool:
            advance("importing", outcome.written, len(changes))
            return True

        if dry_run:
            outcome.rejected = dict.fromkeys(await oversized_keys(client, changes), guarded_writes.TOO_LARGE)
        else:
            await guarded_writes.write(client, changes, outcome, proceed, skip=True)
        return changes

    settings = review.with_password(settings)  # the prompt must come before the progress bar
    try:
        with progress(of_bytes=False) as advance:
            key_file = _read(file, as_bytes(prefix), advance)
        values = {key: value for key, value in key_file.values.items() if not system_keys.skips(key)}
        system_keys.check_remainder(bool(values))
        with progress(of_bytes=False) as advance:
            changes = with_client(settings, partial(run, values=values, advance=advance))
    except CommandFailed, KeyboardInterrupt:
        if outcome.written or outcome.unknown:
            click.echo(
                f"Wrote at least {counted_keys(outcome.written)}; import again to write the rest.", err=True
            )
        raise
    list_keys("Dropped the Consul flags of {}:", key_file.flagged)
    accepted_changes = [change for change in changes if change.key not in outcome.rejected]
    if dry_run:
        review.show(settings, accepted_changes)
    created = sum(change.before is None for change in accepted_changes)
    counts = f"{created} created, {len(accepted_changes) - created} updated, {len(values) - len(changes)} unchanged"
    click.echo(f"{'Dry run' if dry_run else 'Imported'}: {counts}.", err=True)
    for reason in sorted(set(outcome.rejected.values())):
        keys = [key for key, rejection in outcome.rejected.items() if rejection == reason]
        list_keys(f"{'Cannot' if dry_run else 'Did not'} write {{}} because {reason}:", keys)
    if outcome.rejected:
        raise CommandFailed(f"the import {'would be' if dry_run else 'is'} incomplete")


def _read(file: str, prefix: bytes, advance: Advance) -> key_files.KeyFile:
    try:
        return key_files.parse(read_input(file), file, partial(advance, "parsing"), prefix)
    except key_files.InvalidKeyFile as error:
        name = "standard input" if file == "-" else file
        raise CommandFailed(f"{name}: {error}; nothing was imported", INVALID_INPUT) from None


async def _changes(client: aio.Client, values: Mapping[bytes, bytes], advance: Advance) -> list[Change]:
    """Compares the values with the store. An updated key keeps its lease."""
    keys, changes = sorted(values), []
    size, offset = PageSize(guarded_writes.TXN_KEYS), 0
    while batch := keys[offset : offset + size.keys]:
        try:
            page = await _read_keys(client, batch)
        except aio.ClientError as error:
            if size.shrink(error):
                continue
            raise
        size.fit(page)
        offset += len(batch)
        for key, current_kv in zip(batch, page, strict=True):
            if current_kv is None or current_kv.value != values[key]:
                changes.append(
                    Change(
                        key,
                        current_kv,
                        aio.KeyValue(key, values[key], lease=current_kv.lease if current_kv else 0),
                    )
                )
        advance("comparing", offset, len(keys))
    return changes


async def _read_keys(client: aio.Client, keys: Sequence[bytes]) -> list[aio.KeyValue | None]:
    """Reads exactly these keys, because a range could include many others, or some that the user may not read."""
    try:
        result = await throttled(partial(client.txn, success=[aio.Op.get(key) for key in keys]))
    except aio.TooManyOperations, aio.RequestTooLarge:
        if not (middle := len(keys) // 2):
            raise
        return await _read_keys(client, keys[:middle]) + await _read_keys(client, keys[middle:])
    ranges = [response for response in result.responses if isinstance(response, aio.RangeResult)]
    return [response.kvs[0] if response.kvs else None for response in ranges]
