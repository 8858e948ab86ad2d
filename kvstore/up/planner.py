"""Tells the supervisor which parts to start, replace or stop after the host's files have changed.

Invariant: a part whose settings are unchanged is not restarted, and a port that is still needed is never closed.
"""

import os

from kvstore.shared.system import listening, local_instances
from kvstore.up import confinement, podman
from kvstore.up.decisions import ANNOUNCER, PROXY
from kvstore.up.parts import INPUTS, Parts
from kvstore.up.plan import Launch, Program
lazy from kvstore.up import ports


class Planner:
    """Compares the parts that the directory calls for with those that it has returned before."""

    def __init__(self, launch: Launch) -> None:
        self._launch = launch
        self._stamps: list[object] = []
        self._definitions: dict[str, object] = {}
        self.warnings: list[str] = []
        self._channel_ends: dict[str, int] = {}  # by part
        if launch.engine and launch.proxy_flags:
            self._channel_ends[ANNOUNCER], self._channel_ends[PROXY] = local_instances.create()

    def changes(self) -> dict[str, Program | None]:
        """Returns the new program of each changed part, or None for a part that must stop. Raises OSError, after which
        the next call tries again."""
        launch = self._launch
        if os.path.exists(launch.awaited_path):
            launch.awaited_path = ""  # The announcer outlasts a restart of the engine.
        if launch.awaited_path and not launch.podman_engine:
            launch.podman_engine = podman.find_engine()
        stamps = [_stamp(os.path.join(launch.directory, name)) for name in INPUTS]
        stamps += [launch.current_engine, bool(launch.awaited_status_port)]
        if stamps == self._stamps:
            return {}
        parts = Parts(launch)
        programs = {program.name: program for program in parts.programs()}
        definitions = {name: program.definition() for name, program in programs.items()}
        changes = {
            name: programs.get(name)
            for name in definitions | self._definitions
            if definitions.get(name) != self._definitions.get(name)
        }
        if proxy := changes.get(PROXY):
            self._give_sockets(proxy, parts.host.needs_https or launch.has_https_flag)
            if launch.confined_state:
                confinement.confine(proxy, launch.confined_state)
        for name, descriptor in self._channel_ends.items():
            if program := changes.get(name):
                program.sockets.append(descriptor)
                program.environment[local_instances.VARIABLE] = str(descriptor)
        self._stamps, self._definitions, self.warnings = stamps, definitions, parts.host.warnings()
        if launch.awaited_path:
            self.warnings += podman.warnings(launch.podman_engine, is_first_start=launch.is_first_start)
        elif launch.podman_engine:
            self.warnings.append(
                "Docker's socket has appeared and is used instead of Podman's; choose one with --engine"
            )
        return changes

    def _give_sockets(self, proxy: Program, needs_https: bool) -> None:
        sockets = self._launch.sockets
        if needs_https != bool(sockets.get("listen_https")):
            if needs_https:
                opened = ports.open_ports({"listen_https": [ports.HTTPS]}, False)
                sockets["listen_https"] = [sock.detach() for sock in opened["listen_https"]]
            else:
                ports.close(sockets.pop("listen_https"))
        proxy.sockets = [number for numbers in sockets.values() for number in numbers]
        proxy.environment |= listening.variables_for(sockets)


def _stamp(path: str) -> object:
    try:
        status = os.stat(path)
    except FileNotFoundError:
        return None
    return status.st_ino, status.st_mtime_ns
