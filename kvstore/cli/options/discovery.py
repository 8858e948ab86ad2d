"""Finds the endpoints for --discovery-srv."""

import click

from kvstore.cli.failures import CommandFailed
from kvstore.shared import srv_records


def discover(domain: str, name: str, *, insecure: bool) -> tuple[str, ...]:
    """Returns the endpoints in the domain's SRV records. With `insecure`, the records are trusted and http endpoints
    are included. Without `insecure`, http endpoints are dropped, so the result may be empty. Raises CommandFailed."""
    endpoints, problems = srv_records.lookup(domain, name)
    if not endpoints:
        raise CommandFailed(f"no endpoint in DNS ({'; '.join(problems)})")
    for endpoint in endpoints:
        if not insecure and endpoint.startswith("http:"):
            click.echo(f'ignoring discovered insecure endpoint "{endpoint}"', err=True)
    return tuple(endpoints if insecure else srv_records.secure(endpoints, domain))
