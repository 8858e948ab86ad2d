"""A managed cluster of real members, whose registrars run in the test's event loop."""

import asyncio
import contextlib
from dataclasses import replace
from datetime import timedelta

import pytest

from kvstore import client as aio
from kvstore.certs import settings
from kvstore.certs.cluster import create_clients, create_cluster
from kvstore.certs.directory import Directory
from kvstore.certs.names import Member
from kvstore.client.rpc import methods
from kvstore.client.tls import from_directory
from kvstore.hosts import channel, founding, invitations, joining, store
from kvstore.hosts.records import IDENTITIES, MEMBER, PLAIN, STATUSES, HostStatus
from kvstore.hosts.registrar import Registrar
from kvstore.shared.system.durable import write_file
from kvstore.version import VERSION
from tests.support.programs import run_kvctl
from tools.launcher.ports import free_ports
from tools.launcher.process import Process
from tools.launcher.programs import KVSTORE, clean_environment

SECRET, PROXY_SECRET = "5e" * 32, "9a" * 32
YEAR = timedelta(days=365)


def new_keys():
    return {identity: joining.new_key() for identity in IDENTITIES[MEMBER]}


class Machine:
    """The files of one host, and what its agent would do."""

    def __init__(self, site, name, address="127.0.0.1", **fields):
        self.site = site
        self.applicant = joining.Applicant(joining.new_key(), new_keys(), name, address, **fields)
        self.id = joining.host_id(self.applicant.id_key)
        self.path = site.path / ("long" * 25) / self.id  # longer than a socket's address may be
        self.path.mkdir(parents=True)

    def save(self, reply):
        self.reply = reply
        for identity, certificate in reply.certificates.items():
            directory, kind = (
                self.path / "identity" / identity,
                "member" if identity == "member" else "client",
            )
            directory.mkdir(parents=True, exist_ok=True)
            write_file(directory / "ca.crt", reply.trusted.encode())
            write_file(directory / f"{kind}.crt", certificate.encode())
            write_file(directory / f"{kind}.key", self.applicant.keys[identity].encode())
        (self.path / "host.json").write_text(f'{{"id": "{self.id}"}}')
        if reply.cluster_secret:
            (self.path / "cluster.secret").write_text(reply.cluster_secret)
        identity = "admin" if reply.role == MEMBER else "host"
        context = f"    endpoints: {','.join(reply.endpoints)}\n    certs-dir: identity/{identity}\n"
        (self.path / "kvctl.yaml").write_text(f"current-context: up\ncontexts:\n  up:\n{context}")
        return self

    def tls(self, identity):
        directory = self.path / "identity" / identity
        if identity == "member":
            return aio.Tls(*(str(directory / name) for name in ("ca.crt", "member.crt", "member.key")))
        return from_directory(directory)

    async def client(self, identity):
        return await self.site.client(self.tls(identity), list(self.reply.endpoints))

    async def join(self, token):
        return self.save(await joining.join(token, self.applicant))

    async def renew(self):
        self.applicant = replace(self.applicant, keys=new_keys())
        return self.save(await joining.renew(self.tls("host"), [self.site.url], self.applicant))

    async def follow(self):
        """Takes the cluster's present CAs, and confirms them."""
        cluster = (await self.site.fleet()).cluster
        for path in self.path.glob("identity/*/ca.crt"):
            write_file(path, cluster.bundle.encode())
        if self.reply.issuer != cluster.signer:
            await self.renew()
        async with aio.Client(self.site.url, tls=self.tls("host")) as client:
            await client.put(
                STATUSES + self.id, HostStatus(VERSION, cluster.fingerprints, self.reply.issuer).encode()
            )

    async def start_member(self, variables=None):
        environment = clean_environment() | dict(variables or self.reply.member_settings)
        environment["ETCD_CERTS_DIR"] = str(self.path / "identity/member")
        environment[channel.SOCKET_VARIABLE] = str(self.path / "registrar.sock")
        command = [*KVSTORE, f"--data-dir={self.path}/member.etcd"]
        self.member = Process(self.id, "", command, self.path / "log", options={"env": environment})
        self.member.start()
        self.site.members.callback(self.member.close)
        await asyncio.to_thread(self.member.wait_output, "ready to serve client requests")
        self.applicant = replace(self.applicant, has_member_data=True)

    async def start_registrar(self):
        self.admin = await self.client("admin")
        self.registrar = Registrar(self.admin, SECRET, self.id, self.path / "copy.json")
        await self.site.stack.enter_async_context(self.registrar.serving(self.path / "registrar.sock"))

    async def kvctl(self, line, status=0):
        """Returns stdout and stderr."""
        variables = {"KVCTL_CONFIG": str(self.path / "kvctl.yaml")}
        code, out, err = await asyncio.to_thread(run_kvctl, line.split(), variables=variables)
        assert code == status, out + err
        return out.decode(), err.decode()


