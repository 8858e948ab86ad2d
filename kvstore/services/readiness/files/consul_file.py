"""Converts a Consul agent service definition into a definition for `kvctl announce folder`.

    {"service": {"name": "web", "port": 8080, "tags": ["blue"],
                 "check": {"http": "http://localhost:8080/health", "interval": "10s"}}}

Each field either has the same meaning as in Consul or is rejected. Names may also be spelled as in Consul's API
(`DeregisterCritical…`).
"""

import difflib
import shlex
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from yaml import MappingNode, Node, SequenceNode

from kvstore.services.readiness.checks.probe import AND
from kvstore.services.readiness.files.service_file import (
    NULL,
    InvalidServiceFile,
    ServiceDefinition,
    Setting,
    line_of,
    mapping,
    text,
    texts,
)


class Refused(NamedTuple):
    """The rule for an unsupported Consul field."""

    reason: str
    unless: str = "false"  # the lowercase value that is accepted because it has no effect


READ = ""  # the field is handled by the code below
NO_EFFECT = ""  # the field affects neither routing nor check results
MESH = Refused("there is no service mesh here; announce the service without it")
NAMESPACE = Refused("not supported; make it part of the service name", unless="default")
IN_CONTAINER = Refused(
    "checks run on this machine; args: [docker, exec, CONTAINER, …] runs one in a container"
)

# Maps each Consul field to the equivalent flag, or to the reason for rejecting it.
FIELDS: dict[str, dict[str, str | Refused]] = {
    "service": {
        **dict.fromkeys(("name", "address", "port", "tags", "weights", "locality", "check", "checks"), READ),
        "id": NO_EFFECT,  # Consul's IDs are unique only per host, so the address is used as the ID
        **dict.fromkeys(("meta", "tagged_addresses", "token"), NO_EFFECT),
        "enable_tag_override": Refused("tags come from this file only"),
        **dict.fromkeys(("kind", "proxy", "connect"), MESH),
        "socket_path": Refused("an instance is announced with a TCP port, not a socket's path"),
        "ports": Refused("an instance has one port; write a service for each"),
        **dict.fromkeys(("namespace", "partition"), NAMESPACE),
    },
    "weights": {"passing": "weight", "warning": READ, "critical": NO_EFFECT},
    "locality": {"region": NO_EFFECT, "zone": "zone"},
    "check": {
        **dict.fromkeys(("http", "header", "method", "body", "tcp", "grpc", "args", "script"), READ),
        "interval": "interval",
        "timeout": "timeout",
        "success_before_passing": "rise",
        "failures_before_critical": "fall",
        "tls_skip_verify": "check-insecure",
        **dict.fromkeys(
            ("id", "check_id", "name", "notes", "service_id", "token", "output_max_size"), NO_EFFECT
        ),
        "status": NO_EFFECT,  # no initial status is needed, because the first check runs immediately
        "failures_before_warning": NO_EFFECT,  # a warning does not stop traffic
        "deregister_critical_service_after": NO_EFFECT,  # a failed instance is withdrawn immediately
        "disable_redirects": Refused("a redirect counts as success here; check the page that it leads to"),
        "tls_server_name": Refused("a certificate has to be for the URL's host; put that name into the URL"),
        "tcp_use_tls": Refused("a tcp check only connects; check https:// or leave it out"),
        "grpc_use_tls": Refused(
            "a grpc check is made without TLS; args: [grpc_health_probe, -tls, …] uses it"
        ),
        **dict.fromkeys(("h2ping", "h2ping_use_tls"), Refused("there is no such check; use tcp or grpc")),
        "udp": Refused("there is no such check; args can run a program that asks the service"),
        "os_service": Refused("there is no such check; args: [systemctl, is-active, NAME] does it"),
        "ttl": Refused(
            "there is no agent to report to; a YAML file with 'command', 'check: notify' and 'watchdog' does it"
        ),
        **dict.fromkeys(("docker_container_id", "shell"), IN_CONTAINER),
        **dict.fromkeys(("alias_service", "alias_node"), Refused("a check cannot follow another service's")),
        **dict.fromkeys(("namespace", "partition"), NAMESPACE),
    },
}
# Settings of the agent itself, which may share the directory or a file with services. Every agent configuration file
# contains at least one of these settings.
AGENT = frozenset(
    "acl addresses advertise_addr auto_encrypt autopilot bind_addr bootstrap_expect client_addr connect data_dir "
    "datacenter dns_config domain enable_local_script_checks enable_script_checks encrypt leave_on_terminate log_level "
    "node_meta node_name performance ports primary_datacenter recursors retry_join server skip_leave_on_interrupt "
    "telemetry tls ui_config verify_incoming verify_outgoing verify_server_hostname".split()
)
KINDS = ("http", "tcp", "grpc", "args", "script")
FLAGS = {rule: name for name, rule in FIELDS["check"].items() if isinstance(rule, str)}
CURL = ("curl", "--disable", "--silent", "--show-error", "--fail", "--output", "/dev/null")
# Consul treats a script's exit status 1 as a warning, which does not stop traffic.
WARNING_IS_SUCCESS = " || { status=$?; [ $status = 1 ] || exit $status; }"

