"""python -m tests.compat.programs.patroni [--server kvstore|etcd|succession]

Runs two PostgreSQL nodes under Patroni on a store of three members. It reports how long these steps take: the start of
streaming replication, a failover after the primary is killed, a failover after the primary and the store's leader are
killed together, and a switchover. No committed and replicated row may be lost. With `succession`, the store starts as
etcd, and is finally migrated to kvstore and back without disturbing PostgreSQL.

It requires PostgreSQL (Debian: postgresql) and /usr/bin/python3. PostgreSQL refuses to run as root, so both
PostgreSQL and Patroni run as the postgres user. Patroni is installed once into a virtual environment in the temporary
directory, which
that user can read.
"""

import contextlib
import json
import os
import pwd
import signal
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from tests.compat.programs import report_duration, virtual_environment, wait_until
from tests.support.etcd.cutover import cutover_command, restore_into_etcd
from tests.support.http import fetch
from tests.support.programs import argument_parser
from tests.support.successors import kill_etcd, running_successors
from tools.launcher.cluster import running_cluster
from tools.launcher.ports import free_ports
from tools.launcher.process import Process
from tools.launcher.programs import require_program

PYTHON = "/usr/bin/python3"
REQUIREMENTS = ("patroni[etcd3,psycopg3]==4.1.5", "psycopg[binary]>=3.1")
USER = "postgres"
SCOPE = "shop"
TTL_S, LOOP_S, RETRY_S = 20, 5, 5


@dataclass
class Node:
    """One Patroni and the PostgreSQL it runs."""

    name: str
    folder: Path
    rest_port: int
    sql_port: int
    hosts: str
    programs: Path
    process: Process | None = None

    @property
    def data(self):
        return self.folder / self.name

    def configure(self):
        rest, sql = (f"127.0.0.1:{port}" for port in (self.rest_port, self.sql_port))
        settings = {
            "scope": SCOPE,
            "name": self.name,
            "restapi": {"listen": rest, "connect_address": rest},
            "etcd3": {"hosts": self.hosts, "protocol": "http"},
            "bootstrap": {
                "dcs": {
                    "ttl": TTL_S,
                    "loop_wait": LOOP_S,
                    "retry_timeout": RETRY_S,
                    "maximum_lag_on_failover": 1 << 20,
                    "synchronous_mode": True,
                    "postgresql": {"use_pg_rewind": True, "parameters": {"wal_log_hints": "on"}},
                },
                "initdb": ["data-checksums", {"encoding": "UTF8"}],
                "pg_hba": [f"{rule} 127.0.0.1/32 trust" for rule in ("host all all", "host replication all")],
            },
            "postgresql": {
                "listen": sql,
                "connect_address": sql,
                "data_dir": str(self.data),
                "bin_dir": str(self.programs),
                "authentication": {
                    "replication": {"username": "replicator"},
                    "superuser": {"username": USER},
                    "rewind": {"username": "rewind_user"},
                },
                "parameters": {"unix_socket_directories": str(self.folder), "shared_buffers": "16MB"},
            },
            "watchdog": {"mode": "off"},
        }
        (self.folder / f"{self.name}.yml").write_text(json.dumps(settings))  # JSON is valid YAML

    def start(self, programs):
        account = pwd.getpwnam(USER)
        options = {
            "cwd": self.folder,
            "user": account.pw_uid,
            "group": account.pw_gid,
            "extra_groups": [],
            "env": {"PATH": os.environ["PATH"], "HOME": str(self.folder), "LC_ALL": "C.UTF-8"},
        }
        command = [str(programs / "patroni"), str(self.folder / f"{self.name}.yml")]
        self.process = Process(self.name, "", command, self.folder / f"{self.name}.log", options=options)
        self.process.start()

    def kill(self):
        """Sends SIGKILL to Patroni and its PostgreSQL."""
        self.process.close()
        pid = self.postmaster()
        if pid is not None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
            wait_until(lambda: not Path(f"/proc/{pid}").exists(), f"{self.name}'s PostgreSQL is gone")

    def postmaster(self):
        """Returns the process ID of PostgreSQL, or None. The pid file may be stale, so the process is checked as
        well."""
        with contextlib.suppress(OSError, ValueError, IndexError):
            lines = (self.data / "postmaster.pid").read_text().splitlines()
            if lines[1] == str(self.data) and Path(f"/proc/{lines[0]}/cwd").resolve() == self.data.resolve():
                return int(lines[0])
        return None

    def has_role(self, path):
        """Returns whether a role endpoint of Patroni's REST API, such as primary or sync, responds with status 200."""
        return fetch(f"http://127.0.0.1:{self.rest_port}/{path}", timeout_s=2)[0] == 200

    def state(self):
        status, text = fetch(f"http://127.0.0.1:{self.rest_port}/patroni", timeout_s=2)
        return json.loads(text) if status == 200 else {}

    def sql(self, text):
        """Runs a statement. Returns the output of psql. Raises CalledProcessError."""
        command = [str(self.programs / "psql"), "-X", "-At", "-h", "127.0.0.1", "-p", str(self.sql_port)]
        result = subprocess.run(
            [*command, "-U", USER, "-d", "postgres", "-c", text],
            capture_output=True,
            text=True,
            timeout=15,
            check=True,
        )
        return result.stdout.strip()

    def try_insert(self, row):
        try:
            self.sql(f"INSERT INTO orders VALUES ({row})")
        except subprocess.CalledProcessError, subprocess.TimeoutExpired:
            return False
        return True


