"""Tests a proxy that serves HTTPS, as a visitor and an operator see it."""

import asyncio
import base64
import shutil
import signal
import socket
import ssl
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from kvstore.services.certificates import keys
from kvstore.services.certificates.records import ROOT
from kvstore.services.certificates.secret import create_secret, read_secret
from tests.integration.routing.https.world import Relay
from tests.support.routing.sites import site
from tools.launcher.certificates import Authority
from tools.launcher.waiting import until


def children(proxy):
    tasks = Path(f"/proc/{proxy.program.pid}/task").glob("*/children")
    return [pid for task in tasks for pid in task.read_text().split()]


async def test_a_routed_host_gets_a_certificate_and_other_names_do_not(world):
    proxy = await world.proxy(*world.pebble.flags).start()
    async with site(world.client, "shop", ["shop.example", "*.apps.example", "localhost", "127.0.0.1"]):
        for name in ("stranger.example", "a.apps.example"):
            assert await proxy.serial(name) is None
        await proxy.until_served("shop.example")
        assert (await proxy.get("SHOP.example", "/cart")).endswith("shop /cart")

        redirect = await proxy.get("shop.example", "/cart?a=1", is_plain=True)
        assert (
            redirect.startswith("HTTP/1.1 308") and "Location: https://shop.example/cart?a=1\r\n" in redirect
        )
        forged = await proxy.get("shop.example", is_plain=True, headers="X-Forwarded-Proto: https\r\n")
        assert forged.startswith("HTTP/1.1 308"), "only a trusted proxy may claim to have terminated TLS"
        port_redirect = await proxy.get("shop.example:8080", is_plain=True)
        assert f"Location: https://shop.example:{proxy.ports[1]}/\r\n" in port_redirect
        assert "503 Service Unavailable" in await proxy.get("a.apps.example", is_plain=True)
        assert "404 Not Found" in await proxy.get("stranger.example", is_plain=True)
        for name in ("localhost", "127.0.0.1"):
            assert (await proxy.get(name, is_plain=True)).endswith("shop /")

        certificates = (await proxy.status())["certificates"]
        assert certificates.keys() == {"shop.example", "*.apps.example"}
        assert certificates["shop.example"]["expires"] and not certificates["*.apps.example"]["expires"]
    assert world.pebble.issued_count == world.pebble.count("Added order") == 1


@pytest.mark.deep
async def test_the_acme_library_is_loaded_only_while_it_is_needed(world):
    proxy = await world.proxy(*world.pebble.flags).start()
    assert children(proxy) == []
    async with site(world.client, "shop", ["shop.example"]):
        await proxy.until_served("shop.example")
        assert len(children(proxy)) == 1
        await until(lambda: not children(proxy), "the worker's exit")
    assert "cryptography" not in Path(f"/proc/{proxy.program.pid}/maps").read_text()


@pytest.mark.slow
async def test_no_file_or_key_contains_an_unencrypted_private_key(world):
    proxy = await world.proxy(*world.pebble.flags).start()
    async with site(world.client, "shop", ["shop.example"]):
        await proxy.until_served("shop.example")
    await proxy.program.stop()
    records, secret = await world.records(), read_secret(str(world.folder / "secret"))
    key_records = [*records.accounts.values(), *records.issued["shop.example"].values()]
    secret_fragments = [b"PRIVATE KEY", secret.password.encode()]
    for record, _ in key_records:
        key = keys.decrypt(record.key, secret)
        der = key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
        secret_fragments += [key.private_numbers().private_value.to_bytes(32), base64.b64encode(der)[48:96]]
    files = [*world.cluster.members[0].data_dir.rglob("*"), *proxy.state_dir.iterdir()]
    content = b"".join(path.read_bytes() for path in files if path.is_file())
    assert all(record.key.encode() in content for record, _ in key_records)
    assert [secret_bytes for secret_bytes in secret_fragments if secret_bytes in content] == []


@pytest.mark.slow
async def test_sites_survive_a_restart_of_the_proxy_while_the_store_and_the_ca_are_down(world):
    proxy, [member] = await world.proxy(*world.pebble.flags).start(), world.cluster.members
    async with site(world.client, "shop", ["shop.example"]):
        async with site(world.client, "old", ["old.example"]):
            serial = await proxy.until_served("shop.example")
            await proxy.until_served("old.example")
            await asyncio.sleep(1)
            member.kill()
            world.pebble.process.kill()
            await proxy.program.kill()
            await proxy.start()
            assert (await proxy.get("shop.example")).endswith("shop /")
            assert (await proxy.get("old.example")).endswith("old /")
            assert await proxy.serial("shop.example") == serial
            # The proxy must not see the old instance in the store again.
            proxy.program.signal(signal.SIGSTOP)
            member.serve()
        proxy.program.signal(signal.SIGCONT)

        async def is_old_instance_removed():
            return all(
                not service["instances"]
                for service in (await proxy.status())["services"]
                if service["service"] == "old"
            )

        await until(is_old_instance_removed, "the removal of the saved instance")
        assert (await proxy.get("shop.example")).endswith("shop /")


