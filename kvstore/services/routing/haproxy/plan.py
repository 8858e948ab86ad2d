"""Compares an HAProxy backend's servers with the desired ones, and returns the runtime API commands to run. Pure.

Servers. Each address needs one server in HAProxy. It is either a slot, which the configuration has preallocated with
`server-template kv 1-20 …` ("kv1", "kv2", …), or a server that is added at run time and named after its address
("kv:10.0.0.5:8080"). Slots are used first. All other servers belong to the configuration and are never changed. The
names carry everything that is needed after a restart of HAProxy or kvctl, so no state is stored. The configuration has
one server named PLACEHOLDER, which makes requests wait after a reload. That server is disabled once the desired servers
exist.

Slots. A slot gets a new address only while it is in maintenance and HAProxy reports no connection in use. Otherwise
such a connection returns to the slot's pool, and requests of keep-alive clients still reach the old instance. If no
slot is free, a server is added instead. After a slot is assigned an address, the slot is enabled only when HAProxy
reports that address. Until then, no other server is removed.

Removal. A draining instance keeps its server, in HAProxy's drain state. The server of a withdrawn instance is disabled.
A server that was added at run time is also deleted. HAProxy rejects the deletion while connections use the server, so
the deletion is retried. When the drain time is over (`expired`), the server's sessions are shut down.

Checks. `add server` leaves health and agent checks off, even if its options ask for them, so the checks are enabled as
soon as the server is in use. The agent check of a withdrawn instance is disabled first, because an agent could take the
server out of maintenance.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from kvstore.catalog.instance import Instance, split_address

NAME_PREFIX = "kv:"
PLACEHOLDER = "kv:none"
DEFAULT_SLOTS = "kv"
MAX_WEIGHT = 256

# Bits of srv_admin_state.
DRAINING = 0x08 | 0x10  # forced, inherited
# Maintenance that is forced, inherited or caused by DNS. 0x04 is left out: `disabled` in the configuration sets both
# 0x04 and 0x01, and `enable` clears only 0x01.
IN_MAINTENANCE = 0x01 | 0x02 | 0x20
# Bits of srv_check_state and srv_agent_state.
CHECK_CONFIGURED, CHECK_ENABLED = 0x02, 0x04

# HAProxy's responses.
IN_USE = "Server still has connections attached to it, cannot remove it."
SUCCESS = frozenset(("", "New server registered.", "Server deleted."))
ALREADY_DONE = (  # (start of the command, answer): another kvctl has already changed this HAProxy
    ("add server ", "Already exists a server with the same name in backend."),
    ("disable ", "No such server."),
    ("shutdown sessions ", "No such server."),
    ("del server ", "No such server."),
)
_SET_ADDRESS = re.compile(r"set server \S+/(\S+) addr ")
# HAProxy 3 reports only what has changed; older versions always report both the address and the port.
_CHANGE = r"((IP|port) changed from '\S*' to '\S*'|no need to change the (addr|port))"
_ADDRESS_SET = re.compile(rf"nothing changed|{_CHANGE}(, {_CHANGE})* by .*")


class UnreadableState(ValueError):
    """HAProxy answered a query with something other than its table."""


@dataclass(frozen=True, slots=True)
class Server:
    """A server that kvctl manages, as HAProxy reports it."""

    name: str
    is_enabled: bool
    weight: int
    is_draining: bool = False
    target_name: str = ""  # name of the Target with this server's address
    used_connections: int = 0  # excludes idle connections in the pool
    disabled_checks: tuple[str, ...] = ()  # "health", "agent": configured but not enabled
    has_agent_check: bool = False  # configured and enabled

    @property
    def is_slot(self) -> bool:
        return not self.name.startswith(NAME_PREFIX)

    @property
    def is_added(self) -> bool:
        """Whether the server was added at run time. HAProxy 2.4 can delete only such servers."""
        return not self.is_slot and self.name != PLACEHOLDER


@dataclass(frozen=True, slots=True)
class Target:
    """The desired state of a server. `name` is NAME_PREFIX followed by the address, which is also the server's name
    unless the server is a slot."""

    name: str
    address: str  # IP:PORT, IPv6 in brackets
    weight: int
    is_draining: bool = False
    options: str = ""  # for `add server`


def targets(instances: Iterable[Instance], *, with_protocols: bool = False) -> dict[str, Target]:
    """Returns the desired servers by name. The instances must have canonical IP addresses (host_names.py). Instances
    that share an address share a server. That server has their total weight, and drains only when all of those
    instances are draining. With `with_protocols`, an HTTP/2 instance gets a server that uses HTTP/2. Its name ends with
    ":h2", because the protocol of an existing server cannot be changed."""
    by_name: dict[str, Target] = {}
    for instance in instances:
        ip, port = split_address(instance.address)
        suffix, options = (":h2", " proto h2") if with_protocols and instance.is_http2 else ("", "")
        name = f"{NAME_PREFIX}{ip}:{port}{suffix}"
        other = by_name.get(name)
        if not instance.is_ready and other is not None:
            continue
        weight = instance.weight + (other.weight if other is not None and not other.is_draining else 0)
        by_name[name] = Target(
            name, instance.address, min(weight, MAX_WEIGHT), not instance.is_ready, options
        )
    return by_name


def parse_state(text: str, slots: str = DEFAULT_SLOTS) -> dict[str, Server]:
    """Parses the response to `show servers state BACKEND`, and returns the managed servers by name, in HAProxy's order.
    `slots` is the `server-template` prefix. Raises UnreadableState, with HAProxy's error message if there is one."""
    is_slot = re.compile(re.escape(slots) + r"\d+").fullmatch
    lines = text.strip().splitlines()
    if len(lines) < 2 or lines[0].strip() != "1" or not lines[1].startswith("# "):
        raise UnreadableState(" ".join(text.split()) or "an empty response")
    columns = lines[1][2:].split()
    servers = {}
    for line in lines[2:]:
        row = dict(zip(columns, line.split()))
        try:
            name, admin, weight = row["srv_name"], int(row["srv_admin_state"]), int(row["srv_uweight"])
            address_name = f"{NAME_PREFIX}{row['srv_addr']}:{row['srv_port']}"
            health, agent = int(row.get("srv_check_state", 0)), int(row.get("srv_agent_state", 0))
        except KeyError, ValueError:
            raise UnreadableState(f"this line of the state: {line!r}") from None
        if name.startswith(NAME_PREFIX) or is_slot(name):
            checks, check_bits = (("health", health), ("agent", agent)), CHECK_CONFIGURED | CHECK_ENABLED
            servers[name] = Server(
                name,
                is_enabled=not admin & IN_MAINTENANCE,
                weight=weight,
                is_draining=bool(admin & DRAINING),
                target_name=address_name if is_slot(name) else name,
                disabled_checks=tuple(
                    kind for kind, state in checks if state & check_bits == CHECK_CONFIGURED
                ),
                has_agent_check=bool(agent & CHECK_ENABLED),
            )
    return servers


