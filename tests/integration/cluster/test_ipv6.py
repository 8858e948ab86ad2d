"""The address families that a member accepts if it listens on all addresses."""

import contextlib
import socket
import subprocess

import pytest

from tools.launcher.calls import Calls
from tools.launcher.cluster import new_member
from tools.launcher.ports import free_ports, port_of
from tools.launcher.programs import KVCTL, clean_environment
from tools.launcher.waiting import wait_for


@pytest.fixture(autouse=True)
def require_ipv6():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("the loopback interface has no IPv6 address")


def accepts(host, port):
    with contextlib.suppress(ConnectionRefusedError), socket.create_connection((host, port), 5):
        return True
    return False


@contextlib.contextmanager
def serving(directory, listen, advertise):
    """Yields a ready member, and its ports for clients, peers and metrics."""
    with contextlib.closing(new_member("one", directory)) as member:
        ports = client, peer, metrics = port_of(member.client_url), port_of(member.peer_url), *free_ports(1)
        member.set_flag("listen-client-urls", ",".join(f"http://{host}:{client}" for host in listen))
        member.set_flag("listen-peer-urls", f"http://{listen[0]}:{peer}")
        member.set_flag("advertise-client-urls", f"http://{advertise}:{client}")
        member.serve(f"--listen-metrics-urls=http://{listen[0]}:{metrics}")
        yield member, ports
        member.stop()
        assert not member.has_logged("port serves only IPv4")
        assert member.has_logged("closed kvstore member")


@pytest.mark.parametrize(("listen", "advertise"), [("0.0.0.0", "[::1]"), ("[::]", "127.0.0.1")])
def test_every_port_accepts_both_families(tmp_path, listen, advertise):
    with serving(tmp_path, [listen], advertise) as (_, ports):
        wait_for(lambda: all(accepts(host, port) for host in ("127.0.0.1", "::1") for port in ports))
        with contextlib.closing(Calls(f"[::1]:{ports[0]}")) as calls:
            assert calls.status().leader


@pytest.mark.parametrize("advertise", ["127.0.0.1", "localhost"])
def test_member_that_advertises_ipv4_opens_no_ipv6_port(tmp_path, advertise):
    with serving(tmp_path, ["0.0.0.0"], advertise) as (_, ports):
        assert all(accepts("127.0.0.1", port) for port in ports)
        assert not any(accepts("::1", port) for port in ports)


def test_explicit_ipv6_listener_can_share_the_port(tmp_path):
    with serving(tmp_path, ["0.0.0.0", "[::1]"], "[::1]") as (_, ports):
        assert accepts("127.0.0.1", ports[0])
        assert accepts("::1", ports[0])


def test_ipv4_client_keeps_its_address_in_the_audit_log(tmp_path):
    with serving(tmp_path, ["0.0.0.0"], "[::1]") as (member, ports):
        wait_for(lambda: accepts("::1", ports[0]))
        member.calls.put(b"greeting", b"hello")
        command = [*KVCTL, f"--endpoints={member.endpoint}", "history", "greeting", "-wjson"]
        history = subprocess.check_output(command, env=clean_environment(), text=True)
        assert '"127.0.0.1' in history
        assert "::ffff:" not in history