@pytest.mark.slow
async def test_corrupt_saved_state_is_ignored(world):
    proxy = world.proxy(*world.pebble.flags)
    proxy.state_dir.mkdir()
    (proxy.state_dir / "certificates.json").write_text('{"version": 1, "content": [3]}')
    await proxy.start()
    await proxy.program.wait_line("ignoring .*certificates.json")
    async with site(world.client, "shop", ["shop.example"]):
        await proxy.until_served("shop.example")


@pytest.mark.slow
async def test_a_deleted_or_corrupt_certificate_is_restored_instead_of_ordered(world):
    proxy = await world.proxy(*world.pebble.flags).start()
    async with site(world.client, "shop", ["shop.example"]):
        serial = await proxy.until_served("shop.example")
        [kv] = (await world.client.get(f"{ROOT}issued/", prefix=True)).kvs

        async def is_restored():
            assert await proxy.serial("shop.example") == serial
            return await world.client.value(kv.key) == kv.value

        await world.client.delete(ROOT, prefix=True)
        await until(is_restored, proxy.program.tail)
        await world.client.put(kv.key, "{")
        await until(is_restored, proxy.program.tail)
    assert world.pebble.count("Added order") == 1


@pytest.mark.slow
async def test_a_plain_host_is_routed_without_an_order_or_a_missing_certificate(world):
    proxy = await world.proxy(*world.pebble.flags).start()
    async with (
        site(world.client, "nas", ["nas.home.arpa"], plain_http=True),
        site(world.client, "shop", ["shop.example"]),
        site(world.client, "files", ["shop.example/files"], plain_http=True),
    ):
        await proxy.until_served("shop.example")
        assert (await proxy.get("nas.home.arpa", is_plain=True)).endswith("nas /")
        for path in ("/", "/files"):
            assert (await proxy.get("shop.example", path, is_plain=True)).startswith("HTTP/1.1 308")
        assert (await proxy.status())["certificates"].keys() == {"shop.example"}
    assert world.pebble.count("Added order") == 1


@pytest.mark.slow
async def test_the_challenge_of_a_new_host_is_answered_over_https(world):
    proxy, responses = await world.proxy().start(), []
    # A CA also skips verification after a redirect.
    proxy.trust.check_hostname, proxy.trust.verify_mode = False, ssl.CERT_NONE

    async def fetch_challenge(request):
        if request.path.startswith("/chalZ/"):
            [(order, _)] = (await world.records()).orders["shop.example"].values()
            path = "/.well-known/acme-challenge/" + order.challenge.partition(".")[0]
            for is_plain in (True, False):
                response = await proxy.get("shop.example", path, is_plain=is_plain)
                responses.append(response.endswith(order.challenge))

    async with Relay(world.pebble).running() as relay, site(world.client, "shop", ["shop.example"]):
        relay.before = fetch_challenge
        await (await world.proxy(*relay.flags).start()).until_served("shop.example")
    assert len(responses) >= 2 and all(responses)


@pytest.mark.slow
async def test_a_handshake_waits_until_the_certificates_have_been_read(world):
    first, [member] = await world.proxy(*world.pebble.flags).start(), world.cluster.members
    async with site(world.client, "shop", ["shop.example"]):
        serial = await first.until_served("shop.example")
    member.kill()
    second = await world.proxy().start()
    handshake = asyncio.create_task(second.serial("shop.example"))
    await asyncio.wait([handshake], timeout=0.5)
    member.serve()
    assert await handshake == serial


@pytest.mark.deep
async def test_a_proxy_without_a_ca_follows_the_remaining_proxy_after_a_trial_with_another_ca(world):
    await world.proxy(*world.pebble.flags).start()
    follower = await world.proxy().start()
    async with Relay(world.pebble).running() as staging, site(world.client, "shop", ["shop.example"]):
        serial = await follower.until_served("shop.example")

        async def serves_first(expected):
            return (await follower.serial("shop.example") == serial) == expected

        trial = await world.proxy(*staging.flags).start()
        await until(lambda: serves_first(False), trial.program.tail)
        assert await world.proxies[0].serial("shop.example") == serial
        await trial.program.stop()
        await until(lambda: serves_first(True), trial.program.tail)


