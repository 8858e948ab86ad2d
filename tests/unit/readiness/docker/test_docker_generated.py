"""Tests generated event sequences of two Docker engines. The invariant is that, from every host, the address of a
ready instance leads to the container of that instance, and that this container is serving.
"""

import random
from dataclasses import dataclass

import pytest

from kvstore.catalog.instance import State
from kvstore.services.readiness.docker.address import Site
from kvstore.services.readiness.docker.containers import Containers
from tests.support.depth import scaled
from tests.support.fixtures.docker import containers_with, document, event, labelled, published, states

HOSTS = {"alpha": "10.0.0.1", "beta": "10.0.0.2"}
NETWORKS = [
    {"Name": "front", "Driver": "bridge", "IPAM": {"Config": [{"Subnet": "172.18.0.0/16"}]}},
    {"Name": "mesh", "Driver": "overlay"},
]
REACHABLE = ("published", "published twice", "host", "overlay")
NETWORK_SETUPS = (*REACHABLE, "bridge", "named bridge", "loopback", "gateway", "none")
KINDS = (*["server"] * 4, "one-off", "build", "announcer", "opted out")
STOP_SIGNALS = {"": "15", "SIGQUIT": "3", "winch": "28", "SIGRTMIN+3": "37", "RTMAX-1": "63", "10": "10"}


@dataclass
class ModelledContainer:
    """A container as the engine knows it. Like Docker, the model reuses the lowest free slot for addresses."""

    id: str
    name: str
    kind: str
    network_setup: str
    stop_signal: str
    slot: int = 0  # 0 if the container is not running
    start_count: int = 0
    is_paused: bool = False
    is_stopping: bool = False

    def address(self, host):
        """Returns the address that leads to the container from every host; None if there is none."""
        if self.network_setup == "overlay":
            return f"10.9.{HOSTS[host][-1]}.{self.slot}:80"
        return f"{HOSTS[host]}:{8000 + self.slot}" if self.network_setup in REACHABLE else None

    def describe(self, host):
        port = str(8000 + self.slot)
        fields = {
            "published": {"ports": published("0.0.0.0", "::", port=port)},
            "published twice": {"ports": published("127.0.0.1", HOSTS[host], port=port)},
            "loopback": {"ports": published("127.0.0.1", port=port)},
            "gateway": {"ports": published("172.18.0.1", port=port)},
            "host": {"mode": "host", "networks": {}, **labelled(port=port)},
            "overlay": {"networks": {"mesh": {"IPAddress": f"10.9.{HOSTS[host][-1]}.{self.slot}"}}},
            "named bridge": labelled(network="front"),
            "none": {"mode": "none", "networks": {}},
        }.get(self.network_setup, {})
        fields = {"networks": {"front": {"IPAddress": f"172.18.0.{self.slot + 1}"}}} | fields
        state = {
            "Running": bool(self.slot),
            "Paused": self.is_paused,
            "StartedAt": f"{2000 + self.start_count}-01-01T00:00:00Z",
        }
        description = document(self.name, id=self.id, state=state, stop_signal=self.stop_signal, **fields)
        if self.kind == "one-off":
            description["Config"]["Labels"]["com.docker.compose.oneoff"] = "True"
        elif self.kind == "build":
            description["Config"]["Image"], description["HostConfig"]["LogConfig"] = (
                "sha256:0",
                {"Type": "none"},
            )
        elif self.kind == "announcer":
            description["Config"]["Cmd"] = ["sh", "-c", "kvctl --debug announce docker"]
        elif self.kind == "opted out":
            description["Config"]["Labels"]["kvstore.service"] = ""
        return description