Fields = dict[str, tuple[int, Node]]  # the line number and the value of each field
_UNSET = Setting((), 0)


def without_agent(top: Mapping[str, tuple[int, Node]]) -> dict[str, tuple[int, Node]]:
    """Returns a file's entries without the agent settings. Raises InvalidServiceFile for a top-level check."""
    rest = {name: entry for name, entry in top.items() if name not in AGENT}
    for name in ("check", "checks"):
        if name in rest and not any(key.lower() == "name" for key in rest):
            raise InvalidServiceFile(
                rest[name][0],
                f"{name}: move it into the service that it checks; node-level checks are not supported",
            )
    return rest


def read_consul_service(node: Node) -> ServiceDefinition:
    """Converts one Consul service definition. Raises InvalidServiceFile."""
    settings: dict[str, Setting] = {}
    fields = _fields("service", node, settings)

    def value(name: str) -> str:
        return text(name, fields[name][1]) if name in fields else ""

    if not value("name"):
        raise InvalidServiceFile(line_of(node), "there is no 'name'")
    if value("port") in ("", "0"):
        raise InvalidServiceFile(
            line_of(node),
            "there is no 'port', which every instance needs. For a service that accepts no connections, use a YAML "
            "file with any port and 'weight: 0'",
        )
    host = value("address")
    host = f"[{host}]" if ":" in host and not host.startswith("[") else host
    settings["address"] = Setting((f"{host}:{value('port')}",), fields["port"][0])
    if "tags" in fields:
        settings["tags"] = Setting(texts("tags", fields["tags"][1]), fields["tags"][0])
    if "locality" in fields:
        _fields("locality", fields["locality"][1], settings)
    weights = _fields("weights", fields["weights"][1], settings) if "weights" in fields else {}
    checks = [fields["check"][1]] if "check" in fields else []
    if "checks" in fields:
        checks_node = fields["checks"][1]
        checks += checks_node.value if isinstance(checks_node, SequenceNode) else [checks_node]
    if not checks:
        settings["check"] = Setting(("none",), 1)  # Consul treats a service without checks as healthy
    elif _read_checks(checks, settings) and "warning" in weights:
        line, warning = weights["warning"]
        if "weight" not in settings or settings["weight"].values != (text("warning", warning),):
            raise InvalidServiceFile(
                line, "warning: an instance whose check warns keeps its weight; write the same as for passing"
            )
    return ServiceDefinition(line_of(node), value("name"), settings)


def _read_checks(nodes: Sequence[Node], settings: dict[str, Setting]) -> bool:
    """Combines the checks into a single check that succeeds if all of them do, and returns whether any of them is a
    script. The checks run together, so settings such as the interval must be the same in all of them."""
    per_check: list[dict[str, Setting]] = [{} for _ in nodes]
    kinds = [_read_check(node, check_settings) for node, check_settings in zip(nodes, per_check, strict=True)]
    checks = [check_settings.pop("check").values[0] for check_settings in per_check]
    for node, check_settings in zip(nodes, per_check, strict=True):
        for flag in {**per_check[0], **check_settings}:
            if check_settings.get(flag, _UNSET).values != per_check[0].get(flag, _UNSET).values:
                raise InvalidServiceFile(
                    line_of(node), f"{FLAGS[flag]}: must be the same in all checks of the service"
                )
    commands = [check.removeprefix("cmd:") for check in checks if check.startswith("cmd:")]
    commands = [f"({check})" for check in commands] if len(commands) > 1 else commands
    other_checks = [check for check in checks if not check.startswith("cmd:")]
    combined = [*other_checks, *(["cmd:" + AND.join(commands)] if commands else [])]
    settings |= {**per_check[0], "check": Setting((AND.join(combined),), line_of(nodes[0]))}
    return any(kind in ("args", "script") for kind in kinds)