def server_names(addresses: Iterable[str]) -> set[str]:
    """Returns all names that targets() can give to the servers of these addresses."""
    endpoints = map(split_address, addresses)
    return {f"{NAME_PREFIX}{ip}:{port}{suffix}" for ip, port in endpoints for suffix in ("", ":h2")}


def state_of(text: str, names: Iterable[str]) -> str:
    """Reduces the response to `show servers state BACKEND` to the lines of the named servers."""
    lines = text.split("\n", 2)[:2]
    for name in names:
        if (at := text.find(f" {name} ")) >= 0:
            end = text.find("\n", at)
            lines.append(text[text.rfind("\n", 0, at) + 1 : end if end >= 0 else None])
    return "\n".join(lines)


def parse_used_connections(text: str) -> dict[str, int]:
    """Parses the answer to `show servers conn BACKEND`. Returns the number of connections in use by server name. Raises
    UnreadableState."""
    lines = text.strip().splitlines()
    if not lines or not lines[0].startswith("# "):
        raise UnreadableState(" ".join(text.split()) or "an empty response")
    columns = lines[0][2:].split()
    try:
        rows = [dict(zip(columns, line.split())) for line in lines[1:]]
        return {row["bkname/svname"].partition("/")[2]: int(row["used_cur"]) for row in rows}
    except KeyError, ValueError:
        raise UnreadableState(f"these connections: {' '.join(text.split())!r}") from None


def servers_by_target(current: Mapping[str, Server]) -> dict[str, Server]:
    """Returns one server for each address, by target name. If several servers have the same address, an enabled server
    is preferred."""
    by_target: dict[str, Server] = {}
    for server in current.values():
        other = by_target.get(server.target_name)
        if other is None or (server.is_enabled and not other.is_enabled):
            by_target[server.target_name] = server
    return by_target