class ModelledEngine:
    def __init__(self, host, rng):
        self.host, self.rng = host, rng
        self.containers = Containers(Site(name=host, store_addresses=(HOSTS["alpha"],)))
        self.containers.site.set_networks(NETWORKS)
        self.existing = {}
        self.inspections = []  # pending responses: (container ID, description, version)

    def change(self):
        rng = self.rng
        name = f"web-{rng.randrange(4)}"
        if name not in self.existing:
            traits = (rng.choice(choices) for choices in (KINDS, NETWORK_SETUPS, list(STOP_SIGNALS)))
            self.existing[name] = ModelledContainer(f"{rng.getrandbits(256):064x}", name, *traits)
        container = self.existing[name]
        action = rng.choice(
            ["kill", "reload", "die", "pause"] if container.slot else ["start", "start", "destroy"]
        )
        signal_number = ""
        if action == "start":
            container.slot = min(set(range(1, 6)) - {other.slot for other in self.existing.values()})
            container.start_count += 1
        elif action == "die":
            container.slot, container.is_paused, container.is_stopping = 0, False, False
        elif action == "pause":
            action, container.is_paused = (
                "unpause" if container.is_paused else "pause",
                not container.is_paused,
            )
        elif action == "kill":
            signal_number, container.is_stopping = STOP_SIGNALS[container.stop_signal], True
        elif action == "reload":
            action, signal_number = "kill", "1"
        else:
            del self.existing[name]
        engine_event = event(action, signal=signal_number)
        engine_event["Actor"]["ID"] = container.id
        if self.containers.apply_event(engine_event):
            self.inspect(container.id)

    def inspect(self, container_id):
        description = next(
            (
                container.describe(self.host)
                for container in self.existing.values()
                if container.id == container_id
            ),
            None,
        )
        self.inspections.append((container_id, description, self.containers.version(container_id)))

    def deliver(self):
        response = self.inspections.pop(self.rng.randrange(len(self.inspections)))
        if not self.containers.apply_description(*response):
            self.inspect(response[0])

    def ready(self):
        instances = (entry.instance for entry in self.containers.desired()[0].values())
        return {
            (
                instance.id,
                instance.name,
                HOSTS[self.host] + instance.address if instance.address[0] == ":" else instance.address,
            )
            for instance in instances
            if instance.is_ready
        }

    def serving(self):
        return {
            (f"{self.host}:{container.name}", container.name, container.address(self.host))
            for container in self.existing.values()
            if container.kind == "server"
            and container.slot
            and not (container.is_paused or container.is_stopping)
            and container.address(self.host)
        }


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(scaled(20)))
def test_ready_instances_are_the_serving_containers(seed):
    rng = random.Random(seed)
    engines = [ModelledEngine(host, rng) for host in HOSTS]
    for _ in range(400):
        engine = rng.choice(engines)
        if engine.inspections and rng.random() < 0.6:
            engine.deliver()
        else:
            engine.change()
        assert engine.ready() <= engine.serving()
        assert engine.inspections or engine.ready() == engine.serving()


def test_restart_during_an_engine_outage_clears_the_stopping_state():
    containers = containers_with(document())
    containers.apply_event(event("kill", signal="15"))
    containers.apply_list({"a" * 64: False}, containers.last_version)
    restarted = document(state={"StartedAt": "2026-01-31T12:00:00Z"})
    containers.apply_description("a" * 64, restarted, containers.version("a" * 64))
    assert list(states(containers).values()) == [State.READY]


@pytest.mark.parametrize(
    ("site", "is_ready"),
    [
        ({"store_addresses": ("127.0.0.1", "::1")}, True),
        ({"store_addresses": ("172.18.0.9",)}, True),
        ({"store_addresses": ("127.0.0.1", "10.0.0.1")}, False),
        ({"store_addresses": ("10.0.0.1",), "allows_local_addresses": True}, True),
    ],
)
def test_bridge_address_is_used_if_the_store_is_local(site, is_ready):
    containers = containers_with(document())
    containers.site = Site(**site)
    containers.site.set_networks(NETWORKS)
    (entry,) = containers.desired()[0].values()
    assert entry.instance.is_ready == is_ready


@pytest.mark.parametrize(
    ("health", "check", "ports", "state"),
    [
        ("starting", "/up", published("0.0.0.0"), State.READY),
        ("starting", "tcp", {}, State.READY),
        ("starting", "tcp", published("0.0.0.0"), State.STARTING),
        ("starting", "none", {}, State.STARTING),
        ("unhealthy", "/up", {}, State.FAILED),
    ],
)
def test_check_decides_until_the_healthcheck_has_a_result(health, check, ports, state):
    observed = {"Health": {"Status": health, "FailingStreak": 3 * (health == "unhealthy")}}
    description = document(state=observed, ports=ports, **labelled(check=check))
    assert list(states(containers_with(description)).values()) == [state]


def test_long_names_give_distinct_valid_ids():
    ids = {Site(name="_host 1").instance_id("x" * 200 + end) for end in "ab"}
    assert [(len(instance_id), instance_id[:7]) for instance_id in ids] == [(128, "host1:x")] * 2
