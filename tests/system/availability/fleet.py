"""A store, the routers and the application's hosts in network namespaces, around a router that can drop packets.

The router drops packets silently, so a sender gets neither a reset nor an ICMP error. The proxies and the visitors run
in the namespace of this process, which must be a new one.
"""

import asyncio
import contextlib
import json
import os
import signal
from base64 import b64decode

import aiohttp

from tests.support.metrics import Scrape
from tests.support.routing.machine import Machine, network
from tests.support.routing.stalled_disk import stalled_disk
from tests.system.availability.clients import SITE
from tests.system.availability.site import Column, Site
from tests.system.availability.visitors import APPLICATION_PORT, Visitors, dns_at, proxy_at
from tools.launcher.cluster import READY_MESSAGE, member_flags
from tools.launcher.programs import require_program
from tools.launcher.waiting import until

STORE, PROXIES = 100, 101
"""The numbers of two hosts. The application's hosts are numbered from 1."""
MEMBER_PORTS = (2379, 2479, 2579)
RELAY_PORT, BUILTIN_PORT, HAPROXY_PORT, DNS_PORT = 23790, 8081, 8080, 5353
ROUTER = """echo 1 > /proc/sys/net/ipv4/ip_forward
    nft 'add table ip faults; add chain ip faults forward { type filter hook forward priority 0; }'"""


def address(host):
    return f"10.77.{host}.2"


ENDPOINTS = [f"{address(STORE)}:{port}" for port in MEMBER_PORTS]


