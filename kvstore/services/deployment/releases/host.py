"""Reaches one host: its engine, the kvctl of its `kvctl up`, and the releases that are saved there."""

import asyncio
import json
import os
import shlex
import sys
from collections.abc import Awaitable, Collection, Iterable, Sequence
from urllib.parse import urlsplit

from kvstore.catalog.instance import LOOPBACK
from kvstore.services.deployment.releases import history, programs
from kvstore.services.deployment.releases.containers import PROJECT_LABEL, Container
from kvstore.services.deployment.releases.errors import DeployFailed, HostDown
from kvstore.services.deployment.releases.project import LOCAL, Release
from kvstore.shared.addresses import parse_ip
from kvstore.shared.context_file import UP_FILE

RESPONSE_S = 30.0
"""The seconds within which an engine must respond, including the SSH login. Docker allows as long for connecting."""
PROBE_S = 10.0
"""The seconds between two such probes while a command runs. A connection to a host without power would never end."""
LOG_LINES = 20
_FIND_DIRECTORY = f"""
up=$(dirname "${{KVCTL_CONFIG:-/}}")
[ -e "$up/up.lock" ] || up={os.path.dirname(UP_FILE)}
[ -w "$up/up.lock" ] && command -v kvctl >/dev/null || exit 3
echo "$up"; uname -n; cat "$up/host.json" 2>/dev/null || echo {{}}
"""


