"""Watching a fake Docker engine's API over a real connection."""

import asyncio
import ssl

import pytest

from kvstore.services.readiness.docker import engine as engine_module
from kvstore.services.readiness.docker.address import Site
from kvstore.services.readiness.docker.containers import Containers
from kvstore.services.readiness.docker.engine import Engine
from kvstore.services.readiness.docker.healthcheck import Verdict
from tests.support.fixtures.docker import document, healthcheck
from tests.support.fixtures.docker_engine import ChangingEngine, SilentEngine
from tests.support.routing.instances import close_immediately
from tests.support.tcp_server import tcp_server
from tools.launcher.certificates import Authority
from tools.launcher.routing import http_server
from tools.launcher.waiting import until


@pytest.mark.parametrize(
    "variables", [{"SSL_CERT_FILE": "{}/ca.pem"}, {"DOCKER_TLS_VERIFY": "1", "DOCKER_CERT_PATH": "{}"}]
)
async def test_the_engine_certificate_must_name_its_host(tmp_path, monkeypatch, caplog, variables):
    authority = Authority(tmp_path)
    pair = authority.issue("cert", cn="localhost", hosts=())
    pair.key.rename(tmp_path / "key.pem")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pair.cert, tmp_path / "key.pem")
    for name, value in variables.items():
        monkeypatch.setenv(name, value.format(tmp_path))
    async with tcp_server(close_immediately, context=context) as address:
        url = f"https://localhost:{address.rpartition(':')[2]}"
        engine_task = asyncio.create_task(Engine(url, Containers(Site("10.0.0.5")), lambda: None).run())
        await until(lambda: "certificate is not valid for 'localhost'" in caplog.text)
        engine_task.cancel()
        await asyncio.wait((engine_task,))


async def test_request_to_a_silent_engine_is_repeated(caplog):
    """If the network drops the connection silently, it never closes, and all further events would be missed."""
    silent_engine, containers = SilentEngine(), Containers(Site("10.0.0.5"))
    async with http_server(silent_engine.handle) as address:
        engine = Engine(f"tcp://{address}", containers, lambda: None, silence_s=0.05)
        engine_task = asyncio.create_task(engine.run())
        await until(lambda: silent_engine.streams >= 3)
        engine_task.cancel()
        await asyncio.wait((engine_task,))
    assert len(containers.desired()[0]) == 1
    assert "cannot watch the Docker engine" not in caplog.text


async def test_what_causes_no_event_is_found_by_polling_and_listing(monkeypatch):
    monkeypatch.setattr(engine_module, "POLL_S", 0.01)
    docker, containers = ChangingEngine(), Containers(Site("10.0.0.5"))
    docker.start(document("a", healthcheck=healthcheck(start_period_s=300)))
    docker.start(document("b"))
    docker.exit("b", 3)

    async def until_verdict(verdict):
        await until(lambda: [each.container.health.verdict for each in containers.running()] == [verdict])

    async with http_server(docker.handle) as address:
        engine_task = asyncio.create_task(Engine(f"tcp://{address}", containers, lambda: None).run())
        await until_verdict(Verdict.NO_RESULT)
        await until(lambda: [each.container.name for each in containers.outages()] == ["b"])
        docker.probe("a", False)
        await until_verdict(Verdict.ONLY_FAILURES)
        docker.probe("a", True)
        docker.pause("a")
        await until(lambda: not containers.running())
        docker.unpause("a")
        await until_verdict(Verdict.HEALTHY)
        for _ in range(3):
            docker.probe("a", False)
        await until_verdict(Verdict.UNHEALTHY)
        engine_task.cancel()
        await asyncio.wait((engine_task,))
        docker.set_down(True)
