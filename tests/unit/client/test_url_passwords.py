"""A password in an endpoint's URL appears in no attribute, error or message."""

import subprocess
import traceback

import pytest

from kvstore.client import Client, Unreachable
from kvstore.client.endpoints import parse_endpoints
from tools.launcher.ports import free_ports
from tools.launcher.programs import KVCTL, clean_environment


@pytest.mark.parametrize(
    ("text", "name", "target"),
    [
        ("http://app:s3cret@host:2379", "http://host:2379", "host:2379"),
        (" HTTPS://app:s3cret@[::1]:1/", "HTTPS://[::1]:1/", "[::1]:1"),
        ("app:s3@cr:et@host", "host", "host:2379"),
        ("http://:s3cret@host", "http://host", "host:2379"),
        ("http//app:s3cret@host", "http/***@host", "http:2379"),
        ("http://host:1/path", "http://host:1/path", "host:1"),
        ("http://host:1/a@b", "http://host:1/***@b", "host:1"),
        ("unix://name:1@b", "unix://name:1@b", "unix:name:1@b"),
        ("unix:///run/a@b", "unix:///run/a@b", "unix:/run/a@b"),
    ],
)
def test_the_name_has_no_password_and_still_leads_to_the_target(text, name, target):
    first, endpoint = parse_endpoints(f"[::2]:1,{text}")
    assert (first.name, endpoint.name, endpoint.target) == ("[::2]:1", name, target)
    assert parse_endpoints(name) == [endpoint]


MALFORMED = [
    "ftp://app:s3cret@host",
    "http://app:s3cret@host:port",
    "http://app:s3cret@",
    "http://app:s3cret/s3cret@host:2379",
    "http://app:s3cret,s3cret@host:2379",
    "http://app:s3cret@s3cret/s3cret@host:2379",
    "http:/app:s3cret@host",
]


@pytest.mark.parametrize("text", MALFORMED)
def test_the_error_for_a_malformed_url_has_no_password(text):
    with pytest.raises(ValueError, match="endpoint") as caught:
        Client(text)
    assert "s3cret" not in "".join(traceback.format_exception(caught.value))


async def test_a_client_shows_no_password():
    address = f"127.0.0.1:{free_ports(1)[0]}"
    async with Client(f"http://app:s3cret@{address}", wait_for_endpoints=False) as client:
        assert client.endpoints == [f"http://{address}"]
        with pytest.raises(Unreachable, match=address) as caught:
            await client.get("key")
    assert "s3cret" not in repr((client, caught.value, vars(caught.value)))


@pytest.mark.slow
@pytest.mark.parametrize("source", ["flag", "variable", "context"])
@pytest.mark.parametrize("command", ["get key", "endpoint health", "status", "context list"])
def test_kvctl_shows_no_password(source, command, tmp_path):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    url, config = f"http://app:s3cret@{address}", tmp_path / "config.yaml"
    config.write_text(f"current-context: a\ncontexts:\n  a:\n    endpoints: {url}\n")
    variables = {"KVCTL_CONFIG": str(config), "KVCTL_ENDPOINTS": url if source == "variable" else ""}
    flags = [f"--endpoints={url}"] if source == "flag" else []
    result = subprocess.run(
        [*KVCTL, *flags, *command.split()],
        env=clean_environment() | variables,
        capture_output=True,
        text=True,
        timeout=30,
    )
    assert address in result.stdout + result.stderr
    assert "s3cret" not in result.stdout + result.stderr
