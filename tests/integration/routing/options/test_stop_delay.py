"""`kvctl route builtin --stop-delay`. The availability table has the restart behind a load balancer."""

import signal

import pytest

from tests.integration.routing.http2.site import run
from tools.launcher.waiting import until

STORES = ("kvstore",)


async def start_proxy(env, certificate, delay):
    """Returns the proxy, and a function that requests /ready and then the site over both versions of HTTP."""
    ca_file, pair = certificate
    flags = ["--listen=127.0.0.1:0", "--status-listen=127.0.0.1:0", f"--stop-delay={delay}"]
    flags += [f"--service={env.service}", f"--tls-cert={pair.cert}", f"--tls-key={pair.key}"]
    await env.announce("a")
    proxy = await env.kvctl("proxy", "route", "builtin", *flags)
    site = "https://" + (await proxy.wait_line(r"listening on (\S+)"))[1]
    ready = "http://" + (await proxy.wait_line(r"status on (\S+)"))[1] + "/ready"

    async def statuses():
        curl = ("curl", "-so/dev/null", "--noproxy", "*", "--cacert", ca_file, "-w%{http_code}")
        requests = [(ready,), ("--http1.1", site), ("--http2", site)]
        return [int((await run(*curl, *request))[1]) for request in requests]

    async def is_serving():
        return await statuses() == [200, 200, 200]

    await until(is_serving)
    return proxy, statuses


async def test_the_proxy_serves_while_it_is_not_ready_until_a_second_signal(env, certificate):
    proxy, statuses = await start_proxy(env, certificate, "1h")
    proxy.signal(signal.SIGTERM)
    await proxy.wait_line("/ready now fails")
    assert await statuses() == [503, 200, 200]
    proxy.signal(signal.SIGTERM)
    assert await proxy.wait_exit() == 0


@pytest.mark.deep
@pytest.mark.parametrize(("delay", "number"), [("100ms", signal.SIGTERM), ("1h", signal.SIGINT)])
async def test_the_proxy_exits_after_the_delay_or_after_sigint(env, certificate, delay, number):
    proxy, _ = await start_proxy(env, certificate, delay)
    proxy.signal(number)
    assert await proxy.wait_exit() == 0
    assert any("/ready now fails" in line for line in proxy.lines) == (number is signal.SIGTERM)
