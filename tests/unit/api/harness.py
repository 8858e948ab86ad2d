"""Runs the services of api/ behind authentication, without a network or a Raft log."""

from itertools import count
from typing import Literal

from kvstore.member.api.access import RULES
from kvstore.member.api.context import Context, simple_tokens
from kvstore.member.api.services.hints import DelayedProposals, Hints
from kvstore.member.api.services.lease import LeaseService
from kvstore.member.api.services.readiness import InstanceExpiry, ReadinessService
from kvstore.member.api.services.watch import WatchService
from kvstore.member.api.space_alarm import SpaceAlarm
from kvstore.member.commands import Kind, encode_batch
from kvstore.member.settings.config import load
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.authpb_pb2 import Permission
from kvstore.pb.internal_pb2 import TokenGrant
from kvstore.rpc import StreamMethod, UnaryMethod
from tests.support.fakes import FakeCall
from tests.unit.api.replication import intercepted_driver, leading_lease_manager
from tests.unit.state.harness import Replica

User = Literal["nobody", "root", "reader", "writer", "both", "idle", "forged"]
STREAMS = ("RangeStream", "Snapshot", "Observe", "Health/Watch", "Info", "Hints")


class Echo:
    """Handles a stream by sending each message back."""

    def __init__(self, call):
        self.call = call
        self.heard = []

    def message(self, data):
        self.call.send(data)

    def half_closed(self):
        self.heard.append("half closed")

    def cancelled(self):
        self.heard.append("cancelled")

    def drained(self):
        self.heard.append("drained")


def ask(service, path, request, metadata=None):
    """Calls a unary method of a service, through the guard, which authenticates and authorizes calls."""
    call = FakeCall(metadata)
    service._context.guard.wrap(service.methods())[path].handler(call, request.SerializeToString())
    return call


class ServiceHarness:
    """The Context that services need, built on a replica. Proposals are applied immediately, and deferred work waits
    in `due`.
    """

    step_s = 1.0
    """The duration in seconds of each step of a long call, which exceeds a time slice."""

    def __init__(self, replica, flags=(), **options):
        """`options` are passed to Context."""
        self.now = 0.0
        self.replica = replica
        replica.machine.meter.clock = count(0.0, self.step_s).__next__
        replica.step_s, self.due = self.step_s, replica.due
        self.read_fails = None  # the error with which linearizable reads fail, if any
        driver = intercepted_driver(
            replica.machine, lambda: self.now, lambda *write: self._propose(*write), self._read
        )
        ids = {"cluster_id": 0x8CC6_E2B9_1A77_0A4F, "member_id": 1}
        timing = {"now": lambda: self.now, "call_later": self._call_later}
        options = {
            "delete_many": lambda deletion: deletion.propose(deletion.done),
            "unsent_bytes": lambda: 0,
            "space_alarm": SpaceAlarm(driver, replica.machine, auto_disarm=False),
            "expiries": lambda: (),
            **options,
        }
        self.context = Context(load(flags, {}), driver, replica.machine, **ids, **timing, **options)

    def _call_later(self, delay_s, call):
        self.due.append(call)

    def _read(self, done):
        done(self.read_fails)

    def _propose(self, kind, payload, done):
        machine, index = self.replica.machine, len(self.replica.log) + 1
        entry = encode_batch([(kind, payload)], origin=1, incarnation=1, sequence=index)
        self.replica.log.append(entry)
        while machine.applied_index < index:
            outcomes = machine.apply(index, 1, entry)
        done(outcomes[0])

    def run(self):
        """Runs callbacks until none is left. Returns how many ran."""
        callback_count = 0
        while self.due:
            callback_count += 1
            self.due.popleft()()
        return callback_count


