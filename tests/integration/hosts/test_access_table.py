"""The table of stolen hosts in SECURITY.md: what each identity can do, before and after its host is removed or
the secrets are replaced.

Every attempt ends as allowed or as refused. Any other outcome, such as a timeout, fails the test.
"""

import asyncio
import socket
import ssl
from dataclasses import replace
from datetime import timedelta
from functools import partial

import pytest

from kvstore import client as aio
from kvstore.client.endpoints import parse_endpoints
from kvstore.client.rpc import methods
from kvstore.hosts import invitations, joining
from kvstore.hosts.records import IDENTITIES, MEMBER, PLAIN, Refused
from kvstore.hosts.registrar import Registrar
from kvstore.rpc import Status
from kvstore.up.files import HostFiles
from kvstore.up.managed import join

TIMEOUT_S = 20


class PeerClosed(Exception):
    """The peer port has closed the connection instead of responding. It checks a certificate's name and revocation
    after the handshake, where it sends no alert."""


REFUSALS = (aio.PermissionDenied, aio.Unauthenticated, aio.NoUserName, aio.Unimplemented, PeerClosed)
"""A member's certificate names no user, and for a join token, the member implements no service but enrollment."""


def keys_by_name(own_id, other_id):
    """Returns a key below each prefix. The keys are spelled out, so that the table does not follow a changed grant."""
    return {
        "application": "app/password",
        "other application": "other/password",
        "services": "/kvstore/services/web/1",
        "routes": "/kvstore/routes/web/shop.example/",
        "certificates": "/kvstore/certificates/accounts/ca",
        "restart lock": "/kvstore/member-restart/1",
        "cluster": "/kvstore/hosts/cluster",
        "settings": "/kvstore/hosts/settings",
        "own record": f"/kvstore/hosts/records/{own_id}",
        "own status": f"/kvstore/hosts/status/{own_id}",
        "other record": f"/kvstore/hosts/records/{other_id}",
        "other status": f"/kvstore/hosts/status/{other_id}",
        "member lists": f"/kvstore/hosts/members/{other_id}",
        "removed": "/kvstore/hosts/removed",
        "tokens": "/kvstore/hosts/tokens/1",
        "issued": "/kvstore/hosts/issued/clients/app",
        "private": "/kvstore/hosts/private/ca",
    }


def read(*names):
    return {f"read {name}" for name in names}


def readwrite(*names):
    return read(*names) | {f"write {name}" for name in names}


ALL_KEYS = list(keys_by_name("", ""))
ADMINISTRATION = {"add a member", "remove a member", "add a role", "grant a role"}
ALLOWED = {
    "router": read("services", "routes"),
    "proxy": read("services", "routes") | readwrite("certificates"),
    "announcer": readwrite("services", "routes"),
    "host": readwrite("services", "routes", "own status")
    | read("certificates", "cluster", "settings", "own record", "member lists")
    | {"renew its host"},
    "backup": read(*ALL_KEYS) | {"save a snapshot"},
    "admin": readwrite(*ALL_KEYS) | ADMINISTRATION | {"save a snapshot"},
    "member": {"use the peer port"},
    # The attempt to renew also has the plain host's own key, so it is a repeated join.
    "token": {"enroll a new host", "renew its host"},
    "application": readwrite("application"),
}
"""What each identity can do. It cannot do anything else."""


class Visitor:
    """Tries everything with one certificate. No attempt changes a value, a member or a role, even if it is allowed."""

    def __init__(self, site, tls, machine):
        self.site, self.tls, self.machine = site, tls, machine
        self.endpoint = parse_endpoints([site.url])[0]

    async def allowed(self):
        """Returns the names of the attempts that the cluster allows."""
        self.client, site = await self.site.client(self.tls), self.site
        peer_url = f"https://127.0.0.1:{site.ports.peer}"
        attempts = {
            "add a member": partial(
                self.send, methods.MEMBER_ADD, "already exists", peerURLs=[peer_url], isLearner=True
            ),
            "remove a member": partial(self.send, methods.MEMBER_REMOVE, "member not found", ID=1),
            "add a role": partial(self.send, methods.ROLE_ADD, "already exists", name="kvstore:host"),
            "grant a role": partial(
                self.send, methods.USER_GRANT_ROLE, "not found", user="none", role="root"
            ),
            "enroll a new host": partial(self.enroll, site.machine()),
            "renew its host": partial(self.enroll, self.machine),
            "renew another host": partial(self.enroll, site.first),
            "save a snapshot": self.save_snapshot,
            "use the peer port": partial(asyncio.to_thread, get_version, self.tls, site.ports.peer),
        }
        for name, text in keys_by_name(self.machine.id, site.first.id).items():
            key = text.encode()
            attempts[f"read {name}"] = partial(self.send, methods.RANGE, key=key)
            attempts[f"write {name}"] = partial(
                self.send, methods.PUT, "key not found", key=key, ignore_value=True, ignore_lease=True
            )
        return {name for name, attempt in attempts.items() if await self.is_allowed(attempt)}

    async def is_allowed(self, attempt):
        try:
            async with asyncio.timeout(TIMEOUT_S):
                await attempt()
        except REFUSALS:
            return False
        return True

    async def send(self, method, harmless_error="", **fields):
        """Sends a request. An error that ends with `harmless_error` shows that the request was authorized."""
        try:
            await self.client.caller.at(self.endpoint, method, method.request(**fields))
        except aio.ClientError as error:
            if not harmless_error or not error.message.endswith(harmless_error):
                raise

    async def enroll(self, machine):
        try:
            await self.client.caller.at(self.endpoint, joining.ENROLL, machine.applicant.request())
        except aio.ClientError as error:
            if error.code is Status.NOT_FOUND:  # the status for a removed host
                raise aio.PermissionDenied(error.message) from None
            raise

    async def save_snapshot(self):
        stream = self.client.caller.open_server_stream(
            self.endpoint, methods.SNAPSHOT, methods.SNAPSHOT.request()
        )
        try:
            await stream.next(TIMEOUT_S)
        finally:
            stream.cancel()


