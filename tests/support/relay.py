"""Runs `kvstore grpc-proxy` and `kvstore gateway`. The constructors start the process and wait until it is ready."""

import contextlib

from tests.support.http import fetch, metric
from tools.launcher.ports import free_ports
from tools.launcher.process import Process
from tools.launcher.programs import KVSTORE

ROUTES = ("member", "proxy")
"""The ways in which the clients of a failover scenario reach the cluster."""


class Relay(Process):
    def __init__(self, folder, endpoints, *flags):
        (port,) = free_ports(1)
        endpoint = f"127.0.0.1:{port}"
        addresses = [f"--listen-addr={endpoint}", f"--advertise-client-url={endpoint}"]
        command = [*KVSTORE, "grpc-proxy", "start", f"--endpoints={','.join(endpoints)}", *addresses, *flags]
        super().__init__("relay", endpoint, command, folder / f"relay-{port}.log")
        self.start()
        self.wait_output("ready to serve")

    def page(self, path):
        return fetch(f"http://{self.endpoint}{path}")[1]

    def metric(self, name):
        return metric(self.endpoint, f"kvstore_relay_{name}")

    def close(self):
        assert self.stop() == 0
        assert "Traceback" not in self.log_tail()


@contextlib.contextmanager
def endpoints_through(route, endpoints, folder, *flags):
    """Yields the endpoints for one of ROUTES. `flags` apply to the proxy."""
    if route == "member":
        yield endpoints
    else:
        with contextlib.closing(Relay(folder, endpoints, *flags)) as relay:
            yield [relay.endpoint]


class Gateway(Process):
    def __init__(self, folder, *endpoints):
        (port,) = free_ports(1)
        endpoint = f"127.0.0.1:{port}"
        words = [f"--endpoints={','.join(endpoints)}", f"--listen-addr={endpoint}"]
        command = [*KVSTORE, "gateway", "start", *words]
        super().__init__("gateway", endpoint, command, folder / f"gateway-{port}.log")
        self.start()
        self.wait_output("ready to forward")
