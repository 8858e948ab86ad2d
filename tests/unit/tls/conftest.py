"""Certificates that all TLS tests share, because generating keys would otherwise take most of their time."""

import asyncio
from dataclasses import replace

import pytest
import uvloop

from kvstore.transport.tls.settings import TlsSettings
from tools.launcher.certificates import Authority, KeyPair


def pytest_asyncio_loop_factories(config, item):
    """Runs each test on both event loops: members use uvloop, whose transports differ slightly from asyncio's."""
    return {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}


@pytest.fixture(scope="session")
def authority(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("ca"))


@pytest.fixture(scope="session")
def stranger(tmp_path_factory):
    """A CA that the servers do not trust."""
    return Authority(tmp_path_factory.mktemp("stranger"), "stranger")


@pytest.fixture(scope="session")
def server(authority):
    return authority.issue("server", cn="server")


@pytest.fixture(scope="session")
def alice(authority):
    return authority.issue("alice", cn="alice", hosts=("alice.example.com",))


@pytest.fixture
def one_way(server):
    """Settings of a server whose clients need no certificate."""
    return TlsSettings("client", cert_file=str(server.cert), key_file=str(server.key))


@pytest.fixture
def mutual(one_way, authority):
    """Settings of a server that requires client certificates."""
    return replace(one_way, trusted_ca_file=str(authority.cert), client_cert_auth=True)


@pytest.fixture
def writable_pair(tmp_path, server):
    """A copy of the server's certificate that a test may change."""
    cert, key = tmp_path / "own.pem", tmp_path / "own.key"
    cert.write_bytes(server.cert.read_bytes())
    key.write_bytes(server.key.read_bytes())
    return KeyPair(cert, key, server.serial)