class Site:
    """An adopted cluster. `first` is the host of its first member."""

    def __init__(self, path, members, stack):
        self.path, self.members, self.stack = path, members, stack

    async def start(self):
        self.ports, self.first = settings.Ports(*free_ports(2)), self.machine("first", held=["clients/root"])
        self.url, first = f"https://127.0.0.1:{self.ports.client}", self.first
        certs = Directory(first.path / "certs")
        member, root = create_cluster(certs, [Member("local", ("127.0.0.1",))], self.ports, YEAR, YEAR)
        create_clients(certs, ["announcer", "proxy"], YEAR)
        (first.path / "identity").mkdir()
        (first.path / "identity/member").symlink_to(member.path)
        await first.start_member(settings.read(member))
        self.root = await self.client(from_directory(root.path))
        for method, fields in (
            (methods.USER_ADD, {"name": "root", "options": {"no_password": True}}),
            (methods.USER_GRANT_ROLE, {"user": "root", "role": "root"}),
            (methods.AUTH_ENABLE, {}),
        ):
            await self.root.caller.write(method, method.request(**fields))
        await founding.import_ca(
            self.root, certs, SECRET, PROXY_SECRET, self.ports, {"a": "b"}, {"password": "hunter2"}
        )
        (certs.path / "ca.key").unlink()
        await first.save(await founding.enroll_locally(self.root, SECRET, first.applicant)).start_registrar()
        self.admin = first.admin

    def machine(self, name="web", address="127.0.0.1", **fields):
        return Machine(self, name, address, **fields)

    async def client(self, tls, endpoints=None):
        client = aio.Client(endpoints or self.url, tls=tls, timeout_s=20, wait_for_endpoints=False)
        return await self.stack.enter_async_context(client)

    async def token(self, role=PLAIN, valid_for=YEAR):
        return await invitations.create(self.admin, SECRET, role, valid_for)

    def tls_of(self, token):
        """Returns the TLS settings of a client that presents a join token."""
        ca, pair = self.path / "ca", self.path / token.id
        ca.write_text(token.trusted)
        pair.write_text(token.certificate + token.key)
        return aio.Tls(str(ca), str(pair), str(pair))

    async def add_application(self, name):
        """Adds a user who may read and write the prefix NAME/, and returns the user's TLS settings."""
        for line in (
            f"certs create-client {name}",
            f"user add {name} --no-password",
            f"role add {name}",
            f"role grant-permission {name} readwrite {name}/ --prefix",
            f"user grant-role {name} {name}",
        ):
            await self.first.kvctl(line)
        return from_directory(self.first.path / "certs/clients" / name)

    async def fleet(self):
        return await store.load(self.admin)

    async def users(self):
        return set((await self.admin.caller.read(methods.USER_LIST, methods.USER_LIST.request())).users)


@pytest.fixture
async def site(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with contextlib.ExitStack() as members:
        async with contextlib.AsyncExitStack() as stack:
            site = Site(tmp_path, members, stack)
            await site.start()
            yield site
