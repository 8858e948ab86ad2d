"""A server with two containers of `kvctl up` behind HAProxy, configured as the production guide describes."""

import contextlib

import aiohttp

from tests.system.availability.https import HTTPS_PORT, ContainerizedServer
from tools.launcher.programs import require_program
from tools.launcher.waiting import until

STOP_DELAY_S = 14
"""HAProxy needs 9 to 12 s to notice that /ready fails. With faster checks, the row would pass without any delay,
because the visitors keep the ordinary drain accepting connections for 6 s."""
STATS_PORT = 8404
# Without retries, every connection that HAProxy sends to a closed port fails a request.
HAPROXY = f"""\
defaults
    timeout connect 5s
    timeout client 1m
    timeout server 1m
    retries 0
listen stats
    mode http
    bind 127.0.0.1:{STATS_PORT}
    stats uri /
listen sites
    mode tcp
    bind 127.0.0.1:{HTTPS_PORT}
    option httpchk GET /ready
    default-server send-proxy check inter 3s fall 4 rise 1
"""


class BalancedServer(ContainerizedServer):
    """The containers stand for two hosts. They share an engine and a network, so each has its own ports."""

    NUMBERS = (1, 2)

    async def _start_up(self, command):
        self._command, config = command, self.directory / "haproxy.cfg"
        servers = [f"    server up{n} 127.0.0.1:{n}0443 port {n}2382\n" for n in self.NUMBERS]
        config.write_text(HAPROXY + "".join(servers))
        for number in self.NUMBERS:
            await self._run(number)
        await self.programs.start("haproxy", [require_program("haproxy"), "-db", "-f", str(config)])
        await self._until_balanced()

    async def restart(self, number):
        await self.engine.restart(f"up{number}")
        await self.until_up_is_ready(f"up{number}")
        await self._until_balanced()

    async def replace(self, number):
        """Replaces a container, as an upgrade does."""
        await self.engine.docker("stop", f"up{number}")
        assert await self.engine.docker("inspect", "--format={{.State.ExitCode}}", f"up{number}") == "0"
        await self.engine.docker("rm", f"up{number}")
        await self._run(number)
        await self._until_balanced()

    async def _run(self, number):
        flags = [f"--listen=127.0.0.1:{number}0080", f"--listen-https=127.0.0.1:{number}0443"]
        flags += [f"--client-port={number}2379", f"--peer-port={number}2380"]
        proxy_flags = ["--proxy-protocol=127.0.0.1", f"--status-listen=127.0.0.1:{number}2382"]
        proxy_flags.append(f"--stop-delay={STOP_DELAY_S}s")
        await self.run_up(f"up{number}", [*self._command, *flags], proxy_flags, ["--stop-timeout=60"])

    async def _until_balanced(self):
        """Waits until HAProxy uses both containers."""

        async def are_both_up():
            with contextlib.suppress(aiohttp.ClientError):
                async with aiohttp.request("GET", f"http://127.0.0.1:{STATS_PORT}/;csv") as response:
                    rows = [
                        line for line in (await response.text()).splitlines() if line.startswith("sites,up")
                    ]
                    return all(",UP," in row and ",L7OK," in row for row in rows)
            return False

        await until(are_both_up, "HAProxy to use both containers", 30)
