"""Tests how the ACME steps interpret the responses of Pebble, and of a relay that imitates other CAs."""

import asyncio
import base64
import json

import pytest
from aiohttp import web

from kvstore.services.certificates.authority import Authority
from kvstore.services.certificates.secret import Secret
from kvstore.services.certificates.worker_process import AuthorityError, AuthoritySettings
from tests.integration.routing.https.world import Relay
from tools.launcher.pebble import running_pebble
from tools.launcher.ports import free_ports

pytestmark = pytest.mark.slow

EAB_KEY = "a" * 44


@pytest.fixture(scope="module")
def pebble(tmp_path_factory):
    with running_pebble(
        tmp_path_factory.mktemp("pebble"), *free_ports(1), eab_keys={"id": EAB_KEY}
    ) as running:
        yield running


@pytest.fixture
async def relay(pebble):
    async with Relay(pebble).running() as running:
        yield running


async def call(relay, method, *arguments, binding=("id", EAB_KEY)):
    """Returns the result or the error of a step."""
    settings = AuthoritySettings(f"{relay.url}/dir", "a@shop.example", str(relay.pebble.server_ca), *binding)
    authority = Authority(settings, Secret("secret"))
    try:
        with authority._network.session, authority.errors(method):
            return await asyncio.to_thread(getattr(authority, method), *arguments)
    except AuthorityError as error:
        return error


@pytest.fixture
async def account(relay):
    key = await call(relay, "new_key")
    return key, await call(relay, "register", key)


def respond(relay, path, body, **options):
    """Makes the relay answer the requests whose path starts with `path`."""

    async def interfere(request):
        if request.method == "POST" and request.path.startswith(path):
            return web.json_response(body, headers={"Replay-Nonce": "bm9uY2Ux"}, **options)

    relay.before = interfere


def problem(code, detail="the reason"):
    return {"type": f"urn:ietf:params:acme:error:{code}", "detail": detail}


@pytest.mark.parametrize("binding", [(), ("id", "b" * 44), ("other", EAB_KEY)])
async def test_only_a_new_account_needs_valid_credentials(relay, account, binding):
    assert await call(relay, "register", account[0], binding=binding) == account[1]
    error = await call(relay, "register", await call(relay, "new_key"), binding=binding)
    assert error.cause == "configuration"


@pytest.mark.parametrize(
    ("path", "status", "body", "expected"),
    [
        ("/order-plz", 429, problem("rateLimited", "too many new orders"), ("account", False)),
        ("/order-plz", 429, problem("rateLimited", "too many certificates already issued"), ("name", False)),
        ("/order-plz", 400, problem("rejectedIdentifier"), ("name", True)),
        ("/order-plz", 403, problem("unauthorized"), ("name", True)),
        ("/", 403, problem("unauthorized"), ("account", True)),
        ("/", 400, problem("accountDoesNotExist"), ("account", True)),
        ("/", 500, problem("serverInternal"), ("ca", False)),
    ],
)
async def test_an_error_is_charged_to_its_cause(relay, account, path, status, body, expected):
    respond(relay, path, body, status=status)
    error = await call(relay, "new_order", account, "shop.example", "")
    assert (error.cause, error.is_final) == expected and body["detail"] in str(error)


async def test_a_rejected_nonce_is_replaced_by_the_nonce_of_the_response(relay, account):
    respond(relay, "/order-plz", problem("badNonce"), status=400)
    await call(relay, "new_order", account, "shop.example", "")
    protected = json.loads(relay.requests[-1][1])["protected"]
    assert json.loads(base64.urlsafe_b64decode(protected + "=="))["nonce"] == "bm9uY2Ux"


async def test_the_reason_and_the_cause_of_a_failed_challenge_are_reported(relay, account):
    url = await call(relay, "new_order", account, "shop.example", "")
    challenge = {
        "type": "http-01",
        "status": "pending",
        "url": url,
        "token": "a" * 44,
        "error": problem("dns"),
    }
    respond(relay, "/authZ/", {"status": "pending", "challenges": [challenge]})
    assert (await call(relay, "progress", account, url)).error == "dns: the reason"
    for code, cause in [("dns", "name"), ("serverInternal", "order")]:
        respond(relay, "/authZ/", {"status": "invalid", "challenges": [challenge | {"error": problem(code)}]})
        assert (await call(relay, "progress", account, url)).cause == cause