def unwanted(current: Mapping[str, Server], desired: Mapping[str, Target]) -> list[str]:
    """Returns the sorted names of the servers to remove. These are the servers without a target that were added at run
    time, are still enabled, or have connections in use."""
    wanted_names = {server.name for name, server in servers_by_target(current).items() if name in desired}
    return sorted(
        server.name
        for server in current.values()
        if server.name not in wanted_names
        and (server.is_added or server.is_enabled or server.used_connections)
    )


def plan(
    backend: str,
    current: Mapping[str, Server],
    desired: Mapping[str, Target],
    *,
    expired: Collection[str] = (),
    unusable: Collection[str] = (),
    options: str = "",
) -> list[str]:
    """Returns the commands that turn `current` into `desired`. New servers come first and removals last, so that the
    backend is never empty in between.

    If slots are assigned addresses, the commands are only a first step: the caller must query the state and plan again.

    `expired` lists the servers whose drain time is over, and `unusable` the slots that did not accept an address.
    `options` are appended to `add server`.
    """
    existing_servers = servers_by_target(current)
    new_targets = [
        desired[name]
        for name in sorted(desired.keys() - existing_servers.keys())
        if not desired[name].is_draining
    ]
    assigned_names = {existing_servers[name].name for name in desired.keys() & existing_servers.keys()}
    free_slots = [
        slot.name
        for slot in current.values()
        if slot.is_slot and not slot.is_enabled and not slot.used_connections
    ]
    slots = [name for name in free_slots if name not in assigned_names and name not in unusable][
        : len(new_targets)
    ]
    commands: list[str] = []
    for target, slot_name in zip(new_targets, slots):
        server = f"{backend}/{slot_name}"
        host, _, port = target.address.rpartition(":")
        # Shuts down sessions first: a request may have chosen the server just before it was disabled.
        commands.append(f"shutdown sessions server {server}")
        commands.append(f"set server {server} addr {host.strip('[]')} port {port}")
    for target in new_targets[len(slots) :]:
        server = f"{backend}/{target.name}"
        add_command = f"add server {server} {target.address} weight {target.weight}{target.options} {options}"
        commands += [add_command.strip(), f"enable server {server}"]
    for name in sorted(desired.keys() & existing_servers.keys()):
        commands += _adjust(backend, existing_servers[name], desired[name])
    if slots:
        return commands
    servers_to_remove = unwanted(current, desired)
    for name in servers_to_remove:
        if current[name].has_agent_check:
            commands.append(f"disable agent {backend}/{name}")
        if current[name].is_enabled:
            commands.append(f"disable server {backend}/{name}")
    for name in servers_to_remove:
        if name in expired:
            commands.append(f"shutdown sessions server {backend}/{name}")
        if current[name].is_added:
            commands.append(f"del server {backend}/{name}")
    return commands


def _adjust(backend: str, server: Server, target: Target) -> list[str]:
    """Returns the commands that give a server with the right address its weight and state."""
    commands = []
    if server.weight != target.weight:
        commands.append(f"set server {backend}/{server.name} weight {target.weight}")
    if not server.is_enabled:
        if target.is_draining:
            return []  # a server in maintenance gets no new requests either
        commands.append(f"enable server {backend}/{server.name}")
    commands += [f"enable {check} {backend}/{server.name}" for check in server.disabled_checks]
    if target.is_draining != server.is_draining:
        state = "drain" if target.is_draining else "ready"
        commands.append(f"set server {backend}/{server.name} state {state}")
    return commands


def slot_given_address(command: str) -> str | None:
    """Returns the name of the slot whose address `command` sets, or None for any other command from plan()."""
    match = _SET_ADDRESS.match(command)
    return match[1] if match else None


def refusal(command: str, answer: str) -> str | None:
    """Returns why HAProxy rejected a command from plan(), or None if it did not. A server that cannot be deleted yet
    does not count as a rejection."""
    text = " ".join(answer.split())
    if text in SUCCESS or (text == IN_USE and command.startswith("del server ")):
        return None
    if any(command.startswith(start) and text == expected for start, expected in ALREADY_DONE):
        return None
    if slot_given_address(command) and _ADDRESS_SET.fullmatch(text):
        return None
    if text.startswith("Permission denied"):
        return f"{text} (the stats socket needs `level admin`)"
    return text
