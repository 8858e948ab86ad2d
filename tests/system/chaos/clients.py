"""The clients of one run. They run in a separate process, so that neither fault injection nor the checks of another
run delay them.

The process records what the clients observe. It checks that history after the cluster has been removed, while the next
run is already in progress.
"""

import asyncio
import contextlib
import multiprocessing
from collections import Counter
from dataclasses import replace
from random import Random

from kvstore.client.endpoints import parse_endpoints
from kvstore.client.errors import ClientError
from kvstore.client.rpc.methods import HASH_KV
from kvstore.guarantees.all_checkers import find_violations
from kvstore.guarantees.history import Violation
from kvstore.guarantees.recording import Recording, RevisionLog
from kvstore.guarantees.session import Session
from kvstore.guarantees.traffic import Traffic
from kvstore.pb import etcdserverpb_pb2 as pb
from tests.system.chaos.findings import OPERATIONS_MIN, Findings, Target, effective_faults
from tests.system.chaos.go_client import call_as_go_does
from tests.system.chaos.known_bugs import kinds
from tests.system.chaos.machines import load_factor

CONVERGENCE_LIMIT_S = 20.0
"""After the last write, every watch must have received it and all members must have the same hash within this time."""


class Clients:
    """The run's handle on the client process. Each asynchronous method raises any Violation that the process raises."""

    def __init__(self, folder, seed, think_s, *, routing):
        """If `routing` is true, the clients send HTTP requests through proxies (routing.py)."""
        context = multiprocessing.get_context("fork")
        self._pipe, child_pipe = context.Pipe()
        self._response_count = context.Value("Q", 0)
        self._process = context.Process(
            target=_serve,
            args=(child_pipe, self._response_count, folder, seed, think_s, routing),
            daemon=True,
        )
        self._process.start()
        child_pipe.close()

    async def begin(self, target):
        await self._call("begin", target)

    def have_enough_responses(self):
        """Returns whether enough requests have received a response for the run to count."""
        return self._response_count.value >= OPERATIONS_MIN

    async def end(self, members):
        """Stops the traffic, and checks that all watches and the endpoints in `members` have the complete history."""
        await self._call("end", members)

    async def read_again(self):
        """Checks that every member still has the history."""
        await self._call("read_again")

    async def check_history(self, size, earlier_violation, fault_times):
        """Checks the complete history, kills the process, and returns the Findings.

        `size` is the number of members. `earlier_violation` is a Violation that the run has already raised, or None.
        `fault_times` has the monotonic time at which each fault began.
        """
        findings = await self._call("check_history", size, earlier_violation, fault_times)
        self.kill()
        return findings

    def kill(self):
        self._process.kill()
        self._process.join()

    async def _call(self, name, *arguments):
        """Calls the method `name` of _Traffic or Routing in the client process."""
        self._pipe.send((name, arguments))
        result = await asyncio.to_thread(self._pipe.recv)
        if isinstance(result, Violation):
            raise result
        return result


def _serve(pipe, response_count, folder, seed, think_s, routing):
    async def serve():
        if routing:
            from tests.system.chaos.routing import Routing  # slow to import

            traffic = Routing(response_count, folder, seed, think_s)
        else:
            traffic = _Traffic(response_count, folder, seed, think_s)
        while True:
            name, arguments = await asyncio.to_thread(pipe.recv)
            try:
                result = await getattr(traffic, name)(*arguments)
            except Violation as violation:
                result = violation
            pipe.send(result)

    with contextlib.suppress(EOFError):
        asyncio.run(serve())


class _Traffic:
    """The implementation inside the client process. The public methods are those of Clients."""

    def __init__(self, response_count, folder, seed, think_s):
        self.folder, self.random = folder, Random(seed)
        self.target: Target
        self.session = Session(
            Traffic(self.random, RevisionLog(), think_s),
            Recording(response_count),
            lambda *endpoints: self.target.client(*endpoints),
        )

    async def begin(self, target):
        self.target = target
        await self.session.begin(self._client)

    def _client(self, number):
        proxy_endpoints = [self.target.relay] if self.target.relay and number % 4 == 1 else []
        client = self.target.client(*proxy_endpoints)
        if number % 2:
            call_as_go_does(client, self.random)
        return client

    async def end(self, members):
        self.target = replace(self.target, members=members)
        await self.session.end(members, load_factor() * CONVERGENCE_LIMIT_S)
        await self._check_hashes_equal()

    async def read_again(self):
        await self._check_hashes_equal()
        await self.session.read_again(self.target.members, load_factor() * CONVERGENCE_LIMIT_S)

    async def check_history(self, size, earlier_violation, fault_times):
        await self.session.close()
        findings = Findings()
        history = self.session.recording.history(self.session.log.revisions)
        violations = [
            *([earlier_violation] if earlier_violation else []),
            *find_violations(history, findings.counts),
        ]
        succeeded = [each for each in history.operations if each.succeeded]
        findings.effective_faults = effective_faults([each.returned_s for each in succeeded], fault_times)
        per_second = Counter(int(each.returned_s - history.operations[0].invoked_s) for each in succeeded)
        findings.rates = [per_second[second] for second in range(max(per_second, default=-1) + 1)]
        findings.violations = [str(each) for each in violations]
        findings.kinds = sorted(kinds(violations, history, size))
        if violations:
            (self.folder / "operations.txt").write_text("\n".join(map(str, history.operations)))
            (self.folder / "watches.txt").write_text("\n".join(map(str, history.watches)))
        return findings

    async def _check_hashes_equal(self):
        revision = self.session.log.last
        deadline = asyncio.get_running_loop().time() + load_factor() * CONVERGENCE_LIMIT_S
        while True:
            hashes = {}
            for member in self.target.members:
                async with self.target.client(member) as client:
                    [endpoint] = parse_endpoints(member)
                    request = pb.HashKVRequest(revision=revision)
                    with contextlib.suppress(ClientError):
                        response = await client.caller.at(endpoint, HASH_KV, request)
                        hashes[member] = (response.hash, response.compact_revision)
            if len(hashes) == len(self.target.members) and len(set(hashes.values())) == 1:
                return
            if asyncio.get_running_loop().time() > deadline:
                raise Violation("equal", f"(hash, compact revision) at revision {revision}: {hashes}")
            await asyncio.sleep(0.2)
