"""The DNS zone of all services."""

import random

import dns.message
import dns.rcode
import pytest

from kvstore.catalog.instance import Instance
from kvstore.services.routing.directory import Directory
from kvstore.services.routing.dns_directory import DirectoryZone
from kvstore.services.routing.host_names import identifier

NAMES = [
    "web",
    "Web",
    "WEB",
    "ns",
    "a.b",
    "b",
    "a..b",
    "end.",
    "x" * 128,
    "admin:ui",
    f"{identifier('web')}._id",
]


def new_zone(origin="kv.internal"):
    return DirectoryZone(origin, ttl_s=0, random=random.Random(1))


def addresses(zone, name):
    """Returns the name's IPv4 addresses, or the response code if it is not NOERROR."""
    query = dns.message.make_query(f"{name}.kv.internal", "A")
    reply = dns.message.from_wire(zone.answer(query.to_wire(), "192.0.2.53", False))
    if reply.rcode():
        return dns.rcode.to_text(reply.rcode())
    return [record.to_text() for records in reply.answer for record in records]


@pytest.mark.slow
def test_names_follow_any_sequence_of_changes():
    zone, directory, rng = new_zone(), Directory(), random.Random(1)
    assert addresses(zone, "web") == "SERVFAIL"
    for step in range(100):
        service = rng.choice(NAMES)
        directory.services[service] = [Instance(service, "a", f"10.0.0.{step + 1}:80")]
        if rng.random() < 0.5:
            del directory.services[service]
        zone.update(directory, {service})
        ips = {
            name: [instances[0].address.removesuffix(":80")] for name, instances in directory.services.items()
        }
        for name in NAMES:
            assert addresses(zone, f"{identifier(name)}._id") == ips.get(name, "NXDOMAIN")
        assert addresses(zone, "wEb") == (ips.get("web") or ips.get("Web") or ips.get("WEB") or "NXDOMAIN")
        assert addresses(zone, "ns") == ips.get("ns", "NXDOMAIN")
        assert addresses(zone, "b") == ips.get("b", [] if "a.b" in ips else "NXDOMAIN")


def test_a_service_cannot_take_the_srv_target_of_another():
    zone, impostor = new_zone(), "10-0-0-1.web"
    services = {
        "web": [Instance("web", "a", "10.0.0.1:80")],
        impostor: [Instance(impostor, "a", "10.6.6.6:80")],
    }
    zone.update(Directory(services), set(services))
    assert addresses(zone, impostor) == ["10.0.0.1"]


def test_a_zone_name_without_room_for_services_is_rejected():
    origin = ".".join(["z" * 52] * 3) + ".z"
    assert len(origin) == 160
    new_zone(origin)
    with pytest.raises(ValueError, match="too long for a zone name"):
        new_zone(origin + ".zzzzzz")


def test_no_name_of_a_service_gives_another_host_a_loopback_address():
    zone, directory = new_zone(), Directory()
    directory.services["web"] = [Instance("web", "a", "127.0.0.1:80"), Instance("web", "b", "10.0.0.1:80")]
    zone.update(directory, {"web"})
    assert addresses(zone, "web") == addresses(zone, f"{identifier('web')}._id") == ["10.0.0.1"]
