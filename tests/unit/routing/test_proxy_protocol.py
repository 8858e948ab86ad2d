"""Finding and parsing the PROXY protocol's header at the start of a connection."""

import random
from ipaddress import ip_address

import pytest

from kvstore.services.proxy.proxy_protocol import take_header


def v2(command, family, payload=b""):
    return b"\r\n\r\n\0\r\nQUIT\n" + bytes([command, family]) + len(payload).to_bytes(2) + payload


def addresses(source):
    return ip_address(source).packed * 2 + bytes(4)


VALID = {
    b"PROXY TCP4 192.0.2.7 10.0.0.1 65535 443\r\n": "192.0.2.7",
    b"PROXY TCP6 2001:db8::7 ::1 1 443\r\n": "2001:db8::7",
    b"PROXY TCP6 ::ffff:192.0.2.7 ::1 1 443\r\n": "192.0.2.7",
    b"PROXY TCP6 fe80::1%\rX:y ::1 1 443\r\n": "fe80::1",
    b"PROXY UNKNOWN\r\n": "",
    b"PROXY UNKNOWN ".ljust(105, b"f") + b"\r\n": "",
    v2(0x21, 0x11, addresses("192.0.2.7")): "192.0.2.7",
    v2(0x21, 0x11, addresses("192.0.2.7") + b"\xea\0\x05\x01vpce"): "192.0.2.7",
    v2(0x21, 0x21, addresses("2001:db8::7")): "2001:db8::7",
    v2(0x21, 0x31, bytes(216)): "",
    v2(0x21, 0): "",
    v2(0x20, 0): "",
    v2(0x20, 0x11, addresses("10.0.0.3")): "",
    v2(0x20, 0xFF, b"anything"): "",
    v2(0x20, 0x11, addresses("192.0.2.7")): "",
}


@pytest.mark.parametrize(("header", "ip"), VALID.items())
def test_exactly_the_header_is_taken_however_it_is_split(header, ip):
    assert {take_header(bytearray(header[:size])) for size in range(len(header))} == {None}
    for rest in (b"", b"GET / HTTP/1.1\r\n\r\n"):
        buffer = bytearray(header + rest)
        assert (take_header(buffer), buffer) == (ip, rest)


@pytest.mark.parametrize(
    "data",
    [
        b"G",
        b"\x16\x03\x01",
        b"PROXY \n",
        b"PROXY TCP4 192.0.2.7 10.0.0.1 1 443\n",
        b"PROXY TCP4 192.0.2.07 10.0.0.1 1 443\r\n",
        b"PROXY TCP4 ::1 ::1 1 443\r\n",
        b"PROXY UNKNOWN ".ljust(106, b"f") + b"\r\n",
        v2(0x11, 0x11, addresses("192.0.2.7")),
        v2(0x22, 0x11, addresses("192.0.2.7")),
        v2(0x21, 0x21, addresses("192.0.2.7")),
    ],
)
def test_anything_else_is_rejected(data):
    with pytest.raises(ValueError, match="PROXY protocol header"):
        take_header(bytearray(data))


def test_a_corrupt_header_gives_an_address_or_a_value_error():
    rng = random.Random(1)
    for _ in range(5000):
        data = bytearray(rng.choice(list(VALID)))
        for _ in range(rng.randint(1, 3)):
            start = rng.randrange(len(data))
            data[start : start + rng.randint(0, 2)] = rng.choice([b"\n", b" ", b"\0", rng.randbytes(2)])
        try:
            ip = take_header(data)
        except ValueError:
            continue
        assert not ip or (str(ip_address(ip)) == ip and "%" not in ip)
