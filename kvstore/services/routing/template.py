"""Writes the configuration file of any proxy from a template, checks it, and reloads the proxy.

    new set ─► render ─► same as the file? ─ yes ─► nothing to do
                             │ no
                             ▼
           check with {} ─► replace the file ─► check without {} ─► reload
                │ fails: the file is left as it is     │ fails: the old file is restored

In a check command, {} is replaced by the name of a temporary copy. A command without {} reads the real file, so it runs
after the file is replaced. Failed steps are retried with backoff, and the proxy keeps its configuration in the
meantime.

The proxy is also reloaded once at the start, because this process may have been stopped between a write and its reload.

An edited template is reloaded within a second. While it is invalid, the previous version stays in use.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import math
import os
import shlex
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

import jinja2

from kvstore.services.routing.host_names import ResolvedAddresses, identifier
from kvstore.services.routing.proxy_updater import ProxyError, ProxyUpdater, Reconciler, State, Update
from kvstore.shared.instance import Instance, split_address
from kvstore.shared.text_files import InvalidText, decode_text

COMMAND_S = 300.0  # a program may take minutes to restart
MAX_LOGGED_CHARACTERS = 2000  # limit for a command's output in the log

log = logging.getLogger(__name__)


class TemplateFailed(Exception):
    """The template cannot be read or rendered. The text names the file, the line if it is known, and the reason."""


@dataclass(frozen=True, slots=True)
class TemplateInstance(Instance):
    """An instance as it is passed to templates. `address` is the announced address, which may contain a host name."""

    ip_address: str = ""  # IP:PORT, for proxies that look up host names only when they start


def with_ip_addresses(pass_on: Update) -> Update:
    """Returns an update function that passes the instances on as TemplateInstances. Instances whose host name cannot be
    resolved are left out, because many proxies reject the entire file for one such name."""
    announced: dict[bytes, Instance] = {}

    def set_resolved(resolved: Sequence[Instance]) -> None:
        pass_on([TemplateInstance(**asdict(announced[one.key]), ip_address=one.address) for one in resolved])

    resolver = ResolvedAddresses(set_resolved)

    def update(instances: Sequence[Instance]) -> None:
        nonlocal announced
        announced = {one.key: one for one in instances}
        resolver.update(instances)

    return update


class _Loader(jinja2.FileSystemLoader):
    """Reads templates, and those that they include, in any encoding that decode_text() supports."""

    def get_source(
        self, environment: jinja2.Environment, template: str
    ) -> tuple[str, str, Callable[[], bool]]:
        _, path, is_current = super().get_source(environment, template)
        try:
            with open(path, "rb") as file:
                return decode_text(file.read()), path, is_current
        except InvalidText as error:
            raise TemplateFailed(f"{path}, {error}") from None


def load(path: str) -> jinja2.Template:
    """Reads and compiles the template. Raises TemplateFailed."""
    folder, name = os.path.split(os.path.abspath(path))
    environment = jinja2.Environment(
        loader=_Loader(folder, encoding="latin-1"),  # never fails, so _Loader gets to decode the file
        undefined=jinja2.StrictUndefined,
        keep_trailing_newline=True,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters["host"] = lambda address: split_address(address)[0]
    environment.filters["port"] = lambda address: split_address(address)[1]
    environment.filters["parse_json"] = json.loads
    environment.filters["identifier"] = identifier
    try:
        return environment.get_template(name)
    except jinja2.TemplateNotFound:
        what = "is a directory" if os.path.isdir(path) else "no such file"
        raise TemplateFailed(f"{path}: {what}") from None
    except jinja2.TemplateSyntaxError as error:
        raise TemplateFailed(f"{path}, line {error.lineno}: {error.message}") from None
    except OSError as error:
        raise TemplateFailed(f"{path}: {error}") from None


def instance_variables(services: Sequence[str], serving: Sequence[Instance]) -> dict[str, Any]:
    """Returns the variables `instances` (the ready instances), `draining` and `services` (the ready instances by
    service)."""
    ready = [one for one in serving if one.is_ready]
    by_service: dict[str, list[Instance]] = {name: [] for name in services}
    for one in ready:
        by_service[one.service].append(one)
    return {
        "instances": ready,
        "draining": [one for one in serving if not one.is_ready],
        "services": by_service,
    }


class TemplateWriter(Reconciler[State]):
    """Keeps a configuration file up to date from a template. A subclass supplies the variables other than `keys`."""

    retry_max_s = 30.0
    look_s = 1.0
    works_again = "the file is up to date again"

    def __init__(
        self,
        template: str,
        output: str,
        prefixes: Sequence[str] = (),
        *,
        check: str = "",
        reload: str = "",
        debounce: float = 0.05,
    ) -> None:
        """Loads the template. Raises TemplateFailed.

        `template` and `output` are paths. `prefixes` select the keys that the template receives. `check` and `reload`
        are optional shell commands. `debounce` is the minimum time between two writes, in seconds.
        """
        super().__init__(math.inf)  # the file needs no periodic rewrite
        self._path = template
        self._shown_output = output
        self._output = os.path.realpath(output)  # a symbolic link is kept, and its target replaced
        self._prefixes = prefixes
        self._check = check
        self._reload = reload
        self._debounce_s = debounce
        self._next_write_at = 0.0
        self._template = load(template)
        self._keys: dict[str, Mapping[str, str]] = {}  # the keys received so far, by prefix
        self._needs_reload = True

    def variables(self) -> dict[str, Any]:
        """Returns the template's variables. Before the instances are known, the lists are empty."""
        raise NotImplementedError

    def set_empty(self) -> None:
        """Sets a state without instances, which is written until the real state is known."""
        raise NotImplementedError

    def settled(self, at: float) -> None:
        """Reports that the file has the latest instances at the event loop time `at`."""
        self.on_settled(at)

    def render(self) -> str:
        """Renders the template with the current variables. Raises TemplateFailed."""
        keys = {key: value for found in self._keys.values() for key, value in found.items()}
        variables = self.variables()
        try:
            return self._template.render(variables, keys=keys)
        except Exception as error:  # a template can call methods, which may raise anything
            raise TemplateFailed(f"{self._template.name}: {error}") from None

    def set_keys(self, prefix: str, keys: Mapping[str, str]) -> None:
        self._keys[prefix] = keys
        self.changed.set()

    @property
    def _is_known(self) -> bool:
        """Whether all instances and keys that the template needs have been received."""
        return self.desired is not None and len(self._keys) >= len(self._prefixes)

    async def run(self) -> None:
        if self.desired is None and not self._prefixes and not os.path.exists(self._output):
            log.warning(
                "%s does not exist; writing it without instances until they are known", self._shown_output
            )
            self.set_empty()  # many proxies do not start without the file
        await super().run()

    async def converge(self, state: State, /) -> float:
        if self._is_known:  # otherwise the missing data sets `changed` when it arrives
            loop = asyncio.get_running_loop()
            # The first change is written immediately. Further changes within debounce_s are combined.
            await asyncio.sleep(max(0.0, self._next_write_at - loop.time()))
            self._next_write_at = loop.time() + self._debounce_s
            self.changed.clear()
            await self._write()
            self.all_is_well()
            if not self.changed.is_set():
                self.settled(loop.time())
        return self.interval_s

    async def write_once(self) -> bool:
        """Writes the file when instances and keys are known, and reloads. Returns whether that succeeded."""
        while not self._is_known:
            self.changed.clear()
            await self.changed.wait()
        try:
            await self._write()
        except ProxyError as error:
            log.warning("%s", error)
            return False
        return True

    def is_outdated(self) -> bool:
        """Reloads the template if its file has changed, and returns whether it was reloaded."""
        if self._template.is_up_to_date:
            return False
        try:
            self._template = load(self._path)
        except TemplateFailed as mistake:
            self.warn_once(f"{mistake}; continuing with the previous template")
            return False
        return True

    async def _write(self) -> None:
        """Renders and writes the file, and reloads the proxy if necessary. Raises ProxyError."""
        try:
            content = self.render().encode()
            if content != _read(self._output):
                await self._write_checked(content)
                self._needs_reload = True
        except (TemplateFailed, OSError) as error:
            raise ProxyError(f"{error}; the file is left as it is") from None
        if self._needs_reload and self._reload:
            # The output is not captured, because a daemon started by the command would keep the pipe open forever.
            await self._shell(self._reload, "reload", output=None)
            log.info("reloaded")
        self._needs_reload = False

    async def _write_checked(self, content: bytes) -> None:
        check, old = self._check, _read(self._output)
        with _file_beside(self._output, content) as new:
            if "{}" in check:
                await self._shell(check.replace("{}", shlex.quote(new)), "check")
            _replace(self._output, new)
        if check and "{}" not in check:
            try:
                await self._shell(check, "check")
            except BaseException:  # also if this task is cancelled during the check
                if old is None:
                    os.unlink(self._output)
                else:
                    with _file_beside(self._output, old) as new:
                        _replace(self._output, new)
                raise
        log.info("wrote %s", self._shown_output)

    async def _shell(self, command: str, what: str, output: int | None = asyncio.subprocess.PIPE) -> None:
        """Runs a shell command. If it fails, raises ProxyError with its output, labeled with `what` ("check" or
        "reload"). If `output` is None, the command inherits the output of this process."""
        process = await asyncio.create_subprocess_shell(
            command,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=output,
            stderr=output and asyncio.subprocess.STDOUT,
            start_new_session=True,
        )
        try:
            async with asyncio.timeout(COMMAND_S):
                captured, _ = await process.communicate()
        except TimeoutError:
            raise ProxyError(f"{what} {command!r} did not exit within {COMMAND_S:g} s") from None
        finally:
            if process.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, 9)
        if process.returncode != 0:
            text = " / ".join((captured or b"").decode(errors="replace").split("\n")).strip(" /")
            reason = f": {text[-MAX_LOGGED_CHARACTERS:]}" if text else ""
            raise ProxyError(f"{what} {command!r} failed with status {process.returncode}{reason}")


