"""A session: one simulated client, which makes one call after another and records each in the history.

Workloads are generators. They yield what they wait for, and are resumed with the result:

    operation = yield session.call(request)
    yield session.sleep(seconds)

A session calls one member, and switches to the next after an error or a timeout.
"""

from kvstore.guarantees.history import FOREVER, Operation
from kvstore.member.api.access import REQUESTS
from tests.simulation.member.rpc import UNKNOWN
from tools.launcher.calls import response_class

# A request type maps to its first path.
PATHS = {request: path for path, request in reversed(REQUESTS.items())}


class Session:
    """One client, which talks to one member at a time."""

    def __init__(self, clients, name):
        self.clients, self.name, self.simulator = clients, name, clients.simulator
        self.random = self.simulator.random
        self.member = self.random.randint(1, clients.servers.count)

    def switch_member(self):
        self.member = self.member % self.clients.servers.count + 1

    def sleep(self, seconds):
        return lambda resume: self.simulator.schedule(seconds, lambda: resume(None))

    def think(self):
        """Sleeps for a random think time."""
        return self.sleep(self.random.expovariate(1 / self.clients.options.think_s))

    def call(self, request):
        """Makes a unary call. The result is the Operation, whose outcome is unknown if the call timed out."""
        path, response_type = PATHS[type(request)], response_class(type(request))
        simulator, clients = self.simulator, self.clients
        operation = Operation(
            self.name, simulator.next_order(), FOREVER, request, invoked_s=simulator.now, error=UNKNOWN
        )
        clients.history.operations.append(operation)
        data = request.SerializeToString()
        timeout_s = self.random.choice((0.3, 1.0, 2.0))

        def start(resume):
            waiting = [resume]

            def end():
                if simulator.is_traced:
                    simulator.trace(f"n{self.member} {operation}")
                if operation.error not in ("", "Compacted", "KeyNotFound", "LeaseNotFound"):
                    self.switch_member()
                waiting.pop()(operation)

            def on_reply(reply):
                if not waiting:
                    return
                operation.error = reply.error
                if reply.error != UNKNOWN:
                    operation.returned, operation.returned_s = simulator.next_order(), simulator.now
                if not reply.error:
                    operation.response = response_type.FromString(reply.message)
                    operation.revision = operation.response.header.revision
                    operation.response.ClearField("header")
                    clients.known_revision = max(clients.known_revision, operation.revision)
                end()

            pending_call = clients.servers.unary(self.member, path, data, on_reply)

            def time_out():
                if waiting:
                    pending_call.cancelled = True
                    end()

            simulator.schedule(timeout_s, time_out)

        return start