@pytest.mark.slow
async def test_a_supplied_wildcard_is_shared_reloaded_and_never_ordered(world):
    authority = Authority(world.folder / "own")
    pair = authority.issue("apps", hosts=["*.apps.example", "exact.example"])
    # HAProxy users keep the key and the certificate in one file.
    pair.cert.write_bytes(pair.key.read_bytes() + pair.cert.read_bytes())
    first = await world.proxy(f"--tls-cert={pair.cert}", f"--tls-key={pair.key}").start()
    second = await world.proxy(*world.pebble.flags).start()
    for proxy in (first, second):
        proxy.trust.load_verify_locations(authority.cert)
        assert await proxy.until_served("a.apps.example") == pair.serial
    assert "PRIVATE KEY" not in (await world.records()).supplied["exact.example"].record.chain

    async with site(
        world.client, "apps", ["*.apps.example", "b.apps.example", "exact.example", "shop.example"]
    ):
        await first.until_served("shop.example")
        assert (await second.get("b.apps.example")).endswith("apps /")
        renewed = authority.issue("new", hosts=["*.apps.example"])
        shutil.copy(renewed.key, pair.key)
        await first.program.wait_line("does not match .* continuing with the old certificate")
        shutil.copy(renewed.cert, pair.cert)

        async def is_renewed():
            return await second.serial("a.apps.example") == renewed.serial

        await until(is_renewed, "the renewed wildcard")
    assert world.pebble.issued_count == 1


@pytest.mark.slow
async def test_sessions_are_resumed_with_a_certificate_that_is_selected_by_name(world):
    authority = Authority(world.folder / "own")
    pair = authority.issue("shop", hosts=["shop.example"])
    proxy = await world.proxy(f"--tls-cert={pair.cert}", f"--tls-key={pair.key}").start()
    proxy.trust.load_verify_locations(authority.cert)
    await proxy.until_served("shop.example")

    def visit(session):
        tcp_socket = socket.create_connection(("127.0.0.1", proxy.ports[1]), timeout=10)
        with proxy.trust.wrap_socket(tcp_socket, server_hostname="shop.example", session=session) as tls:
            tls.sendall(b"GET / HTTP/1.1\r\nHost: shop.example\r\n\r\n")
            assert tls.recv(100).startswith(b"HTTP/1.1 ")  # TLS 1.3 sends its tickets after the handshake
            return tls.session, tls.session_reused

    for version in (ssl.TLSVersion.TLSv1_3, ssl.TLSVersion.TLSv1_2):
        proxy.trust.maximum_version = version
        session, _ = await asyncio.to_thread(visit, None)
        _, is_resumed = await asyncio.to_thread(visit, session)
        assert is_resumed, version


@pytest.mark.slow
async def test_an_expired_supplied_certificate_is_replaced_by_an_issued_one(world):
    pair = Authority(world.folder / "own").issue("old", hosts=["shop.example"], expired=True)
    proxy = await world.proxy(*world.pebble.flags, f"--tls-cert={pair.cert}", f"--tls-key={pair.key}").start()
    await proxy.program.wait_line("has expired")
    async with site(world.client, "shop", ["shop.example"]):
        assert await proxy.until_served("shop.example") != pair.serial


@pytest.mark.slow
async def test_a_proxy_with_another_secret_exits_and_changes_nothing(world):
    proxy = await world.proxy(*world.pebble.flags).start()
    async with site(world.client, "shop", ["shop.example"]):
        await proxy.until_served("shop.example")
        await proxy.program.stop()
        before = await world.records()
        create_secret(str(world.folder / "other"))
        mismatched_proxy = await proxy.launch(f"--secret-file={world.folder / 'other'}")
        assert await mismatched_proxy.wait_exit() == 1
        assert "encrypted with another secret: give this proxy the --secret-file" in mismatched_proxy.tail()
        after = await world.records()
    assert (after.issued, after.accounts) == (before.issued, before.accounts)


@pytest.mark.slow
async def test_the_preset_proxy_suffices_and_the_preset_router_is_explained(world):
    for words in (
        ("user", "add", "root:secret"),
        ("user", "grant-role", "root", "root"),
        ("user", "add", "edge:secret", "--preset=router"),
        ("put", "/kvstore/routes/shop/shop.example/", "{}"),
        ("auth", "enable"),
    ):
        assert await (await world.env.kvctl("setup", *words)).wait_exit() == 0
    proxy = await world.proxy(*world.pebble.flags, "--user=edge:secret").start()
    await proxy.program.wait_line("give this user the preset `proxy`")
    grant = await world.env.kvctl(
        "grant", "--user=root:secret", "user", "add", "edge:secret", "--preset=proxy"
    )
    assert await grant.wait_exit() == 0
    await proxy.until_served("shop.example")


@pytest.mark.slow
async def test_requests_behind_a_trusted_load_balancer_are_not_redirected(world):
    proxy = await world.proxy(*world.pebble.flags, "--trust=127.0.0.1").start()
    async with site(world.client, "shop", ["shop.example"]):
        await proxy.until_served("shop.example")
        response = await proxy.get("shop.example", is_plain=True, headers="X-Forwarded-Proto: https\r\n")
    assert response.endswith("shop /")
