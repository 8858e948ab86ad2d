"""No error report shows a password or token, even if it has the variables of every frame and all chained exceptions."""

import asyncio
import contextlib
import inspect
import re
import traceback

import pytest

from kvstore.client import Client, ClientError, sync
from kvstore.discovery import Instances, announce
from kvstore.testing import running_member
from tests.unit.client.server import serving

SECRET = "hunter" + "2"
TOKEN = r"[A-Za-z]{8}\.[A-Za-z]{8}\.\d+"


def report(error):
    """Returns what an error tracker could record, apart from the variables of this file."""
    if error is None:
        return ""
    frames = [
        frame for frame, _ in traceback.walk_tb(error.__traceback__) if frame.f_code.co_filename != __file__
    ]
    own = repr([error, str(error), vars(error), *(frame.f_locals for frame in frames)])
    return own + report(error.__cause__) + report(error.__context__)


async def resolve(result):
    return await result if inspect.isawaitable(result) else result


@pytest.fixture(params=[Client, sync.Client], ids=["asyncio", "sync"])
def kind(request):
    return request.param


@pytest.fixture(scope="module")
def endpoint():
    with running_member("--bcrypt-cost=4") as member, member.client() as client:
        client.user_add("root", SECRET)
        client.user_add("guest", SECRET)
        client.user_grant_role("root", "root")
        client.auth_enable()
        yield member.endpoint


@pytest.mark.parametrize(
    "options",
    [
        {"user": "app", "password": SECRET, "token": "token"},
        {"user": "app", "pasword": SECRET},
        {"user": "app", "password": SECRET, "endpoints": "host:port"},
        {"user": "app", "password": SECRET, "certs_dir": "/missing"},
        {"user": "app", "password": SECRET, "context": "missing"},
        {"endpoints": f"ftp://app:{SECRET}@host"},
    ],
)
def test_constructor(kind, options):
    with pytest.raises((TypeError, ValueError)) as caught:
        kind(**options)
    assert SECRET not in report(caught.value)


@pytest.mark.parametrize("rest", [b"", b"    user: a\n    cert: a", b"    user: [", b"    user: \xff"])
def test_invalid_context(kind, rest, tmp_path, monkeypatch):
    path = tmp_path / "config.yaml"
    path.write_bytes(f"contexts:\n  a:\n    endpoints: 127.0.0.1:1\n    password: {SECRET}\n".encode() + rest)
    monkeypatch.setenv("KVCTL_CONFIG", str(path))
    with pytest.raises(ValueError, match=r"config\.yaml") as caught:
        kind(context="a")
    assert SECRET not in report(caught.value)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("user", "method", "arguments"),
    [
        ("rot", "put", ("key", "value")),
        ("root", "lease_revoke", (1,)),
        ("root", "authenticate", ("rot", SECRET)),
        ("root", "user_add", ("root", SECRET)),
        ("root", "user_add", (None, SECRET)),
        ("root", "user_add", ("app", SECRET, "extra")),
        ("root", "user_add", ("app", SECRET + "\udcff")),
        ("root", "user_change_password", ("missing", SECRET)),
    ],
)
async def test_request(kind, endpoint, user, method, arguments):
    reports = []

    @contextlib.contextmanager
    def interceptor(call):
        try:
            yield
        except Exception as error:
            reports.append(report(error))
            raise

    client = kind(endpoint, user=user, password=SECRET, interceptors=[interceptor])
    with pytest.raises((ClientError, TypeError, ValueError)) as caught:
        await resolve(getattr(client, method)(*arguments))
    assert SECRET not in repr([report(caught.value), reports, client, client.caller.settings])
    await resolve(client.close())


async def token_of(endpoint, user):
    async with Client(endpoint) as client:
        return await client.authenticate(user, SECRET)


async def first_event(client):
    if isinstance(client, Client):
        async with client.watch("key") as watch:
            await anext(aiter(watch))
    with client.watch("key") as watch:
        next(iter(watch))


