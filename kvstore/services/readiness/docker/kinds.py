"""Recognizes containers that carry a service's labels although they were not started to serve it. Pure.

The arguments are the engine's descriptions of a container (GET /containers/ID/json) and of its image.
"""

import re
from collections.abc import Mapping
from typing import Any

from kvstore.services.readiness.docker.labels import declarations, service_prefixes

_ANNOUNCER = re.compile(r"\bkvctl\b.*\bannounce\s+docker(\s|$)")


def exclusion(document: Mapping[str, Any]) -> str:
    """Returns why the container is never announced; "" if it may be a server."""
    config = document["Config"]
    labels = config.get("Labels") or {}
    if str(labels.get("com.docker.compose.oneoff")).lower() == "true":
        return "it is a one-off container of `compose run`"
    # The classic builder runs each RUN step in a container that carries the labels defined so far. The builder does not
    # mark these containers, but it creates them from an image ID and without a log driver.
    log_driver = (document["HostConfig"].get("LogConfig") or {}).get("Type")
    is_from_image_id = str(config.get("Image")).startswith("sha256:")
    if log_driver == "none" and is_from_image_id and "com.docker.compose.container-number" not in labels:
        return "it is a step of an image build"
    if _ANNOUNCER.search(" ".join(_command(config))):
        return "it runs `kvctl announce docker`"
    return ""


def doubtful_services(document: Mapping[str, Any], image: Mapping[str, Any] | None) -> frozenset[str]:
    """Returns the label prefixes of the services that the container inherits from its image although it does not run
    the image's command, like a shell, a migration or a worker. `image` is None if the image has been deleted."""
    config, image_config = document["Config"], (image or {}).get("Config") or {}
    if _command(config) == _command(image_config):
        return frozenset()
    labels, image_labels = config.get("Labels") or {}, image_config.get("Labels") or {}
    return frozenset(
        prefix
        for prefix in service_prefixes(labels)
        if declarations(labels, prefix).items() <= image_labels.items()
    )


def _command(config: Mapping[str, Any]) -> list[str]:
    parts = (config.get("Entrypoint") or [], config.get("Cmd") or [])
    return [word for part in parts for word in ([part] if isinstance(part, str) else part)]
