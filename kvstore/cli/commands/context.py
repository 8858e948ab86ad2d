"""`kvctl context`: lists and edits the contexts of the client configuration file."""

import contextlib
import json
import os
import sys
from collections.abc import Iterator

import click
import yaml

from kvstore.cli.failures import CommandFailed, bad_arguments
from kvstore.cli.options import CommandGroup, Settings, switch, takes
from kvstore.client import contexts
from kvstore.client.contexts import PATHS, TLS_FILES, ConfigFile
from kvstore.client.endpoints import without_passwords
from kvstore.shared.context_file import FIELDS, is_name, location
from kvstore.shared.system.durable import write_file

HEADER = ("CURRENT", "NAME", "ENDPOINTS", "USER", "CERTIFICATES")


@click.group(
    "context",
    cls=CommandGroup,
    epilog="\b\nExamples:\n  kvctl context set prod --endpoints 10.0.0.1:2379 --certs-dir certs/clients/root\n"
    "  kvctl context use prod\n  kvctl --context staging get greeting",
)
def context() -> None:
    """Manage contexts, which are named sets of endpoints and credentials.

    Contexts are stored in kvctl/config.yaml in your configuration directory, or in the file that KVCTL_CONFIG names.
    """


@context.command("list", example="context list")
@takes("")
def context_list(settings: Settings) -> None:
    """List the contexts, and mark the current one. Passwords are never printed."""
    settings.printer(table=True, fields=False, protobuf=False)
    with _value_errors_reported():
        file = contexts.load(location(os.environ))
    public_contexts = {name: contexts.split_login(fields) for name, fields in file.contexts.items()}
    for fields in public_contexts.values():
        fields.pop("password", None)
        fields["endpoints"] = without_passwords(fields["endpoints"])
    if settings.write_out == "json":
        click.echo(
            json.dumps({"file": file.path, "current-context": file.current, "contexts": public_contexts})
        )
    elif not public_contexts:
        click.echo(f"no contexts in {file.path}; create one with `kvctl context set`", err=True)
    else:
        rows: list[tuple[str, ...]] = [HEADER]
        for name, fields in public_contexts.items():
            files = ",".join(fields[key] for key in PATHS if fields.get(key))
            rows.append(
                ("*" * (name == file.current), name, fields["endpoints"], fields.get("user", ""), files)
            )
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        for row in rows:
            click.echo("  ".join(map(str.ljust, row, widths)).rstrip())
    if file.current:
        _warn_of_variables(settings)


@context.command(
    "set", example="context set prod --endpoints 10.0.0.1:2379,10.0.0.2:2379 --certs-dir certs/clients/root"
)
@takes("NAME", "context set needs the name of a context as its argument")
def context_set(settings: Settings, name: str) -> None:
    """Create a context, or change some of its settings.

    A context stores --endpoints, --certs-dir, --cacert, --cert, --key, --user and --password. An empty value removes a
    setting. Environment variables are not stored. Without a stored password, kvctl prompts for it.
    """
    if not is_name(name):
        raise bad_arguments(f'invalid context name "{name}": {contexts.NAME_RULE}')
    flags = [source[2:] for source in settings.sources.values() if source.startswith("--")]
    if unsupported := [flag for flag in flags if flag not in FIELDS]:
        raise bad_arguments(f"a context cannot store --{unsupported[0]}; it stores --{', --'.join(FIELDS)}")
    given_fields = contexts.split_login(
        {key: value for key, value in settings.given().items() if key in flags}
    )
    for key in given_fields.keys() & PATHS:
        if given_fields[key]:
            given_fields[key] = os.path.abspath(os.path.expanduser(given_fields[key]))
            if not os.path.exists(given_fields[key]):
                raise CommandFailed(f"--{key} {given_fields[key]}: no such file or directory")
    with _edited() as file:
        old_fields = contexts.split_login(file.contexts.get(name, {}))
        fields = file.contexts[name] = _changed(old_fields, given_fields)
        if "endpoints" not in fields:
            raise bad_arguments(f'context "{name}" needs --endpoints HOST:PORT')
        contexts.check(fields)
        if given_fields.get("certs-dir"):
            from kvstore.client.tls import from_directory

            from_directory(given_fields["certs-dir"])
    verb = "unchanged" if fields == old_fields else "updated" if old_fields else "created"
    click.echo(f'Context "{name}" {verb} in {file.path}')
    if old_fields.get("password") and "password" not in fields and "password" not in given_fields:
        click.echo(
            f'Removed the stored password, which belonged to user "{old_fields.get("user", "")}"', err=True
        )