class Fleet(Site):
    """Three members, and one instance on each host, with the default settings and the supplied HAProxy file."""

    async def start(self, hosts, flags=(), *, behind_nat=False, behind_relay=False):
        """Starts everything, including the traffic. `flags` are added to `kvctl announce`. The announcers can reach
        the store through one masquerading address, or through one gRPC proxy."""
        require_program("nft")
        self._flags, self._machines, self._instances, self._members = flags, {}, {}, {}
        self._router = Machine(self.programs, ["nsenter", f"--net={self.stack.enter_context(network())}"])
        self._router.shell(ROUTER)
        self.stack.callback(self.reconnect)  # An announcer that is cut off would wait for its withdrawal.
        self._connect(PROXIES, f"/proc/{os.getpid()}/ns/net")
        self._add_host(STORE)
        if behind_nat:
            self._router.shell(
                f"""nft 'add chain ip faults nat {{ type nat hook postrouting priority 100; }}'
                nft add rule ip faults nat ip daddr {address(STORE)} masquerade"""
            )
        await self.start_members(*MEMBER_PORTS)
        self._announcer_endpoints = f"{address(STORE)}:{RELAY_PORT}" if behind_relay else ",".join(ENDPOINTS)
        if behind_relay:
            await self._start_relay()
        await self._start_routers()
        await self.boot(*range(1, hosts + 1))
        columns = {
            Column.BUILTIN: Visitors(proxy_at(BUILTIN_PORT)),
            Column.HAPROXY: Visitors(proxy_at(HAPROXY_PORT)),
            Column.DNS: Visitors(dns_at(DNS_PORT, "shop.kv.internal")),
        }
        await self.start_traffic(columns, hosts)

    def _add_host(self, host):
        self._connect(host, self.stack.enter_context(network()))

    def _connect(self, host, namespace):
        """Links a network namespace to the router, in place of the host's earlier namespace."""
        gateway, link = f"10.77.{host}.1", f"host{host}"
        self._router.shell(
            f"""ip link del {link} 2>&1 || true
            ip link add {link} type veth peer name eth0 netns {namespace}
            ip addr add {gateway}/24 dev {link}; ip link set {link} up"""
        )
        self._machines[host] = Machine(self.programs, ["nsenter", f"--net={namespace}"], ",".join(ENDPOINTS))
        self._machines[host].shell(
            f"""ip link set lo up; ip addr add {address(host)}/24 dev eth0; ip link set eth0 up
            ip route add default via {gateway}"""
        )

    async def _start_routers(self):
        run, socket = self._machines[PROXIES].run, self.directory / "admin.sock"
        supplied = (self.product.tree / "deploy/haproxy-sites.cfg").read_text()
        config = self.directory / "haproxy.cfg"
        config.write_text(supplied.replace("/run/haproxy/admin.sock", str(socket)))
        await run("haproxy", require_program("haproxy"), "-db", "-n", "1000", "-f", str(config))
        await until(socket.exists, "HAProxy's socket")
        await run("builtin", self.kvctl, "route", "builtin", f"--listen=127.0.0.1:{BUILTIN_PORT}")
        await run("haproxy router", self.kvctl, "route", "haproxy", f"--socket={socket}")
        await run("dns", self.kvctl, "route", "dns", "--zone=kv.internal", f"--listen=127.0.0.1:{DNS_PORT}")

    # The store

    async def start_members(self, *ports):
        """Starts or restarts the members with these client ports, and waits until they are ready."""
        peer_urls = {port: f"http://127.0.0.1:{port + 1}" for port in MEMBER_PORTS}
        peers = ",".join(f"m{port}={url}" for port, url in peer_urls.items())
        for port in ports:
            name, url = f"m{port}", f"http://{address(STORE)}:{port}"
            flags = member_flags(name, self.directory / name, url, peer_urls[port], peers)
            self._members[port] = await self._machines[STORE].run(name, self.kvstore, *flags)
        for port in ports:
            await self._members[port].wait_line(READY_MESSAGE, 60)

    async def kill_members(self, *ports):
        for port in ports:
            await self._members[port].kill()

    async def leader(self):
        """Returns the leader's client port."""
        leadership = await self.metric("etcd_server_is_leader")
        return max(leadership, key=leadership.get)

    async def metric(self, name):
        """Returns the value of a metric at each member, by its client port."""
        values = {}
        async with aiohttp.ClientSession() as session:
            for port, endpoint in zip(MEMBER_PORTS, ENDPOINTS, strict=True):
                async with session.get(f"http://{endpoint}/metrics") as response:
                    values[port] = sum(value for _, value in Scrape(await response.text()).samples(name))
        return values

    @contextlib.asynccontextmanager
    async def stalled_leader(self):
        """Stalls the leader's disk, and waits until another member leads."""
        port = await self.leader()

        async def write():
            await self.run_kvctl("put", "key", "value")

        async def is_replaced():
            await write()
            return await self.leader() != port

        async with stalled_disk(self.programs, self._members[port].pid, write):
            await until(is_replaced, "another leader", 60)
            yield

    async def _start_relay(self):
        flags = [f"--endpoints={','.join(ENDPOINTS)}", f"--listen-addr={address(STORE)}:{RELAY_PORT}"]
        self._relay = await self._machines[STORE].run("relay", self.kvstore, "grpc-proxy", "start", *flags)

    async def restart_relay(self, down_s):
        await self._relay.stop()
        await asyncio.sleep(down_s)
        await self._start_relay()

    async def run_kvctl(self, *words):
        """Runs kvctl on the store's host, and returns its output."""
        program = await self._machines[STORE].run("kvctl", self.kvctl, *words)
        await program.wait_exit()
        return "\n".join(program.lines)

    async def create_revisions(self):
        """Returns the create revision of each instance by its key. Even a brief deletion changes that revision."""
        response = json.loads(await self.run_kvctl("get", "--prefix", "/kvstore/services/", "-w", "json"))
        return {b64decode(kv["key"]): kv["create_revision"] for kv in response.get("kvs", ())}

    # The application's hosts

    async def boot(self, *hosts):
        """Starts hosts with their announcers. A host that has run before has forgotten its connections."""
        for host in hosts:
            self._add_host(host)
            words = [
                "announce",
                "shop",
                f"--address=:{APPLICATION_PORT}",
                f"--route={SITE}",
                "--check=/healthz",
            ]
            self._instances[host] = await self._machines[host].run(
                f"host{host}",
                *(self.kvctl, f"--endpoints={self._announcer_endpoints}", *words, *self._flags),
                *("--", *self.application(f"host{host}", APPLICATION_PORT)),
            )

    async def until_announced(self, host):
        await self._instances[host].wait_line("announced shop", 60)

    async def shut_down(self, host):
        await self._instances[host].stop(15)

    async def power_off(self, *hosts):
        """Silences hosts until reconnect(), and kills their programs."""
        self.cut(hosts, [STORE, PROXIES])
        for host in hosts:
            application_pid = int((await self._instances[host].wait_line(r"started .*, pid (\d+)"))[1])
            await self._instances[host].kill()
            with contextlib.suppress(ProcessLookupError):  # It may have died with its parent.
                os.kill(application_pid, signal.SIGKILL)

    def cut(self, hosts, others=(STORE,)):
        """Drops all packets between two groups of hosts, in both directions."""
        first, second = (", ".join(map(address, group)) for group in (hosts, others))
        rule = "add rule ip faults forward ip saddr {{ {} }} ip daddr {{ {} }} drop"
        self._router.shell(f"nft '{rule.format(first, second)}; {rule.format(second, first)}'")

    def reconnect(self):
        """Ends every cut."""
        self._router.shell("nft flush chain ip faults forward")
