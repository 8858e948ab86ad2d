"""What a deployment needs to know about a container. Pure."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Self

from kvstore.catalog.instance import SHORT_ID_LENGTH, Instance
from kvstore.services.readiness.docker.labels import label_name, read_identity, service_prefixes
from kvstore.shared.notation import split_list

PROJECT_LABEL = "com.docker.compose.project"
SERVICE_LABEL = "com.docker.compose.service"
ONE_OFF_LABEL = "com.docker.compose.oneoff"


@dataclass(frozen=True)
class Container:
    """A container that Compose has created."""

    host: str
    id: str  # as in Instance.container_id
    name: str
    labels: Mapping[str, str] = field(default_factory=dict)
    image: str = ""
    image_id: str = ""
    status: str = "running"
    health: str = ""  # "" without a HEALTHCHECK
    restart_count: int = 0
    exit_code: int = 0

    @classmethod
    def from_json(cls, host: str, value: Mapping[str, Any]) -> Self:
        """Reads an element of the output of `docker inspect`."""
        config, state = value["Config"], value["State"]
        return cls(
            host,
            value["Id"][:SHORT_ID_LENGTH],
            value["Name"].lstrip("/"),
            config["Labels"] or {},
            config["Image"],
            value["Image"],
            state["Status"],
            (state.get("Health") or {}).get("Status", ""),
            value["RestartCount"],
            state["ExitCode"],
        )

    def __str__(self) -> str:
        return f"{self.name} on {self.host}"

    @property
    def project(self) -> str:
        return self.labels.get(PROJECT_LABEL, "")

    @property
    def service(self) -> str:
        """The name of its service in the Compose file."""
        return self.labels.get(SERVICE_LABEL, "")

    @property
    def is_one_off(self) -> bool:
        """Whether `docker compose run` has created it."""
        return self.labels.get(ONE_OFF_LABEL) == "True"

    @property
    def is_stopped(self) -> bool:
        return self.status in ("created", "exited", "stopped", "dead")

    @property
    def declared(self) -> list[Instance]:
        """The names and the routes of the services that its labels declare."""
        found = (read_identity(self.labels, prefix) for prefix in service_prefixes(self.labels))
        return [one for one in found if one]

    @property
    def tags(self) -> set[str]:
        names = (label_name(self.labels, prefix, "tags") for prefix in service_prefixes(self.labels))
        return {tag for name in names for tag in split_list(self.labels.get(name, ""))}
