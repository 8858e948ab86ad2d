"""Decides what `kvctl up` tells the operator when it starts: what the host serves, and what to do next."""

import os
import shlex
from collections.abc import Iterator, Mapping
from typing import Any

from kvstore.shared.context_file import location
from kvstore.shared.path_checks import exists
from kvstore.up.directory import DEFAULT_PATH, HostDirectory
from kvstore.up.kinds import Host
from kvstore.up.output import Log
from kvstore.up.plan import Launch

_LEVEL_VARIABLES = ("KVSTORE_LOG_LEVEL", "ETCD_LOG_LEVEL", "KVSTORE_DEBUG", "ETCD_DEBUG", "KVCTL_DEBUG")


def introduce(directory: HostDirectory, host: Host, launch: Launch, proxy_options: Mapping[str, Any]) -> None:
    """Logs what the operator needs even if the start fails, and records the rest in `launch`. Raises OSError."""
    log = Log()
    is_first_start = launch.is_new or not directory.files.has_member_data
    if not host.member_settings():
        log.say("running without a member; connecting to an existing cluster")
    elif is_first_start and not any(map(os.environ.get, _LEVEL_VARIABLES)):
        launch.starts_quietly = True
        log.say("creating a member; KVSTORE_LOG_LEVEL=info shows the full log of a first start")
    if not launch.engine:
        log.say("running without a container engine")
    if exists(directory.context_file) and location(os.environ) != str(directory.context_file):
        log.say(f"to use kvctl with this cluster: export KVCTL_CONFIG={directory.context_file}")
    rows = [*_addresses(host, proxy_options), *_next_steps(directory, launch)]
    launch.greeting = "\n".join(f"  {label + ':':13}{text}" for label, text in rows if text)


def _addresses(host: Host, proxy_options: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    if proxy_options:
        plain, secure = (", ".join(proxy_options[name]) for name in ("listen", "listen_https"))
        if not secure and host.needs_https:
            secure = ":443"
        elif not secure and proxy_options["tls_cert"]:
            plain, secure = "", plain
        yield from (("HTTP", plain), ("HTTPS", secure))
    yield "Store", host.given.endpoints


def _next_steps(directory: HostDirectory, launch: Launch) -> Iterator[tuple[str, str]]:
    if launch.engine.endswith("/podman.sock"):
        # The published port is necessary if Podman is rootless, which only the announcer finds out.
        yield "Add a site", "podman run -d -p 127.0.0.1::80 -l kvstore.route=shop.example nginx"
    elif launch.engine:
        yield "Add a site", "docker run -d -l kvstore.route=shop.example nginx"
    else:
        yield "Add a site", "kvctl announce shop --route shop.example --address :8000"
    path = str(directory.path)
    yield "Check sites", "kvctl status" + ("" if path == DEFAULT_PATH else f" --dir {shlex.quote(path)}")
