"""Lists what grants access to a cluster and survives a replacement of its secrets, for the operator to review."""

from typing import Any

from kvstore.client import Client
from kvstore.client.rpc import methods
from kvstore.hosts import store


async def lines(client: Client) -> list[str]:
    """Returns a line for each host, HTTPS setting, user and permission. The lines are untrusted text. Raises
    ClientError."""

    async def read(method: methods.Method[Any, Any], **fields: str) -> Any:
        return await client.caller.read(method, method.request(**fields))

    fleet = await store.load(client)
    found = sorted(f"host {host.name}: {host.address}" for host in fleet.hosts.values())
    for name, value in fleet.settings.items():
        found.append(f"setting {name.replace('_', '-')}: {'stored' if name == 'acme_cacert' else value}")
    for user in (await read(methods.USER_LIST)).users:
        roles = (await read(methods.USER_GET, name=user)).roles
        found.append(f"user {user}: {', '.join(roles) or 'no role'}")
    for role in (await read(methods.ROLE_LIST)).roles:
        for grant in (await read(methods.ROLE_GET, role=role)).perm:
            kind = grant.Type.Name(grant.permType).lower()
            found.append(f"role {role}: {kind} on {_describe_range(grant.key, grant.range_end)}")
    return found


def _describe_range(key: bytes, end: bytes) -> str:
    first, last = (each.decode(errors="backslashreplace") for each in (key, end))
    if end == b"\0":
        return f"all keys from {first}" if key.strip(b"\0") else "all keys"
    return f"[{first}, {last})" if end else first
