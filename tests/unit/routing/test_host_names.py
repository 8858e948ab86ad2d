"""Resolving the host names of instances. A slow name server, or one that reorders its answers, does not disturb
routing."""

import asyncio
import threading

import pytest

from kvstore.catalog.instance import Instance
from kvstore.services.routing import host_names
from kvstore.services.routing.host_names import numeric, with_ip_addresses
from tools.launcher.waiting import until


class Proxy:
    """Records the addresses of each update."""

    def __init__(self):
        self.updates = []
        self._changed = asyncio.Event()

    def update(self, instances):
        self.updates.append([instance.address for instance in instances])
        self._changed.set()

    async def wait_for(self, *addresses):
        async with asyncio.timeout(10):
            while self.updates[-1:] != [list(addresses)]:
                self._changed.clear()
                await self._changed.wait()


class NameServer:
    """A fake resolver. `names` maps hosts to IP addresses, and other hosts do not exist. A lookup of the host
    "silent" blocks until `released` is set."""

    def __init__(self, **names):
        self.names = names
        self.lookups = []
        self.released = threading.Event()

    def __call__(self, host):
        self.lookups.append(host)
        if host == "silent":
            self.released.wait(10)
        if host not in self.names:
            raise OSError(-2, "Name or service not known")
        return self.names[host]


def instances_at(*addresses):
    return [Instance(service="web", id=address.strip("["), address=address) for address in addresses]


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("10.0.0.1:80", "10.0.0.1:80"),
        ("[2001:DB8:0::1]:80", "[2001:db8::1]:80"),
        ("[::ffff:10.0.0.1]:80", "10.0.0.1:80"),  # RFC 4291, 2.5.5.2
        ("[::ffff:a00:1]:80", "10.0.0.1:80"),
        ("web.example:80", ""),
    ],
)
def test_addresses_are_normalized(address, expected):
    assert numeric(address) == expected


async def test_unresolvable_name_does_not_delay_others(caplog):
    proxy, name_server = Proxy(), NameServer(known=["10.0.0.9"], silent=["10.0.0.8"])
    update = with_ip_addresses(proxy.update, name_server)
    update([])
    update(instances_at("10.0.0.1:80", "known:80", "silent:80", "unknown:80"))
    assert proxy.updates == [[], ["10.0.0.1:80"]]
    await proxy.wait_for("10.0.0.1:80", "10.0.0.9:80")
    name_server.released.set()
    await proxy.wait_for("10.0.0.1:80", "10.0.0.9:80", "10.0.0.8:80")
    (line,) = [record.getMessage() for record in caplog.records if "unknown" in record.getMessage()]
    assert (
        line == "unknown cannot be resolved: Name or service not known; not routing to it until it resolves"
    )


async def test_proxy_is_not_updated_before_names_are_resolved(monkeypatch):
    monkeypatch.setattr(host_names, "LOOKUP_TIMEOUT_S", 0.05)
    proxy, name_server = Proxy(), NameServer(known=["10.0.0.9"])
    update = with_ip_addresses(proxy.update, name_server)
    # This happens after a restart of the router, when its proxy already has both addresses.
    update(instances_at("10.0.0.1:80", "known:80"))
    assert proxy.updates == []
    await proxy.wait_for("10.0.0.1:80", "10.0.0.9:80")
    update(instances_at("silent:80"))  # the replacement's name is not resolved yet
    assert len(proxy.updates) == 1
    await proxy.wait_for()
    name_server.released.set()


async def test_first_reachable_address_is_used(monkeypatch):
    monkeypatch.setattr(host_names, "LOOKUP_INTERVAL_S", 0.0)
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.3", 0)
    port = server.sockets[0].getsockname()[1]
    name_server = NameServer(several=["127.0.0.2", "127.0.0.3"], nobody=["127.0.0.2", "127.0.0.4"])
    proxy = Proxy()
    update = with_ip_addresses(proxy.update, name_server)
    update(instances_at(f"several:{port}", f"nobody:{port}"))
    await proxy.wait_for(f"127.0.0.3:{port}", f"127.0.0.2:{port}")
    for ips in name_server.names.values():
        ips.reverse()
    count = len(name_server.lookups)
    await until(lambda: len(name_server.lookups) >= count + 6)
    assert len(proxy.updates) == 1
    name_server.names["nobody"] = ["127.0.0.4"]
    await proxy.wait_for(f"127.0.0.3:{port}", f"127.0.0.4:{port}")
    update([])
    server.close()


def test_localhost_is_found_with_ipv4_first():
    assert host_names.ip_addresses("localhost")[0] == "127.0.0.1"


async def test_a_name_without_addresses_blocks_nothing():
    proxy = Proxy()
    update = with_ip_addresses(proxy.update, NameServer(empty=[]))
    update(instances_at("10.0.0.1:80", "empty:80"))
    await proxy.wait_for("10.0.0.1:80")