def get_version(tls, port):
    context = ssl.create_default_context(cafile=tls.ca_file)
    context.load_cert_chain(tls.cert_file, tls.key_file)
    with (
        socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as plain,
        context.wrap_socket(plain, server_hostname="127.0.0.1") as connection,
    ):
        try:
            connection.sendall(b"GET /version HTTP/1.1\r\nHost: peer\r\n\r\n")
            response = connection.recv(4096)
        except ssl.SSLEOFError, ConnectionResetError, BrokenPipeError:
            response = b""
    if not response:
        raise PeerClosed
    assert response.startswith(b"HTTP/1.1 200 ")


@pytest.mark.slow
async def test_each_identity_can_do_only_what_it_needs_and_nothing_after_its_removal(site):
    token = await site.token()
    hosts = {
        PLAIN: await site.machine("web").join(token),
        MEMBER: await site.machine("second", "127.0.0.2").join(await site.token(MEMBER)),
    }
    visitors = {
        (role, identity): Visitor(site, machine.tls(identity), machine)
        for role, machine in hosts.items()
        for identity in IDENTITIES[role]
    }
    visitors["no host", "token"] = Visitor(site, site.tls_of(token), hosts[PLAIN])
    visitors["no host", "application"] = Visitor(site, await site.add_application("app"), hosts[PLAIN])
    expected = {(role, identity): ALLOWED[identity] for role, identity in visitors}
    assert {name: await visitor.allowed() for name, visitor in visitors.items()} == expected

    for machine in hosts.values():
        await site.first.kvctl(f"host remove {machine.reply.name}")
    expected |= {(role, identity): set() for role, identity in visitors if role in hosts}
    expected["no host", "token"] = {"enroll a new host"}
    assert {name: await visitor.allowed() for name, visitor in visitors.items()} == expected


@pytest.mark.slow
async def test_no_identity_can_connect_after_a_backup_is_restored_with_new_secrets(site):
    first, token = site.first, await site.token(MEMBER)
    plain = await site.machine("web").join(await site.token())
    leaked = [site.tls_of(token), await site.add_application("app")]
    leaked += [*map(first.tls, IDENTITIES[MEMBER]), *map(plain.tls, IDENTITIES[PLAIN])]
    await first.kvctl("snapshot save backup.db")
    first.member.stop()
    successor = site.machine()
    await first.kvctl(
        f"host recover --new-secrets --from=backup.db --secret-file={first.path}/cluster.secret "
        f"--dir={successor.path} --address=127.0.0.1"
    )
    files = HostFiles(successor.path)
    await successor.start_member(files.state().member)

    for port in (site.ports.client, site.ports.peer):
        get_version(successor.tls("member"), port)
        for tls in leaked:  # The new CA's certificate is public, so it is the member that must refuse.
            with pytest.raises((ssl.SSLError, PeerClosed)) as refusal:
                get_version(replace(tls, ca_file=successor.tls("member").ca_file), port)
            assert refusal.type is not ssl.SSLCertVerificationError
    with pytest.raises(Refused, match="before the cluster's CA was replaced"):
        await join.attempt(files, join.Join(token.text()))

    admin = await site.client(successor.tls("admin"))
    registrar = Registrar(admin, files.secret(), files.state().id, successor.path / "copy.json")
    async with registrar.serving(successor.path / "registrar.sock"):
        new_token = await invitations.create(admin, files.secret(), PLAIN, timedelta(hours=1))
        await plain.join(new_token)
        assert await Visitor(site, plain.tls("host"), plain).allowed() == ALLOWED["host"]
        # A token from before a recovery that has kept the CA still reaches the registrar.
        with pytest.raises(Refused, match="has a member"):
            await join.attempt(files, join.Join(replace(new_token, generation=1).text()))