DENIED = {
    "request": lambda client: client.put("key", "value"),
    "lock": lambda client: client.lock("key").acquire(),
    "watch": first_event,
    "server stream": lambda client: client.save_snapshot("snapshot.db"),
}


@pytest.mark.slow
@pytest.mark.parametrize("action", DENIED)
@pytest.mark.parametrize("login", ["password", "token", "function"])
async def test_token_and_metadata(kind, endpoint, login, action, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    token, reports = await token_of(endpoint, "guest"), []

    @contextlib.contextmanager
    def interceptor(call):
        call.metadata["x-signature"] = SECRET
        try:
            yield
        except Exception as error:
            reports.append(report(error))
            raise

    options = {
        "password": {"user": "guest", "password": SECRET},
        "token": {"token": token},
        "function": {"token": lambda: token},
    }[login]
    client = kind(endpoint, metadata={"authorization": SECRET}, interceptors=[interceptor], **options)
    with pytest.raises(ClientError, match="permission denied") as caught:
        await resolve(DENIED[action](client))
    text = report(caught.value) + "".join(reports)
    # The token of a password login is private to the client, but all tokens have the same form.
    assert SECRET not in text and not re.search(TOKEN, text) and re.fullmatch(TOKEN, token)
    await resolve(client.close())


async def never_responds(peer):
    await peer.greet()
    await peer.until_gone()


@pytest.mark.parametrize("action", ["get", "lease_keep_alive_once", "watch"])
@pytest.mark.parametrize("has_own_timeout", [False, True])
async def test_token_of_a_call_without_a_response(action, has_own_timeout):
    async with (
        serving(never_responds) as server,
        Client(server.endpoint, token=SECRET, timeout_s=10 if has_own_timeout else 0.1) as client,
    ):
        await client.caller.connect(client.caller.choice.pinned, 10)
        with pytest.raises((TimeoutError, ClientError)) as caught:
            async with asyncio.timeout(0.3):
                if action == "watch":
                    await first_event(client)
                await getattr(client, action)("key" if action == "get" else 1)
    assert SECRET not in report(caught.value)


@pytest.mark.slow
async def test_token_that_cannot_be_sent(kind, endpoint):
    client = kind(endpoint, token=SECRET + "\N{EN DASH}")
    with pytest.raises(ValueError, match="latin-1") as caught:
        await resolve(client.get("key"))
    assert SECRET not in report(caught.value)
    await resolve(client.close())


@pytest.mark.parametrize("scheme", ["http", "ftp"])
@pytest.mark.parametrize(
    ("method", "arguments"), [("status", ()), ("defragment", ()), ("save_snapshot", ("snapshot.db",))]
)
async def test_url_as_an_argument(kind, method, arguments, scheme, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    client = kind("127.0.0.1:1", timeout_s=0.1, wait_for_endpoints=False)
    with pytest.raises((ClientError, ValueError)) as caught:
        await resolve(getattr(client, method)(*arguments, f"{scheme}://app:{SECRET}@127.0.0.1:1"))
    assert SECRET not in report(caught.value)
    await resolve(client.close())


@pytest.mark.parametrize(
    "use",
    [
        lambda url: announce("web", endpoints=url),
        lambda url: announce("web", port=80, site_password=f"ann:{SECRET}"),
        lambda url: announce("web", port=80, endpoints=url).__enter__(),
        lambda url: Instances("web", endpoints=url).__enter__(),
    ],
)
def test_discovery(use):
    with pytest.raises((TypeError, ValueError)) as caught:
        use(f"ftp://app:{SECRET}@127.0.0.1:1")
    assert SECRET not in report(caught.value)


async def test_timeout_of_the_application():
    async with Client("127.0.0.1:1") as client:
        with pytest.raises(TimeoutError) as caught:
            async with asyncio.timeout(0.01):
                await client.user_add("app", SECRET)
    assert SECRET not in report(caught.value)


def test_an_exception_that_the_application_is_handling_keeps_its_traceback(kind):
    try:
        raise KeyError
    except KeyError as earlier:
        with pytest.raises(ValueError, match="not both"):
            kind(user="app", token="token")
        assert earlier.__traceback__ is not None
