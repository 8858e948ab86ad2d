"""Rejects a service file that seems meant to keep a site private, but would not. Pure."""

from collections.abc import Sequence

from kvstore.catalog.access import ALLOW_ALL, PASSWORD_ENTRY, allow_problem, plain_spelling, split_entries
from kvstore.catalog.instance import Instance, may_be_same_address
from kvstore.services.readiness.files.service_file import InvalidServiceFile, ServiceDefinition


def check_privacy(services: Sequence[tuple[ServiceDefinition, Instance]]) -> None:
    """Raises InvalidServiceFile, with the remedy. `services` are those of one file."""
    private = [instance for _, instance in services if instance.access]
    for definition, instance in services:
        if field := _indented_rule(definition):
            raise InvalidServiceFile(
                definition.line,
                f"{field}: under 'environment', it is only a variable, and restricts nothing; indent it like "
                "'service', or add 'allow: all' there if the site is public",
            )
        for other in private if instance.routes and not instance.access else ():
            # The proxy cannot know every spelling under which an application serves a private page.
            if may_be_same_address(instance.address, other.address):
                raise InvalidServiceFile(
                    definition.line,
                    f"{instance.routes[0]} is public, but leads to {other.address}, which is private as the service "
                    f"{other.service}; give both the same access rules, or use separate ports",
                )


def _indented_rule(definition: ServiceDefinition) -> str:
    """Returns the access rule that the file has among the variables of the command instead of the fields, or ""."""
    variables, fields = definition.environment, definition.settings
    if "allow" in fields and fields["allow"].values == (ALLOW_ALL,):
        return ""
    allow = split_entries(variables.get("allow", ""))
    if allow and "allow" not in fields and not allow_problem(tuple(map(plain_spelling, allow))):
        return "allow"
    names = () if "site-password" in fields else ("site-password", "site_password", "password")
    return next((name for name in names if PASSWORD_ENTRY.match(variables.get(name, ""))), "")
