"""Route options in flags, service files, labels and Python arguments, and in the stored value of an instance."""

import json
from dataclasses import replace

import pytest

from kvstore.cli.commands.announce.folder import plan_of
from kvstore.cli.options import Settings
from kvstore.discovery import announce
from kvstore.services.readiness import route_options
from kvstore.services.readiness.docker.labels import InvalidLabel, ineffective_labels, read_labels
from kvstore.services.readiness.files.service_file import InvalidServiceFile, read_services
from kvstore.services.routing.directory import Directory
from kvstore.services.routing.saved_state import SavedDirectory
from kvstore.shared.instance import Instance, InvalidInstance, decode, encode

ROUTE = "www.shop.example/api"
ALL_OPTIONS = {
    "strip-prefix": "true",
    "redirect-to": "Shop.Example.",
    "response-timeout": "1m30s",
    "sticky": "true",
    "plain-http": "true",
}
WITHOUT_OPTIONS = Instance("web", "a", "10.0.0.1:80")
WITH_OPTIONS = replace(
    WITHOUT_OPTIONS,
    strip_prefix=True,
    redirect_to="shop.example",
    response_timeout_ms=90_000,
    sticky=True,
    sticky_salt="s",
    plain_http=True,
)


def from_file(fields):
    """The fields of a service file are parsed as flags of `kvctl announce`."""
    [definition] = read_services(
        json.dumps({"service": "web", "address": "h:80", **fields}, indent=0).encode()
    )
    return plan_of(definition, Settings(), {}).instance


def from_labels(fields, prefix="kvstore."):
    return read_labels({prefix + name: value for name, value in fields.items()}, prefix).instance


def options_of(instance):
    return (
        instance.strip_prefix,
        instance.redirect_to,
        instance.response_timeout_ms,
        instance.sticky,
        instance.plain_http,
    )


def test_every_source_sets_the_same_options():
    arguments = {
        "strip_prefix": True,
        "redirect_to": "Shop.Example.",
        "response_timeout_s": 90,
        "sticky": True,
        "plain_http": True,
    }
    assert options_of(announce("web", port=80, routes=ROUTE, **arguments).instance) == options_of(
        WITH_OPTIONS
    )
    for read in (from_file, from_labels, lambda fields: from_labels(fields, "kvstore.web.")):
        assert options_of(read({"route": ROUTE, **ALL_OPTIONS})) == options_of(WITH_OPTIONS)
        assert not read({"route": ROUTE, "sticky": "false", "strip-prefix": "false"}).has_route_options
    assert (
        ineffective_labels(
            {f"kvstore.{name}": value for name, value in {"route": ROUTE, **ALL_OPTIONS}.items()}
        )
        == []
    )


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [
        ("strip-prefix", "true", "there is no prefix to strip"),
        ("strip-prefix", "/api", "/api"),
        ("redirect-to", "shop.example", "there is nothing to redirect"),
        *(
            ("redirect-to", host, "is not a host name such as")
            for host in ("https://a.example", "a.example:8443", "a.example/x", "*.example", "a\r\nX: y")
        ),
        ("response-timeout", "0", "is not a duration from 1ms to 24h"),
        ("response-timeout", "25h", "is not a duration from 1ms to 24h"),
        ("response-timeout", "soon", "soon"),
        ("sticky", "maybe", "maybe"),
    ],
)
def test_an_error_names_the_option(name, value, reason):
    fields = {"route": "shop.example", name: value}
    with pytest.raises(InvalidServiceFile, match=f"^5: {name}: .*{reason}"):
        from_file(fields)
    with pytest.raises(InvalidLabel, match=f"^kvstore.{name}: .*{reason}"):
        from_labels(fields)


@pytest.mark.parametrize("seconds", [0, -1, float("inf"), float("nan")])
def test_an_invalid_python_argument_is_named(seconds):
    with pytest.raises(InvalidInstance, match=r"^response_timeout_s: "):
        announce("web", port=80, response_timeout_s=seconds)


def test_options_are_stored_only_if_they_are_set():
    assert decode(WITH_OPTIONS.key, encode(WITH_OPTIONS)) == WITH_OPTIONS
    assert b"route_options" not in encode(WITHOUT_OPTIONS)
    newer = json.loads(encode(WITHOUT_OPTIONS)) | {"route_options": {"compress": True}}
    assert decode(WITHOUT_OPTIONS.key, json.dumps(newer).encode()) == WITHOUT_OPTIONS


@pytest.mark.parametrize(
    "stored",
    [
        [],
        {"sticky": 1},
        {"response_timeout_ms": -1},
        {"response_timeout_ms": True},
        {"redirect_to": "a\r\nX: y"},
    ],
)
def test_routers_reject_invalid_stored_options(stored):
    with pytest.raises(InvalidInstance):
        decode(
            WITHOUT_OPTIONS.key,
            json.dumps(json.loads(encode(WITHOUT_OPTIONS)) | {"route_options": stored}).encode(),
        )


async def test_options_survive_in_the_state_directory(tmp_path):
    restored = []
    saved = SavedDirectory(tmp_path / "directory.json", lambda *_: None)
    saved.update(Directory({"web": [WITH_OPTIONS]}), {"web"})
    saved.file._write(saved.file._content())
    SavedDirectory(
        tmp_path / "directory.json", lambda directory, _: restored.extend(directory.instances)
    ).restore()
    assert restored == [WITH_OPTIONS]


def test_the_salt_of_sticky_sessions_changes_only_with_a_reboot(tmp_path, monkeypatch):
    monkeypatch.setattr(route_options, "BOOT_ID", tmp_path / "boot_id")
    salts = []
    for boot_id in ("first", "first", "second"):
        route_options.BOOT_ID.write_text(boot_id)
        salts.append(route_options._host_salt.__wrapped__())
    assert salts[0] == salts[1] != salts[2]
