"""All clients of a run."""

from tests.simulation.member.workloads import WorkloadSession


class Clients:
    """Starts the clients, and holds their shared state."""

    def __init__(self, simulator, options, servers, history):
        self.simulator, self.options, self.servers, self.history = simulator, options, servers, history
        self.running = 0  # clients whose workload has not ended
        self.is_stopping = False  # every workload ends after its current call
        self.known_revision = 1  # the highest revision in any response
        self.compact_revision = 0  # the highest revision that was compacted successfully
        self.streams = []
        self._value_count = 0

    def new_value(self):
        """Returns a value that is written only once, so that a version shows which call wrote it."""
        self._value_count += 1
        return b"v%d" % self._value_count + b"." * self.simulator.random.randint(0, self.options.value_bytes)

    def start(self):
        self.is_stopping = False
        for number, workload in enumerate(self.options.workloads[: self.options.sessions]):
            self._run(f"c{number}-{workload}", workload)
        if self.options.compaction_s:
            self._run("compactor", "compact")
        if self.options.quotas:
            self._run("quotas", "quota")
        if self.options.has_fleet:
            self._run("fleet", "fleet")

    def _run(self, name, workload):
        """Starts each call that the workload yields, and resumes it with the result."""
        generator = getattr(WorkloadSession(self, name), workload)()
        self.running += 1

        def resume(value):
            try:
                call = generator.send(value)
            except StopIteration:
                self.running -= 1
                return
            call(resume)

        self.simulator.schedule(self.simulator.random.uniform(0, 0.05), lambda: resume(None))
