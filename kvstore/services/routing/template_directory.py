"""Writes a configuration file from all services and their routes. template.py handles the file and the commands."""

from __future__ import annotations

from collections.abc import Sequence, Set
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any

import jinja2
import jinja2.meta

from kvstore.services.routing.directory import Directory, DirectoryUpdater
from kvstore.services.routing.proxy_updater import Update
from kvstore.services.routing.template import (
    TemplateFailed,
    TemplateWriter,
    instance_variables,
    with_ip_addresses,
)
from kvstore.shared.instance import Instance
from kvstore.shared.routes import Route


@dataclass(frozen=True, slots=True)
class TemplateRoute(Route):
    """A route as it is passed to templates, with the service that owns it."""

    service: str = ""


class _Services(dict[str, list[Instance]]):
    """The ready instances by service. An unknown service has none. If it were an error, the file would keep the
    instances of a service that has disappeared."""

    def __missing__(self, service: str) -> list[Instance]:
        return []


class DirectoryTemplateUpdater(TemplateWriter[Directory], DirectoryUpdater):
    """Writes a file from all services and routes. A template that uses no instances is rendered only when a route or a
    key changes."""

    def __init__(self, template: str, output: str, prefixes: Sequence[str] = (), **options: Any) -> None:
        """See TemplateWriter for the arguments."""
        super().__init__(template, output, prefixes, **options)
        self._resolved = Directory()  # its instances are TemplateInstances
        self._resolvers: dict[str, Update] = {}
        # The services of the first update whose host names are still being resolved; None before that update.
        self._awaited: set[str] | None = None
        self._is_complete = False

    def update(self, directory: Directory, changed: Set[str]) -> None:
        if self._awaited is None:
            self._awaited = set(changed)
        has_new_routes = directory.routes is not self._resolved.routes
        self._resolved.routes = directory.routes
        for service in changed:
            if service not in self._resolvers:
                self._resolvers[service] = with_ip_addresses(partial(self._set_resolved, service))
            self._resolvers[service](directory.services.get(service, ()))
            if service not in directory.services:
                del self._resolvers[service]
        self._write_if(has_new_routes)

    def set_empty(self) -> None:
        self.set_desired(Directory())

    def settled(self, at: float) -> None:
        if _uses_instances(self._template):  # otherwise the proxy learns of instances in another way
            super().settled(at)

    def variables(self) -> dict[str, Any]:
        directory = self.desired or Directory()
        owners = directory.routes.owners
        names = sorted({*directory.services, *owners.values()})
        serving = [one for name in names for one in directory.services.get(name, ())]
        variables = instance_variables(names, serving)
        return {
            **variables,
            "services": _Services(variables["services"]),
            "service": jinja2.StrictUndefined("'service' is defined only with --service"),
            "routes": [TemplateRoute(route.host, route.path, owner) for route, owner in owners.items()],
            "hosts": directory.routes.hosts,
        }

    def _set_resolved(self, service: str, instances: Sequence[Instance]) -> None:
        if instances:
            self._resolved.services[service] = instances
        else:
            self._resolved.services.pop(service, None)
        if self._awaited:
            self._awaited.discard(service)
        self._write_if(_uses_instances(self._template))

    def _write_if(self, has_changed: bool) -> None:
        """Schedules a write for the first complete state, and afterwards if `has_changed` is true."""
        if not self._awaited and (has_changed or not self._is_complete):
            self._is_complete = True
            self.set_desired(self._resolved)


@lru_cache(maxsize=1)
def _uses_instances(template: jinja2.Template) -> bool:
    """Returns whether the template may read instances. A template that includes others is assumed to."""
    environment = template.environment
    assert environment.loader is not None and template.name is not None
    try:
        source, _, _ = environment.loader.get_source(environment, template.name)
        tree = environment.parse(source)
        names = jinja2.meta.find_undeclared_variables(tree)
    except (jinja2.TemplateError, TemplateFailed, OSError):
        return True
    if not template.is_up_to_date:  # the file is no longer the source of this template
        return True
    includes = list(jinja2.meta.find_referenced_templates(tree))
    return bool(includes or names & {"instances", "draining", "services"})
