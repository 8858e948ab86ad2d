"""kvctl route: mistakes in templates, what xds-bootstrap prints, and a proxy whose updater fails."""

import asyncio
import contextlib
import json
import sys

import pytest

from kvstore.cli.commands.route import shared
from kvstore.cli.main import main
from kvstore.services.routing.proxy_updater import ProxyUpdater

XDS = ["route", "xds", "--service=web", "--listen=127.0.0.1:0"]
BOOTSTRAP = ["route", "xds-bootstrap"]
SERVER_FLAG = "--server=127.0.0.1:18000"


@pytest.mark.parametrize(
    ("text", "reason"),
    [("{% for %}", "out.j2, line 1: "), ("{{ nobody.knows }}", "out.j2: 'nobody' is undefined")],
)
def test_invalid_templates(text, reason, tmp_path, capsys):
    template, output = tmp_path / "out.j2", tmp_path / "out"
    template.write_text(text)
    assert main(["route", "template", str(template), f"--output={output}", "--service=web"]) == 1
    assert reason in capsys.readouterr().err
    assert not output.exists()


def test_missing_xds_library_is_reported(monkeypatch, capsys):
    for name in [name for name in sys.modules if name.startswith("kvstore.services.routing.xds")]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, "envoy.config.core.v3", None)
    assert main(XDS) != 0
    assert "this command requires xds-protos: pip install grpcio xds-protos" in capsys.readouterr().err


def test_bootstrap_for_envoy(capsys):
    assert (
        main([*BOOTSTRAP, "envoy", SERVER_FLAG, "--server=[::1]:2", "--node-id=e1", "--zone=a", "--delta"])
        == 0
    )
    bootstrap = json.loads(capsys.readouterr().out)
    assert bootstrap["node"] == {"id": "e1", "cluster": "envoy", "locality": {"zone": "a"}}
    assert bootstrap["dynamic_resources"]["ads_config"]["api_type"] == "DELTA_GRPC"
    assert "admin" not in bootstrap
    (cluster,) = bootstrap["static_resources"]["clusters"]
    (locality,) = cluster["load_assignment"]["endpoints"]
    addresses = [endpoint["endpoint"]["address"]["socket_address"] for endpoint in locality["lb_endpoints"]]
    assert addresses == [{"address": "127.0.0.1", "port_value": 18000}, {"address": "::1", "port_value": 2}]


def test_bootstrap_for_grpc_clients(capsys):
    words = ["--ca-file=ca", "--cert-file=c", "--key-file=k", "--node-id=g1"]
    assert main([*BOOTSTRAP, "grpc", SERVER_FLAG, *words]) == 0
    files = {"ca_certificate_file": "ca", "certificate_file": "c", "private_key_file": "k"}
    assert json.loads(capsys.readouterr().out) == {
        "xds_servers": [
            {
                "server_uri": "127.0.0.1:18000",
                "channel_creds": [{"type": "tls", "config": files}],
                "server_features": ["xds_v3"],
            }
        ],
        "node": {"id": "g1", "cluster": "grpc"},
    }


class Updater(ProxyUpdater):
    """An updater whose first run fails, and whose second run signals a change."""

    runs = 0

    async def run(self):
        self.runs += 1
        if self.runs == 1:
            raise KeyError("nobody expects it")
        self.changed.set()
        await asyncio.Event().wait()


async def test_an_updater_that_fails_is_run_again(monkeypatch):
    updater = Updater(1.0)

    @contextlib.asynccontextmanager
    async def following(*_, **__):
        yield updater.changed

    monkeypatch.setattr(shared, "following", following)
    monkeypatch.setattr(shared, "RESTART_S", 0.0)
    assert await shared.run_updater(None, updater, service="web", zone="", keep_empty=0.0) == 0
    assert updater.runs == 2
