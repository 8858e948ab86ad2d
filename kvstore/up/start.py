"""Prepares a host's directory and ports for the supervisor. Operations raise CertsError, HostsError and OSError."""

import errno
import os
import socket
from collections.abc import Mapping
from typing import Any

from kvstore.catalog.address_guard import RUN_VARIABLE
from kvstore.hosts.records import HostsError
from kvstore.shared.path_checks import exists
from kvstore.up import confinement, introduction, layout, membership, ports, unit_identities
from kvstore.up.directory import HostDirectory
from kvstore.up.kinds import Host, identify
from kvstore.up.plan import Launch


def prepare(
    directory: HostDirectory,
    launch: Launch,
    request: membership.Request,
    proxy_options: Mapping[str, Any],
    addresses: ports.Addresses,
) -> None:
    """Completes `launch`, which has the validated flags. `proxy_options` are the values of all flags of the proxy, or
    {} without a proxy, and `addresses` are those on which it listens."""
    os.environ[RUN_VARIABLE] = os.urandom(8).hex()
    launch.is_first_start = not exists(directory.path / layout.LOCK)
    launch.lock = directory.lock()
    unit_identities.mark_external(bool(launch.given.connection))
    if proxy_options and not launch.has_https_flag and identify(directory.path).needs_https:
        addresses = {**addresses, "listen_https": [ports.HTTPS]}
    # The ports are opened early, so that visitors can already connect.
    sockets = _listen(addresses, proxy_options.get("take_over", False))
    launch.sockets = {name: [sock.detach() for sock in group] for name, group in sockets.items()}
    if not sockets.get(ports.STATUS):
        launch.awaited_status_port = [*addresses.get(ports.STATUS, ())]
    host = membership.settle(directory, request, launch)
    if proxy_options:
        proxy_state = proxy_options["state_dir"] or str(directory.proxy_state)
        if warning := confinement.prepare(proxy_state):
            launch.warnings.append(warning)
            _avoid_unusable_state(proxy_state, host, launch, proxy_options)
        else:
            launch.confined_state = proxy_state
    introduction.introduce(directory, host, launch, proxy_options)


def _avoid_unusable_state(path: str, host: Host, launch: Launch, proxy_options: Mapping[str, Any]) -> None:
    """Gives an unconfined proxy another state directory if it cannot use the one that a confined proxy has left. Root
    cannot without CAP_DAC_OVERRIDE."""
    if (
        not os.path.isdir(path)
        or os.stat(path).st_uid != confinement.USER_ID
        or os.access(path, os.W_OK | os.X_OK)
    ):
        return
    problem = f"{path} belongs to user {confinement.USER_ID}, as whom the proxy can no longer run"
    remedy = f"add the capabilities CHOWN, KILL, SETGID and SETUID, or run `chown -R {os.geteuid()} {path}`"
    has_secret_file = proxy_options["secret_file"] or host.proxy_options()["secret_file"]
    if launch.sockets.get("listen_https") and not has_secret_file:
        raise HostsError(f"{problem}, and it contains the secret of the sites' keys: {remedy}")
    substitute = host.path(layout.UNCONFINED_PROXY_STATE)
    launch.proxy_flags.append(f"--state-dir={substitute}")
    launch.warnings.append(f"{problem}, so the proxy saves its state in {substitute}: {remedy}")


def _listen(addresses: ports.Addresses, takes_over: bool) -> dict[str, list[socket.socket]]:
    try:
        return ports.open_ports(addresses, takes_over, optional=ports.STATUS)
    except OSError as error:
        remedies: dict[int | None, str] = {
            errno.EACCES: "run as root, or ",
            errno.EADDRINUSE: "stop the program that `ss -ltnp` shows on that port, or ",
        }
        raise HostsError(
            f"{error.filename}: {error.strerror}; {remedies.get(error.errno, '')}choose other addresses with --listen "
            "and --listen-https"
        ) from None