def _changed(old: dict[str, str], given: dict[str, str]) -> dict[str, str]:
    """Returns a context with the given settings, and without the old settings that they replace."""
    replaced_keys: list[str] = []
    if given.get("certs-dir"):
        replaced_keys += TLS_FILES
    elif given.keys() & TLS_FILES and "certs-dir" not in given:
        old = contexts.with_separate_files(old)
    if given.get("user", old.get("user")) != old.get("user"):
        replaced_keys.append("password")
    merged = {key: value for key, value in old.items() if key not in replaced_keys} | given
    return {key: merged[key] for key in FIELDS if merged.get(key)}


@context.command("use", example="context use prod")
@click.argument("name", required=False)
@switch("--none", "Use no context, so that kvctl connects to 127.0.0.1:2379 again.")
@click.pass_obj
def context_use(settings: Settings, name: str | None, none: bool) -> None:
    """Make a context the current one, which commands use if they get neither --context nor --endpoints."""
    if bool(name) == none:
        raise bad_arguments("context use needs either the name of a context or --none")
    with _edited() as file:
        if name:
            file.settings(name)
        file.current = name or ""
    click.echo(f'Switched to context "{name}"' if name else "No context is in use")
    _warn_of_variables(settings)


@context.command("delete", example="context delete staging")
@takes("NAME", "context delete needs the name of a context as its argument")
def context_delete(settings: Settings, name: str) -> None:
    """Delete a context. Its certificate files are kept."""
    with _edited() as file:
        file.find(name)
        del file.contexts[name]
        was_current = file.current == name
        if was_current:
            file.current = ""
    click.echo(f'Context "{name}" deleted' + "; no context is in use now" * was_current)


def _warn_of_variables(settings: Settings) -> None:
    if variables := settings.connection_variables():
        click.echo(
            f"Warning: environment variables override the current context; run `unset {' '.join(variables)}`",
            err=True,
        )


@contextlib.contextmanager
def _value_errors_reported() -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise CommandFailed(str(error)) from None


@contextlib.contextmanager
def _edited() -> Iterator[ConfigFile]:
    """Yields the contents of the configuration file, and saves them if the block succeeds."""
    path = location(os.environ)
    target = os.path.realpath(path)  # if the file is a symbolic link, replace its target and not the link
    if os.path.exists(target) and not os.path.isfile(target):
        raise CommandFailed(
            f"cannot write {path}: it is not a regular file; set KVCTL_CONFIG to the path of a file"
        )
    try:
        os.makedirs(os.path.dirname(target), mode=0o700, exist_ok=True)
        with _locked(os.path.dirname(target)), _value_errors_reported():
            file = contexts.load(path)
            yield file
            _save(file, target)
    except OSError as error:
        raise CommandFailed(f"cannot write {path}: {(error.strerror or str(error)).lower()}") from None


@contextlib.contextmanager
def _locked(directory: str) -> Iterator[None]:
    """Keeps concurrent commands from losing each other's changes. On Windows, which cannot lock a directory,
    it does nothing."""
    with contextlib.ExitStack() as stack:
        if sys.platform != "win32":
            import fcntl

            descriptor = os.open(directory, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            with contextlib.suppress(OSError):  # NFS cannot lock a directory either.
                fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield


def _save(file: ConfigFile, target: str) -> None:
    """Replaces the file atomically, with mode 0600."""
    document = {"current-context": file.current, "contexts": file.contexts}
    text = yaml.safe_dump(
        {key: value for key, value in document.items() if value}, sort_keys=False, width=2**20
    )
    write_file(target, text.encode())
