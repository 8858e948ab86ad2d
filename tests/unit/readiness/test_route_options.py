"""Route options in flags, service files, labels and Python arguments, and in the stored value of an instance."""

import contextlib
import json
from dataclasses import replace

import pytest

from kvstore.catalog.access import Access, password_entry
from kvstore.catalog.instance import Instance, InvalidInstance, decode, encode
from kvstore.cli.commands.announce.folder import plan_of
from kvstore.cli.options import Settings
from kvstore.discovery import announce
from kvstore.services.readiness import route_options
from kvstore.services.readiness.docker.labels import InvalidLabel, ineffective_labels, read_labels
from kvstore.services.readiness.files.service_file import InvalidServiceFile, read_services
from kvstore.services.routing.directory import Directory
from kvstore.services.routing.saved_state import SavedDirectory

ROUTE = "www.shop.example/api"
ALL_OPTIONS = {
    "strip-prefix": "true",
    "redirect-to": "Shop.Example.",
    "response-timeout": "1m30s",
    "sticky": "true",
    "plain-http": "true",
    "headers": "X-Frame-Options:DENY\r\n\n  Link:  <a>, <b> \n",
    "compress": "true",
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
    headers=("X-Frame-Options: DENY", "Link: <a>, <b>"),
    compress=True,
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
        instance.headers,
        instance.compress,
    )


def test_every_source_sets_the_same_options():
    arguments = {
        "strip_prefix": True,
        "redirect_to": "Shop.Example.",
        "response_timeout_s": 90,
        "sticky": True,
        "plain_http": True,
        "headers": {"X-Frame-Options": "DENY", "Link": "<a>, <b>"},
        "compress": True,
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
        ("compress", "gzip", "gzip"),
        ("no-password", "/webhooks", "there is no password"),
        ("no-password", "webhooks", "is not a path such as /webhooks"),
        ("no-password", "10.0.0.1/8", "the start of a network"),
        ("no-password", "/", "would exempt every request"),
        *(
            ("no-password", path, "is not a plain path")
            for path in ("/a/*", "/a?b", "/a/../b", "/./a", "/%61", "/a//b")
        ),
    ],
)
def test_an_error_names_the_option(name, value, reason):
    fields = {"route": "shop.example", name: value}
    with pytest.raises(InvalidServiceFile, match=f"^5: {name}: .*{reason}"):
        from_file(fields)
    with pytest.raises(InvalidLabel, match=f"^kvstore.{name}: .*{reason}"):
        from_labels(fields)


@pytest.mark.parametrize(
    ("header", "reason"),
    [
        ("X-Frame-Options=DENY", "is not a header with a value"),
        ("X-Frame-Options:", "is not a header with a value"),
        ("X Frame: DENY", "is not a header with a value"),
        ("https://cdn.example", "is not a header with a value"),
        ("x-frame-options: DENY, x-content-type-options: nosniff", "several headers"),
        ("A: b\rC: d", "contains a line break"),
        ("A: \u201cb\u201d", "not printable ASCII"),
        *((f"A: b{between}X-Frame-Options: DENY", "several headers") for between in (",", "; ", " ", "\\n")),
        *(
            (f"{name}: 1", "cannot be added")
            for name in ("content-length", "Transfer-Encoding", "Content-Encoding")
        ),
        ("A: " + "b" * 9000, "more than 32 headers or 8192 bytes"),
    ],
)
def test_an_invalid_header_is_explained(header, reason):
    with pytest.raises(InvalidServiceFile, match=f"^4: header: .*{reason}"):
        from_file({"headers": header})
    with pytest.raises(InvalidLabel, match=f"^kvstore.headers: .*{reason}"):
        from_labels({"route": ROUTE, "headers": header})


@pytest.mark.parametrize("headers", [["A: b\nC: d"], {"A": "b\r\nC: d"}])
def test_a_value_cannot_hold_a_second_header(headers):
    with pytest.raises(InvalidInstance, match="line break"):
        announce("web", port=80, headers=headers)
    with pytest.raises(InvalidServiceFile, match="line break"):
        from_file({"headers": headers})


@pytest.mark.parametrize("form", ["\n  A: b\n  C: {}", "\n  - A: b\n  - 'C: {}'", " |\n  A: b\n  C: {}\n"])
def test_a_service_file_takes_headers_as_a_mapping_a_list_or_lines(form):
    policy = "img-src data:; script-src https:;"
    [definition] = read_services(f"service: web\naddress: h:80\nheaders:{form.format(policy)}".encode())
    assert plan_of(definition, Settings(), {}).instance.headers == ("A: b", f"C: {policy}")


def test_exemptions_are_inherited_only_with_the_password():
    labels = {"kvstore.password": password_entry(b"team:5f0c"), "kvstore.no-password": "/api"}
    labels |= {"kvstore.admin.route": ROUTE, "kvstore.admin.password": password_entry(b"admin:77aa")}
    assert read_labels(labels, "kvstore.admin.").instance.access.no_password == ()


@pytest.mark.parametrize(
    ("path", "is_valid"), [("/a", False), ("/a/b", False), ("/a/b/c", True), ("/a/bc", True)]
)
def test_an_exemption_cannot_cover_a_stripped_prefix(path, is_valid):
    fields = {"route": "shop.example/a/b", "strip-prefix": "true", "no-password": path}
    with (
        contextlib.nullcontext() if is_valid else pytest.raises(InvalidServiceFile, match="whole application")
    ):
        assert from_file(fields | {"site-password": password_entry(b"team:5f0c")}).access.no_password == (
            path,
        )


def test_every_source_sets_the_same_exemptions():
    password, typed = password_entry(b"team:5f0c"), " /webhooks/ , ::ffff:10.0.0.7,/.well-known,"
    expected = Access((), (password,), ("/.well-known", "/webhooks", "10.0.0.7"))
    labels = {"kvstore.password": password, "kvstore.no-password": typed, "kvstore.web.route": ROUTE}
    instance = announce("web", port=80, site_password=password, no_password=typed.split(",")).instance
    assert instance.access == expected == read_labels(labels, "kvstore.web.").instance.access
    assert from_file({"site-password": password, "no-password": typed}).access == expected
    assert (
        read_labels(labels | {"kvstore.web.no-password": ""}, "kvstore.web.").instance.access.no_password
        == ()
    )
    assert decode(instance.key, encode(instance)).access == expected
    # Version 0.9.0 sends no requests to an instance whose `access` has any other field.
    assert json.loads(encode(instance))["access"].keys() == {"state", "allow", "passwords"}


@pytest.mark.parametrize("seconds", [0, -1, float("inf"), float("nan")])
def test_an_invalid_python_argument_is_named(seconds):
    with pytest.raises(InvalidInstance, match=r"^response_timeout_s: "):
        announce("web", port=80, response_timeout_s=seconds)


def test_options_are_stored_only_if_they_are_set():
    assert decode(WITH_OPTIONS.key, encode(WITH_OPTIONS)) == WITH_OPTIONS
    assert b"route_options" not in encode(WITHOUT_OPTIONS)
    newer = json.loads(encode(WITHOUT_OPTIONS)) | {"route_options": {"later": True}}
    assert decode(WITHOUT_OPTIONS.key, json.dumps(newer).encode()) == WITHOUT_OPTIONS


@pytest.mark.parametrize(
    "stored",
    [
        [],
        {"sticky": 1},
        {"response_timeout_ms": -1},
        {"response_timeout_ms": True},
        {"redirect_to": "a\r\nX: y"},
        {"headers": ["A: b\r\nX: y"]},
        {"headers": ["Content-Length: 1"]},
        {"headers": "A: b"},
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