class TemplateUpdater(TemplateWriter[Sequence[Instance]], ProxyUpdater):
    """Writes a file from the services that were named on the command line, or only from keys."""

    def __init__(
        self,
        template: str,
        output: str,
        services: Sequence[str] = (),
        prefixes: Sequence[str] = (),
        **options: Any,
    ) -> None:
        """See TemplateWriter for the arguments other than `services`."""
        super().__init__(template, output, prefixes, **options)
        self._services = services
        self._resolve = with_ip_addresses(self.set_desired)
        if not services:
            self.desired = ()  # there are no services to wait for

    def update(self, instances: Sequence[Instance]) -> None:
        self._resolve(instances)

    def set_empty(self) -> None:
        self.set_desired([])

    def variables(self) -> dict[str, Any]:
        variables = instance_variables(self._services, self.instances or ())
        for name in ("routes", "hosts"):
            hint = (
                f"{name!r} is defined only for all services: omit --service, and add --all-services to --keys"
            )
            variables[name] = jinja2.StrictUndefined(hint)
        return {**variables, "service": next(iter(self._services), "")}


def _read(path: str) -> bytes | None:
    try:
        with open(path, "rb") as file:
            return file.read()
    except FileNotFoundError:
        return None


@contextlib.contextmanager
def _file_beside(path: str, content: bytes) -> Iterator[str]:
    """Yields a temporary file in the directory of `path`, or in /tmp if that directory is read-only. The temporary file
    has the owner, group and mode of the file at `path`, as far as this process is allowed to set them."""
    directory, name = os.path.split(path)
    try:
        descriptor, new = tempfile.mkstemp(prefix=f".{name}.", dir=directory)
    except OSError:
        descriptor, new = tempfile.mkstemp(prefix=f"{name}.")
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        if os.path.exists(path):
            old = os.stat(path)
            for owner in (old.st_uid, -1):
                with contextlib.suppress(PermissionError):
                    os.chown(new, owner, old.st_gid)
                    break
            shutil.copystat(path, new)  # after chown, which may clear mode bits
            os.utime(new)
        else:
            os.chmod(new, 0o644)
        yield new
    finally:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(new)


def _replace(path: str, new: str) -> None:
    """Renames `new` to `path`, so that readers see either the old or the new content. The file is overwritten in place
    instead if renaming would change its group or is impossible, as for a file that is mounted into a container."""
    try:
        if not os.path.exists(path) or os.stat(path).st_gid == os.stat(new).st_gid:
            os.replace(new, path)
            return
    except OSError:
        pass
    with open(new, "rb") as source, open(path, "r+b") as target:
        shutil.copyfileobj(source, target)
        target.truncate()
        target.flush()
        os.fsync(target.fileno())
