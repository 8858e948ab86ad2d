"""Which templates without weights keep `kvctl services shift` from starting a canary."""

import pytest

from kvstore.catalog.instance import Instance, encode
from kvstore.catalog.routes import CLAIM_VALUE, claim_key, parse_route
from kvstore.catalog.shares import share_key
from kvstore.client import Client
from kvstore.client.rpc.methods import ROUTERS
from kvstore.pb.readiness_pb2 import RoutersRequest
from tools.launcher.routing import ROOT
from tools.launcher.waiting import until

STORES = ("kvstore",)  # etcd does not know its routers.
ADDRESSES = "{% for one in instances %}{{ one.address }}{% endfor %}"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "options", "is_rejected"),
    [
        pytest.param(ADDRESSES + "{{ keys }}", ["--service=web", "--keys=app/"], False, id="settings"),
        pytest.param(ADDRESSES, ["--service=web"], True, id="upstream"),
        pytest.param("{{ routes }}{{ keys }}", ["--all-services", "--keys=app/"], True, id="routes-and-keys"),
        pytest.param((ROOT / "deploy/https/Caddyfile.j2").read_text(), [], True, id="caddy"),
    ],
)
async def test_only_the_template_of_a_proxy_blocks_a_canary(env, tmp_path, text, options, is_rejected):
    template = tmp_path / "out.j2"
    template.write_text(text)
    async with Client(env.endpoint) as client:

        async def routers():
            return (await client.caller.read(ROUTERS, RoutersRequest(key=share_key("web")))).routers

        async def has_no_routers():
            return not await routers()

        await until(has_no_routers, "the previous router is gone")
        await client.delete(share_key("web"))
        await client.put(claim_key("web", parse_route("web.example")), CLAIM_VALUE)
        for version in ("v1", "v2"):
            instance = Instance("web", version, "127.0.0.1:9", tags=(version,))
            await client.put(instance.key, encode(instance))
        words = ["route", "template", str(template), f"--output={tmp_path}/out", "--reload=true"]
        await env.kvctl("route", *words, *options)
        await until(routers, "the member knows the router")
    shift = await env.kvctl("shift", "services", "shift", "web", "--tag=v2", "--share=10%")
    assert await shift.wait_exit() == int(is_rejected), shift.tail()
    assert ("does not use `weight`" in shift.tail()) == is_rejected