class Host:
    """A host, named by its SSH destination or LOCAL. Methods raise DeployFailed."""

    def __init__(self, name: str, project: str) -> None:
        self.name, self._project = name, project
        self.is_down = False
        self.inherited: Sequence[int] = ()  # descriptors that the programs for this host keep open
        # connect() sets the remaining attributes.
        self.address = LOOPBACK  # as Docker expects it before a port
        self.id = self.cluster = self.announced_name = ""
        self.has_member = False
        self._container = self._directory = ""
        self._docker = ["docker"] if name == LOCAL else ["docker", f"--host=ssh://{name}"]

    async def connect(self) -> None:
        listing = await self._query("ps", "--no-trunc", "--format={{.ID}} {{.Names}} {{.Command}}")
        rows = [line.split(maxsplit=2) for line in listing.splitlines()]
        rows = [row for row in rows if row[1] == "kvstore"] or [row for row in rows if "kvctl up" in row[-1]]
        for self._container in (*(row[1] for row in rows[:1]), ""):
            if not (result := await self._run(self.shell(_FIND_DIRECTORY))).status:
                break
        else:
            raise HostDown(
                f"{self.name}: cannot find `kvctl up`; start it, and unless it runs in Docker, log in as root, with "
                "KVCTL_CONFIG naming the kvctl.yaml of any other --dir"
            )
        up, system_name, text = result.output.split("\n", 2)
        state, self._directory = json.loads(text), shlex.quote(f"{up}/releases/{self._project}")
        self.id, self.cluster = state.get("id", ""), state.get("cluster", "")
        self.announced_name, self.has_member = state.get("name") or system_name, bool(state.get("member"))
        address = state.get("address") or LOOPBACK
        if not parse_ip(address):  # Docker publishes ports only on IP addresses.
            address = (await self._script(f"getent ahosts {shlex.quote(address)}")).split()[0]
        self.address = f"[{address}]" if ":" in address else address

    async def runs_podman(self) -> bool:
        return "Podman Engine" in await self._query("version", "--format={{json .Server.Components}}")

    def shell(self, script: str) -> list[str]:
        """Returns the command that runs a script where kvctl is: in the container of `kvctl up`, or on the host."""
        if self._container:
            return [*self._docker, "exec", "--interactive", self._container, "sh", "-c", script]
        if self.name == LOCAL:  # This kvctl may have been called by its path.
            return ["sh", "-c", f'PATH="$PATH":{shlex.quote(os.path.dirname(sys.executable))}\n{script}']
        url = urlsplit(f"ssh://{self.name}")
        options = [
            *(["-l", url.username] if url.username else []),
            *(["-p", str(url.port)] if url.port else []),
        ]
        return ["ssh", "-T", *options, "--", url.hostname or "", shlex.join(["sh", "-c", script])]

    async def watched[T](self, work: Awaitable[T]) -> T:
        """Awaits `work` for as long as the host responds."""
        task, probes = asyncio.ensure_future(work), asyncio.create_task(self._keep_probing())
        try:
            done, _ = await asyncio.wait((task, probes), return_when=asyncio.FIRST_COMPLETED)
            if task not in done:
                probes.result()
            return task.result()
        finally:
            task.cancel()
            probes.cancel()
            await asyncio.gather(task, probes, return_exceptions=True)

    async def _keep_probing(self) -> None:
        while True:
            await asyncio.sleep(PROBE_S)
            await self._probe()

    async def _probe(self) -> None:
        await self._query("version", "--format={{.Server.Version}}")

    async def _query(self, *words: str) -> str:
        """Runs a docker command that fails only if the engine cannot be reached."""
        try:
            async with asyncio.timeout(RESPONSE_S):
                result = await programs.run([*self._docker, *words])
            if not result.status:
                return result.output
            # Docker wraps the message of ssh in its own command line and advice.
            reason = result.reason.rpartition("stderr=")[2]
        except TimeoutError:
            reason = f"no response within {RESPONSE_S:g} s"
        self.is_down = True
        raise HostDown(f"cannot reach {self.name}: {reason}")

    async def _run(self, command: Sequence[str], text: str = "") -> programs.Result:
        variables = {"COMPOSE_IGNORE_ORPHANS": "1", "COMPOSE_REMOVE_ORPHANS": "0"}
        return await self.watched(programs.run(command, text, variables, self.inherited))

    async def _require(self, command: Sequence[str], text: str = "") -> str:
        if (result := await self._run(command, text)).status:
            await self._probe()
            raise DeployFailed(f"{self.name}: {result.reason}")
        return result.output

    async def _script(self, script: str, text: str = "") -> str:
        return await self._require(self.shell(script), text)

    async def docker(self, *words: str) -> str:
        return await self._require([*self._docker, *words])

    async def compose(self, release: Release, *words: str) -> str:
        command = [
            *self._docker,
            "compose",
            "--ansi=never",
            f"--project-name={self._project}",
            "--file=-",
            *words,
        ]
        return await self._require(command, json.dumps(release.model))

    async def containers(self) -> list[Container]:
        """Returns the containers of all Compose projects."""
        ids = (await self._query("ps", "--all", "--quiet", f"--filter=label={PROJECT_LABEL}")).split()
        if not ids:
            return []
        result = await self._run([*self._docker, "container", "inspect", *ids])
        if result.status and "no such" not in result.errors.lower():  # Another program may have removed one.
            await self._probe()
            raise DeployFailed(f"{self.name}: {result.reason}")
        return [Container.from_json(self.name, one) for one in json.loads(result.output)]

    async def image_ids(self, names: Sequence[str]) -> dict[str, str]:
        """Returns the ID of each of the images that the host has."""
        if not names:
            return {}
        result = await self._run([*self._docker, "image", "inspect", "--format={{.Id}}", "--", *names])
        if not result.status:
            return dict(zip(names, result.output.split(), strict=True))
        await self._probe()
        found = [await self.image_ids([name]) for name in names] if len(names) > 1 else []
        return {name: image_id for each in found for name, image_id in each.items()}

    async def log(self, container: str) -> str:
        """Returns the end of a container's log."""
        result = await self._run([*self._docker, "logs", f"--tail={LOG_LINES}", container])
        return (result.output + result.errors).rstrip()

    async def remove(self, containers: Iterable[Container]) -> None:
        if ids := [one.id for one in containers]:
            await self.docker("stop", *ids)
            await self.docker("rm", *ids)

    async def saved_releases(self) -> dict[str, Release]:
        script = f'for file in {self._directory}/*.json; do [ ! -e "$file" ] || {{ echo "$file"; cat "$file"; }}; done'
        lines, releases = (await self._script(script)).splitlines(), {}
        for path, text in zip(lines[::2], lines[1::2], strict=False):
            try:
                releases[os.path.basename(path).removesuffix(".json")] = history.decode_release(text)
            except ValueError as error:
                raise DeployFailed(
                    f"cannot read {path} on {self.name}: {error}; use the kvctl that wrote it, or delete it"
                ) from None
        return releases

    async def save(self, tag: str, release: Release) -> None:
        """Saves a release, which can contain secrets. `read` fails unless the whole line has arrived."""
        script = (
            f"umask 077 && mkdir -p {self._directory} && cd {self._directory} && IFS= read -r line && "
            f"printf '%s\\n' \"$line\" >new && sync new && mv new {tag}.json"
        )
        await self._script(script, history.encode(release) + "\n")

    async def forget(self, tags: Collection[str]) -> None:
        if tags:
            await self._script(
                f"cd {self._directory} && rm -f -- {shlex.join(f'{tag}.json' for tag in tags)}"
            )
