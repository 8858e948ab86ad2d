"""Finds the common flags and the command in kvctl's arguments, before any other module is imported. Pure."""

NAMES = (
    *("endpoints", "context", "discovery_srv", "discovery_srv_name", "insecure_discovery"),
    *("command_timeout", "dial_timeout", "keepalive_time", "keepalive_timeout"),
    *("max_request_bytes", "max_recv_bytes", "write_out", "hex", "debug"),
    *("certs_dir", "cacert", "cert", "key", "insecure_skip_tls_verify", "insecure_transport"),
    *("user", "password", "auth_jwt_token"),
)
"""The parameter names of the common flags, which options/common.py declares."""
SWITCHES = {"insecure_discovery", "hex", "debug", "insecure_skip_tls_verify", "insecure_transport"}
DURATIONS = ("command_timeout", "dial_timeout", "keepalive_time", "keepalive_timeout")
SIZES = ("max_request_bytes", "max_recv_bytes")
_NAME_BY_FLAG = {"-w": "write_out", "-d": "discovery_srv"} | {
    f"--{name.replace('_', '-')}": name for name in NAMES
}

SHORT_COMMANDS = {
    *("get", "ls", "put", "del", "txn", "history", "diff", "export", "status", "endpoint", "alarm"),
    *("auth", "user", "role", "quota", "context", "version", "options", "help"),
    *("lease grant", "lease revoke", "lease timetolive", "lease list", "member list", "host list"),
    *("services list", "services routes", "services live"),
}
"""The commands and groups that exit after a few requests. Any other command may outlast an upgrade of its files."""


class CommandLine:
    """kvctl's arguments. `common` has the name and the value of each common flag, with None for a flag without a value.
    `rest` has the other words by position."""

    def __init__(self, words: list[str]) -> None:
        self.common: list[tuple[str, str | None]] = []
        self.rest: dict[int, str] = {}
        remaining = iter(enumerate(words))
        for position, word in remaining:
            flag, equals, value = word.partition("=")
            if (name := _NAME_BY_FLAG.get(flag)) is None:
                self.rest[position] = word
                if word == "--":
                    self.rest.update(remaining)
            elif equals or name in SWITCHES:
                self.common.append((name, value if equals else None))
            else:
                self.common.append((name, next((following for _, following in remaining), None)))

    @property
    def is_short(self) -> bool:
        """Whether the command certainly exits after a few requests. An abbreviated command does not count."""
        words = list(self.rest.values())
        if words in ([], ["--help"], ["-h"], ["--version"], ["services"]):
            return True
        if words[:2] == ["lease", "keep-alive"]:
            return [word for word in words if word.startswith("-")] == ["--once"]
        is_listed = words[0] in SHORT_COMMANDS or " ".join(words[:2]) in SHORT_COMMANDS
        return is_listed and not any(word.startswith("--keep-alive") for word in words)