class ApiHarness(ServiceHarness):
    """All services, with a user for each set of roles. The roles "reads" and "writes" permit the keys [a, c)."""

    step_s = 0.0  # no call exceeds its time slice, so each one completes immediately

    def __init__(self, directory, random, *, budget=None, enabled=True, certificates=False):
        """`enabled` turns authentication on. With `certificates`, a client certificate's common name is its user."""
        self.reads = []
        self.answers_reads = True  # if False, the callbacks of linearizable reads wait in `reads`
        self.proposed = []
        self.waiting = []  # the callbacks of `proposed`
        self.timers = []
        replica, config = Replica(directory, budget=budget), load([], {})
        machine, tokens = replica.machine, simple_tokens(config, replica.machine, lambda: self.now, random)
        super().__init__(replica, tokens=tokens, certificates=certificates)
        self._create_users()
        self.guard = self.context.guard
        self.lease_manager = lease_manager = leading_lease_manager(self.context)
        self.watches = WatchService(self.context, random)
        leases = LeaseService(self.context, lease_manager, random).methods()
        self.echoes = []
        services = {
            path: StreamMethod(self._echo)
            if path.endswith(STREAMS)
            else UnaryMethod(lambda call, data: call.reply(data))
            for path in (*RULES, "/etcdserverpb.KV/Forgotten")
        }
        services.update(self.watches.methods())
        hint_senders = (
            Hints(machine, self.due.append),
            DelayedProposals(self.context.driver, self.context.call_later),
        )
        self.instance_expiry = InstanceExpiry(machine, *hint_senders)
        self.readiness = ReadinessService(self.context, lease_manager, *hint_senders, random)
        # Keep the echo for Hints, because the real method sends nothing until there is an announcement.
        hints = services["/kvstore.v1.Readiness/Hints"]
        services.update({**self.readiness.methods(), "/kvstore.v1.Readiness/Hints": hints})
        for path in ("/etcdserverpb.Lease/LeaseKeepAlive", "/etcdserverpb.Lease/LeaseLeases"):
            services[path] = leases[path]
        self.methods = self.guard.wrap(services)
        if enabled:
            self.replica.do(Kind.AUTH_ENABLE, pb.AuthEnableRequest())
        self.tokens = {name: self.token(name) for name in machine.auth.users} if enabled else {}
        machine.turn()

    def _create_users(self):
        do = self.replica.do
        for role, kind in (("reads", Permission.READ), ("writes", Permission.WRITE)):
            do(Kind.ROLE_ADD, pb.AuthRoleAddRequest(name=role))
            keys = Permission(permType=kind, key=b"a", range_end=b"c")
            do(Kind.ROLE_GRANT_PERMISSION, pb.AuthRoleGrantPermissionRequest(name=role, perm=keys))
        users = {"root": "root", "reader": "reads", "writer": "writes", "both": "reads writes", "idle": ""}
        for name, roles in users.items():
            do(Kind.USER_ADD, pb.AuthUserAddRequest(name=name))
            for role in roles.split():
                do(Kind.USER_GRANT_ROLE, pb.AuthUserGrantRoleRequest(user=name, role=role))
        self.replica.grant(5)
        self.replica.put(b"a", b"1", lease=5)

    def token(self, name):
        auth = self.replica.machine.auth
        before = set(auth.tokens)
        grant = TokenGrant(user=name, revision=auth.revision, letters=name)
        self.replica.do(Kind.TOKEN_GRANT, grant)
        (token,) = set(auth.tokens) - before
        return token

    def _call_later(self, delay_s, call):
        self.timers.append((delay_s, call))

    def _propose(self, kind, payload, done):
        self.proposed.append((kind, payload))
        self.waiting.append(done)

    def _read(self, done):
        if self.answers_reads:
            done(self.read_fails)
        else:
            self.reads.append(done)

    def _echo(self, call):
        self.echoes.append(Echo(call))
        return self.echoes[-1]

    def metadata(self, user):
        if user == "nobody":
            return {}
        return {"token": self.tokens.get(user, "forged.1")}

    def call(self, user, path, request):
        """Calls a method. Returns the error text if authentication rejects the call, and "" otherwise."""
        self.proposed.clear()
        call = self.begin(self.metadata(user), path, request)
        if call.ended is not None and call.ended[0]:
            return call.ended[1]
        assert call.sent or self.proposed, "the call was neither answered nor refused"
        if path == "/etcdserverpb.Watch/Watch":
            response = pb.WatchResponse.FromString(call.sent[0])
            return response.cancel_reason.partition(" desc = ")[2]
        return ""

    def begin(self, metadata, path, request, common_name=""):
        call = FakeCall(metadata, common_name)
        method = self.methods[path]
        if isinstance(method, UnaryMethod):
            method.handler(call, request.SerializeToString())
        else:
            self.handler = method.opener(call)
            self.handler.message(request.SerializeToString())
        return call
