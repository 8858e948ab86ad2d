"""Creates and deletes the users and roles of hosts, and revokes certificates. Every step can be repeated."""

import asyncio
import time
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from kvstore import client as aio
from kvstore.client.rpc import methods
from kvstore.hosts.grants import PRESETS, Grant
from kvstore.hosts.records import CLUSTER_KEY, MEMBER_LISTS, RECORDS, SETTINGS_KEY, STATUSES
from kvstore.pb.etcdserverpb_pb2 import AuthRoleGetResponse
from kvstore.services.certificates.records import ROOT as CERTIFICATES_ROOT
from kvstore.shared.certs_layout import revocation_role, revocations

FOREVER_S = 99_999_999_999
"""The latest Unix time of a revocation. It also covers a certificate that a concurrent enrollment is issuing."""
_SHARED_ROLES = PRESETS | {
    "host": (
        *PRESETS["announcer"],
        Grant("read", CERTIFICATES_ROOT),
        Grant("read", CLUSTER_KEY, is_prefix=False),
        Grant("read", SETTINGS_KEY, is_prefix=False),
        Grant("read", MEMBER_LISTS),
    )
}


async def enable_authentication(client: aio.Client) -> None:
    """Adds the user root, who has no password, and enables authentication."""
    await _add_role(client, "root", ())
    await _add_user(client, "root", ["root"])
    await _send(client, methods.AUTH_ENABLE)


async def add_with_presets(client: aio.Client, names: Iterable[str]) -> None:
    """Adds users without a password, each with the role preset of the same name."""
    for name in names:
        await _add_role(client, f"kvstore:{name}", PRESETS[name])
        await _add_user(client, name, [f"kvstore:{name}"])


async def add_shared_roles(client: aio.Client) -> None:
    await asyncio.gather(
        *(_add_role(client, f"kvstore:{name}", grants) for name, grants in _SHARED_ROLES.items())
    )


async def allow_member_lists(client: aio.Client) -> None:
    """Lets all hosts read the hashes of the member list, unless they already may."""
    role = await _role(client, "kvstore:host")
    if role is not None and all(grant.key != MEMBER_LISTS.encode() for grant in role.perm):
        await _add_role(client, "kvstore:host", [Grant("read", MEMBER_LISTS)])


async def add(client: aio.Client, host_id: str, identities: Iterable[str]) -> None:
    """Adds the users of a host's identities, with their roles."""

    async def add_user(identity: str) -> None:
        user, roles = f"{identity}-{host_id}", ["root" if identity == "admin" else f"kvstore:{identity}"]
        if identity == "host":
            roles.append(f"kvstore:{user}")
            grants = Grant("read", RECORDS + host_id, False), Grant("readwrite", STATUSES + host_id, False)
            await _add_role(client, roles[-1], grants)
        await _add_user(client, user, roles)

    additions = (add_user(identity) for identity in identities if identity != "member")
    # No request may still be under way when the caller cleans up after a failure.
    for error in await asyncio.gather(*additions, return_exceptions=True):
        if error is not None:
            raise error


async def delete(client: aio.Client, host_id: str, identities: Collection[str]) -> None:
    for identity in identities:
        await _send(client, methods.USER_DELETE, "not found", name=f"{identity}-{host_id}")
    if "host" in identities:
        await _send(client, methods.ROLE_DELETE, "not found", role=f"kvstore:host-{host_id}")


async def revoked(client: aio.Client) -> dict[str, int]:
    """Returns, by label, the Unix time up to which certificates are revoked."""
    return revocations((await client.caller.read(methods.ROLE_LIST, methods.ROLE_LIST.request())).roles)


async def revoked_forever(client: aio.Client, labels: Collection[str]) -> dict[str, int]:
    """Returns the entries of revoked() for those labels that a removal has ended, without listing every host's role."""
    roles = await asyncio.gather(*(_role(client, revocation_role(label, FOREVER_S)) for label in labels))
    return {label: FOREVER_S for label, role in zip(labels, roles, strict=True) if role is not None}


async def revoke(client: aio.Client, labels: Iterable[str], until_s: int = FOREVER_S) -> None:
    for label in labels:
        await _send(client, methods.ROLE_ADD, "already exists", name=revocation_role(label, until_s))


def issued_so_far_s(labels: Iterable[str], revoked_until: Mapping[str, int]) -> int:
    """Returns the Unix time for a revocation of existing certificates that lets new ones be valid immediately.
    Certificates are backdated by an hour, so half an hour allows for a clock that is wrong in either direction."""
    earlier = (until_s + 1 for label in labels if (until_s := revoked_until.get(label, 0)) < FOREVER_S)
    return max([int(time.time()) - 1800, *earlier])


async def _role(client: aio.Client, name: str) -> AuthRoleGetResponse | None:
    try:
        return await client.caller.read(methods.ROLE_GET, methods.ROLE_GET.request(role=name))
    except aio.ClientError as error:
        if not error.message.endswith("role name not found"):
            raise
        return None


async def _add_user(client: aio.Client, user: str, roles: Iterable[str]) -> None:
    await _send(client, methods.USER_ADD, "already exists", name=user, options={"no_password": True})
    for role in roles:
        await _send(client, methods.USER_GRANT_ROLE, user=user, role=role)


async def _add_role(client: aio.Client, role: str, grants: Iterable[Grant]) -> None:
    await _send(client, methods.ROLE_ADD, "already exists", name=role)
    for grant in grants:
        key, end = grant.key.encode(), b""
        if grant.is_prefix:
            key, end = (key, key[:-1] + bytes([key[-1] + 1])) if key else (b"\0", b"\0")
        permission = {"permType": grant.kind.upper(), "key": key, "range_end": end}
        await _send(client, methods.ROLE_GRANT_PERMISSION, name=role, perm=permission)


async def _send(client: aio.Client, method: methods.Method[Any, Any], done: str = "", **fields: Any) -> None:
    """Sends an idempotent change, which is retried like a read. An error that ends with `done` means success."""
    try:
        await client.caller.read(method, method.request(**fields))
    except aio.ClientError as error:
        if not done or not error.message.endswith(done):
            raise
