"""Finds the host's Docker or Podman engine, and the containers that only this host can reach."""

import asyncio
import importlib.util
import os

from kvstore.hosts.records import HostsError
from kvstore.services.readiness.docker import ENGINE_SCHEMES
from kvstore.up import podman
lazy from kvstore.services.readiness.docker.address import Site
lazy from kvstore.services.readiness.docker.containers import Containers
lazy from kvstore.services.readiness.docker.engine import Engine

SOCKET = "/var/run/docker.sock"
NONE = "none"
LIST_TIMEOUT_S = 15.0


def find_engine(flag_value: str) -> str:
    """Returns the URL of the engine, or "" if there is none. `flag_value` is the value of --engine. Raises
    HostsError if the announcer could not use the engine. An engine that is not running yet is not an error."""
    url = (
        flag_value
        or os.environ.get("DOCKER_HOST")
        or (f"unix://{SOCKET}" if os.path.exists(SOCKET) else podman.find_engine())
        or NONE
    )
    if url == NONE:
        return ""
    if not url.startswith(ENGINE_SCHEMES):
        raise HostsError(f"invalid Docker engine {url!r}: expected unix:///PATH, tcp://HOST:PORT or {NONE}")
    path = url.removeprefix("unix://")
    if path != url and os.path.exists(path) and not os.access(path, os.R_OK | os.W_OK):
        raise HostsError(
            f"no permission to use {path}: run as root (`docker run --user 0`) or in the socket's group, "
            f"or pass --engine {NONE}"
        )
    if path == url and importlib.util.find_spec("aiodocker") is None:
        raise HostsError(
            f"announcing containers needs aiodocker: pip install aiodocker, or pass --engine {NONE}"
        )
    return url


async def local_containers(url: str, address: str) -> list[str]:
    """Returns the names of the containers that would stop getting traffic if the store moved from loopback to
    `address`, because other hosts cannot reach them. Raises HostsError if the engine does not respond."""
    containers = Containers(Site())
    engine = Engine(url, containers, lambda: None)
    engine_task = asyncio.create_task(engine.run())
    try:
        await asyncio.wait_for(engine.listed.wait(), LIST_TIMEOUT_S)
    except TimeoutError:
        raise HostsError(f"cannot list the containers of {url}: start the engine, and try again") from None
    finally:
        engine_task.cancel()
        await asyncio.wait((engine_task,))
    _, problems_before = containers.desired()
    containers.site.store_addresses = (address,)
    _, problems_after = containers.desired()
    return sorted(problems_after.keys() - problems_before.keys())