def _read_check(node: Node, settings: dict[str, Setting]) -> str:
    """Adds the settings of one check to `settings`, and returns the kind of the check."""
    fields = _fields("check", node, settings)
    kinds = [kind for kind in KINDS if kind in fields]
    if len(kinds) != 1:
        raise InvalidServiceFile(line_of(node), f"check: it needs one of {', '.join(KINDS)}")
    (kind,) = kinds
    line, value = fields[kind]
    is_script = kind in ("args", "script")
    if kind == "args":
        if not isinstance(value, SequenceNode):
            raise InvalidServiceFile(line, "args: expected a list")
        check = f"cmd:{shlex.join(texts(kind, value))}{WARNING_IS_SUCCESS}"
    elif kind == "script":
        check = f"cmd:{shlex.join(('/bin/sh', '-c', text(kind, value)))}{WARNING_IS_SUCCESS}"
    elif kind == "http":
        check = text(kind, value)
        if not check.lower().startswith(("http://", "https://")):
            raise InvalidServiceFile(line, "http: this is not a URL with http:// or https://")
        if request := _curl_options(fields):
            insecure = ["--insecure"] * ("check-insecure" in settings)
            check = f"cmd:{shlex.join([*CURL, *insecure, *request, check])}"
    else:
        check = f"{kind}:{text(kind, value)}"
    settings["check"] = Setting((check,), line)
    settings.setdefault("timeout", Setting(("30s" if is_script else "10s",), line))
    for flag in ("rise", "fall"):
        if flag not in settings or settings[flag].values == ("0",):
            settings[flag] = Setting(("1",), line)
    return kind


def _curl_options(fields: Fields) -> list[str]:
    """Returns the curl options for a check that is not a plain GET request."""
    options = []
    for name, (_, values) in mapping(fields["header"][1], "header").items() if "header" in fields else ():
        options += [f"--header={name}: {value}" for value in texts(name, values)]
    for name, option in (("method", "request"), ("body", "data-raw")):
        if name in fields and (field_text := text(name, fields[name][1])) != "GET":
            options.append(f"--{option}={field_text}")
    return options


def _fields(block: str, node: Node, settings: dict[str, Setting]) -> Fields:
    """Returns the fields that are set, by their Consul names. Fields with an equivalent flag are added to
    `settings`."""
    if isinstance(node, SequenceNode) and len(node.value) == 1:
        node = node.value[0]  # Consul unwraps a single-element list
    names = {_normalized(name): name for name in FIELDS[block]}
    fields: Fields = {}
    for written_name, (line, value) in mapping(node, block).items():
        name = names.get(_normalized(written_name))
        if name is None:
            similar = difflib.get_close_matches(written_name.lower(), FIELDS[block], 1)
            hint = f"; did you mean {similar[0]}?" if similar else ""
            raise InvalidServiceFile(line, f"{written_name}: Consul has no such field in {block!r}{hint}")
        if name in fields:
            raise InvalidServiceFile(line, f"{name}: duplicate key")
        rule = FIELDS[block][name]
        is_empty = value.tag == NULL or not value.value
        if isinstance(rule, Refused):
            if not is_empty and str(value.value).lower() != rule.unless:
                raise InvalidServiceFile(line, f"{name}: {rule.reason}")
        elif not is_empty or isinstance(value, MappingNode):
            fields[name] = line, value
            if rule:
                settings[rule] = Setting((text(name, value),), line)
    return fields


def _normalized(name: str) -> str:
    return name.replace("_", "").lower()
