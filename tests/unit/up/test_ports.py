"""The proxy's ports across restarts, with a stand-in for systemd's file descriptor store."""

import socket

import pytest

from kvstore.up import ports
from tools.launcher.ports import free_ports


@pytest.fixture
def run(monkeypatch):
    """Yields a function that opens ports as one run of `kvctl up` does, and returns the stored sockets afterward."""
    store = {}

    def receive(message, wait, descriptor):
        request, name = message.split()
        if request == b"FDSTORE=1":
            store[name] = socket.socket(fileno=socket.dup(descriptor))
        else:
            store.pop(name).close()

    def run(*addresses):
        for sock in ports.open_ports({"listen": addresses}, False)["listen"]:
            sock.close()
        return {sock.getsockname(): sock for sock in store.values()}

    monkeypatch.setattr(ports.sd_notify, "send", receive)
    monkeypatch.setattr(ports, "_stored", lambda: [sock.dup() for sock in store.values()])
    yield run
    for sock in store.values():
        sock.close()


def test_a_connection_between_two_runs_waits_and_removed_addresses_are_closed(run):
    kept, removed = (("127.0.0.1", port) for port in free_ports(2))
    run(kept, removed)
    with socket.create_connection(kept) as client:
        stored = run(kept)
        assert stored.keys() == {kept}
        with stored[kept].accept()[0] as accepted:
            assert accepted.getpeername() == client.getsockname()


def test_a_stored_socket_does_not_block_another_address_with_its_port(run):
    [port] = free_ports(1)
    run(("0.0.0.0", port))
    assert run(("127.0.0.1", port)).keys() == {("127.0.0.1", port)}