class Scenario:
    """Runs the steps, and reports how long each takes."""

    def __init__(self, cluster, nodes, programs, *, succession):
        self.succession = succession
        self.cluster = cluster
        self.nodes = nodes
        self.programs = programs
        self.rows = 0

    def run(self):
        for node in self.nodes:
            node.start(self.programs)
        report_duration(
            "both nodes, one streaming from the other", wait_until(self.is_replicating, "both nodes stream")
        )
        primary = self.primary()
        primary.sql("CREATE TABLE orders (n int PRIMARY KEY)")
        self.insert_order(primary)
        self.fail_over("primary killed → the other one writes", store_too=False)
        self.fail_over("primary and the store's leader killed → the other one writes", store_too=True)
        self.switch_over()
        if self.succession:
            self.replace_store()
        count = int(self.primary().sql("SELECT count(*) FROM orders"))
        assert count == self.rows, f"{self.rows} rows were inserted, but {count} exist"
        print(f"{'rows written and there at the end':<90}{count:>6}")

    def primary_and_replica(self):
        """Waits until the replica is synchronous, and returns the primary and the replica."""
        old_primary = self.primary()
        replica = next(node for node in self.nodes if node is not old_primary)
        wait_until(lambda: replica.has_role("sync"), f"{replica.name} is the synchronous replica")
        return old_primary, replica

    def fail_over(self, description, *, store_too):
        old_primary, replica = self.primary_and_replica()
        self.insert_order(old_primary)
        member = self.cluster.leader() if store_too else None
        old_primary.kill()
        if member is not None:
            member.kill()
        self.rows += 1
        seconds = wait_until(lambda: replica.try_insert(self.rows), f"{replica.name} accepts writes")
        report_duration(description, seconds)
        if member is not None:
            member.start()
        old_primary.start(self.programs)
        report_duration(
            "  and the old one streams again", wait_until(self.is_replicating, f"{old_primary.name} is back")
        )

    def switch_over(self):
        old_primary, replica = self.primary_and_replica()
        command = [
            str(self.programs / "patronictl"),
            "-c",
            str(old_primary.folder / f"{old_primary.name}.yml"),
        ]
        started = time.monotonic()
        subprocess.run(
            [*command, "switchover", "--force", SCOPE], check=True, capture_output=True, timeout=60
        )
        self.rows += 1
        wait_until(lambda: replica.try_insert(self.rows), f"{replica.name} accepts writes")
        report_duration("switchover asked for → the other one writes", time.monotonic() - started)

    def replace_store(self):
        """Migrates the store to kvstore and back to etcd. The primary must keep its role, and accept writes
        throughout."""
        primary, timeline = self.primary(), self.primary().state()["timeline"]

        def assert_no_failover():
            # After two TTLs, a primary that had lost its leader key would have stepped down.
            deadline = time.monotonic() + 2 * TTL_S
            wait_until(
                lambda: self.insert_order(primary) or time.monotonic() > deadline, "two TTLs have passed"
            )
            assert self.primary().state()["timeline"] == timeline

        with running_successors(self.cluster) as successors, contextlib.ExitStack() as stack:
            kill_etcd(self.cluster, lambda: self.insert_order(primary))
            successors.wait_ready()
            assert_no_failover()
            folder = primary.folder / "etcd"
            subprocess.run(
                cutover_command(successors, restore_into_etcd(successors, folder, stack), folder), check=True
            )
            assert_no_failover()
            self.switch_over()

    def is_replicating(self):
        roles = sorted(str(node.state().get("role", "")) for node in self.nodes)
        streaming = any(node.state().get("replication_state") == "streaming" for node in self.nodes)
        return roles in (["primary", "replica"], ["primary", "sync_standby"]) and streaming

    def primary(self):
        primaries = [node for node in self.nodes if node.has_role("primary")]
        assert len(primaries) == 1, f"{[node.name for node in primaries]} say they are primary"
        return primaries[0]

    def insert_order(self, node):
        self.rows += 1
        assert node.try_insert(self.rows), f"{node.name} did not accept row {self.rows}"


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--server", choices=("kvstore", "etcd", "succession"), default="kvstore")
    server = parser.parse_args().server
    # The newest release that is installed from Debian's packages.
    binaries = sorted(
        Path("/usr/lib/postgresql").glob("*/bin/postgres"), key=lambda path: int(path.parts[-3])
    )
    postgres = Path(require_program(str(binaries[-1]) if binaries else "postgres")).parent
    # The postgres user can read the temporary directory.
    venv_dir = Path(tempfile.gettempdir()) / f"kvstore-patroni-{REQUIREMENTS[0].rpartition('=')[2]}"
    programs = virtual_environment(venv_dir, REQUIREMENTS, PYTHON)
    with tempfile.TemporaryDirectory(prefix="kv-patroni-", ignore_cleanup_errors=True) as temporary:
        folder = Path(temporary)
        account = pwd.getpwnam(USER)
        os.chown(folder, account.pw_uid, account.pw_gid)
        with running_cluster("etcd" if server == "succession" else server, size=3) as cluster:
            ports = free_ports(4)
            hosts = ",".join(cluster.endpoints)
            nodes = [
                Node("pg1", folder, ports[0], ports[1], hosts, postgres),
                Node("pg2", folder, ports[2], ports[3], hosts, postgres),
            ]
            for node in nodes:
                node.configure()
            try:
                Scenario(cluster, nodes, programs, succession=server == "succession").run()
            except BaseException:
                for node in nodes:
                    text = node.process.log_tail() if node.process else "never started"
                    print(f"== the end of {node.name}'s log\n{text}", file=sys.stderr)
                raise
            finally:
                for node in nodes:
                    if node.process is not None:
                        node.kill()
    return 0


if __name__ == "__main__":
    sys.exit(main())
