"""What `kvctl up` passes to the supervisor, the description of each part's process, and the code that starts it."""

import marshal
import os
import signal

from kvstore.up.kinds import Given

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
DESCRIPTORS = "/proc/{pid}/fd/"
"""Stands for the directory of a part's own descriptors in its command and environment. /proc/self would not work in the
part's child processes."""
_PR_SET_PDEATHSIG, _PR_SET_NO_NEW_PRIVS = 1, 38


class Launch:
    """What the command line has decided for the whole run. It is plain data, which pack() passes through exec."""

    def __init__(self, directory: str) -> None:
        self.directory = directory
        self.lock = -1  # the descriptor of the lock file, which also gets a summary of the state
        self.is_new = False  # whether the run fails if the member cannot start
        self.is_first_start = False  # whether the directory has never been used
        self.warnings: list[str] = []
        self.starts_quietly = False  # whether the member's info lines are omitted until the host has started
        self.greeting = ""  # logged when all parts are ready for the first time
        self.engine = ""
        self.awaited_path = ""  # `engine` is used only once this path exists.
        self.podman_engine = ""  # the URL that is used until then, once Podman's socket has been found
        self.given = Given()
        self.setup: list[str] = []  # the name and address for the setup of a new cluster, if that is pending
        self.proxy_flags: list[str] = []  # empty without a proxy
        self.has_https_flag = False
        self.hold_s: float | None = None  # the proxy's --hold; None without a proxy
        self.has_stop_delay = False  # whether the proxy has a --stop-delay
        self.sockets: dict[str, list[int]] = {}  # the listening sockets for each of the proxy's flags
        self.awaited_status_port: list[tuple[str, int]] = []  # its address, until it has been opened
        self.confined_state = ""  # the proxy's state directory, if the proxy runs as another user

    @property
    def current_engine(self) -> str:
        """The URL of the engine whose containers are announced now, or ""."""
        return self.podman_engine if self.awaited_path else self.engine

    def pack(self) -> bytes:
        return marshal.dumps(vars(self) | {"given": vars(self.given)})

    def unpack(self, packed: bytes) -> None:
        attributes = marshal.loads(packed)
        vars(self.given).update(attributes.pop("given"))
        vars(self).update(attributes)

    def descriptors(self) -> list[int]:
        return [self.lock, *(number for numbers in self.sockets.values() for number in numbers)]


class Program:
    """How to run a part. `read_at_start` is the content of a file that the part does not reload."""

    def __init__(
        self, name: str, command: list[str], environment: dict[str, str], read_at_start: object = None
    ) -> None:
        self.name, self.command, self.environment = name, command, environment
        self._read_at_start = read_at_start
        self.user_id: int | None = None  # the user and group, unless they are those of the supervisor
        self.sockets: list[int] = []  # the sockets that it inherits
        self.paths: dict[int, str] = {}  # the path that each other inherited descriptor stands for
        self.copies: list[int] = []  # those of `paths` that are in-memory copies
        self.appended: dict[int, str] = {}  # the pipes whose output the supervisor appends to a file

    def definition(self) -> object:
        """Returns a value that differs between two programs if changing from one to the other needs a restart."""
        return [*self.command], {**self.environment}, self._read_at_start

    def close(self) -> None:
        """Closes the descriptors that only this program uses."""
        for descriptor in (*self.paths, *self.appended):
            os.close(descriptor)

    def spawn(self, output: int) -> int:
        """Starts a process that the kernel kills when this process dies, and returns its ID. Raises OSError."""
        parent = os.getpid()
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)  # The child must not run our handlers.
        try:
            if pid := os.fork():
                return pid
            try:
                self._execute(output, parent)
            except Exception as error:
                os.write(output, f"cannot run {self.command[0]}: {error}\n".encode())
            finally:
                os._exit(127)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def _execute(self, output: int, parent: int) -> None:
        import ctypes  # only in the child, and before it gives up its privileges

        def prctl(option: int, value: int) -> None:
            ctypes.CDLL(None).prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0)))

        os.setsid()  # Otherwise Ctrl-C would stop all parts concurrently.
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(output, 1)
        os.dup2(output, 2)
        for descriptor in (*self.sockets, *self.paths):
            os.set_inheritable(descriptor, True)
        for number in STOP_SIGNALS:
            signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        own = DESCRIPTORS.format(pid=os.readlink("/proc/self"))
        if self.user_id is not None:
            os.chdir("/")
            os.setgroups([])
            os.setgid(self.user_id)
            os.setuid(self.user_id)
            prctl(_PR_SET_NO_NEW_PRIVS, 1)
        prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)  # after setuid(), which clears it
        environment = {name: value.replace(DESCRIPTORS, own) for name, value in self.environment.items()}
        environment["WATCHDOG_PID"] = str(os.getpid())
        if os.getppid() == parent:
            os.execve(self.command[0], [word.replace(DESCRIPTORS, own) for word in self.command], environment)

    def refresh_copies(self) -> list[str]:
        """Updates the copies of the files that have changed. Returns a warning for each file that cannot be read."""
        warnings = []
        for copy in self.copies:
            try:
                with open(self.paths[copy], "rb", buffering=0) as file:
                    content = file.read()
                if content != os.pread(copy, len(content) + 1, 0):
                    os.ftruncate(copy, os.pwrite(copy, content, 0))
            except OSError as error:
                warnings.append(
                    f"cannot read {self.paths[copy]}: {error.strerror}; the {self.name} uses its last content"
                )
        return warnings

    def with_real_paths(self, text: bytes, pid: int) -> bytes:
        """Replaces the paths of descriptors in the part's output with the paths that the operator knows."""
        prefix = DESCRIPTORS.format(pid=pid).encode()
        if prefix in text:
            for descriptor in sorted(self.paths, reverse=True):
                text = text.replace(b"%s%d" % (prefix, descriptor), os.fsencode(self.paths[descriptor]))
        return text
