"""The commands of each step, as the guides in docs/how-to/ give them. A function has the name of its rule in steps.py.

An action checks the effects that only it can see. walk.py then compares the whole cluster with the model.
"""

import itertools
import json
import os
from functools import partial
from pathlib import Path

from kvstore.client import ClientError, NoSpace, Tls, Unreachable
from kvstore.client.sync import Client
from tests.system.operations.application import USER
from tests.system.operations.checks import Outage, WrongResult, WrongStatus
from tests.system.operations.cluster import PATIENCE_S, SETTLE_S, Backup, Cluster, eventually, succeeded
from tests.system.operations.hosts import COMMAND_S, QUOTA_BYTES, Host
from tests.system.operations.model import Model
from tests.system.operations.steps import Step
from tools.launcher.process import ProgramFailed

BALLAST, SETTING = "shop/ballast", "shop/setting"
VALUE_BYTES = 1_000_000
BACKLOG_VALUES = 6
"""The number of large values that a slow member misses. It needs 90 s to fetch them, which outlasts several steps."""
UNREACHABLE_ARCHIVE = "s3://backup/production?endpoint=http://127.0.0.1:9"


def found(cluster: Cluster) -> None:
    host = cluster.add_host(1, Model())
    host.start()
    wait_ready(host)
    cluster.transcript.shell(f"cp {host.name}/cluster.secret .")
    cluster.run(host, "certs", "create-client", USER)
    cluster.run(host, "user", "add", USER, "--no-password", f"--preset=application={USER}/")
    cluster.application.install(host.directory / "certs/clients" / USER)
    cluster.application.start()


def wait_ready(host: Host) -> None:
    try:
        host.up.wait_output("all parts are ready", SETTLE_S)
    except ProgramFailed:
        raise Outage(f"{host.name} does not become ready: {host.up.lines[-1:]}") from None


# Hosts


def join_member(cluster: Cluster, step: Step) -> None:
    _join(cluster, step, "--member")


def join_plain(cluster: Cluster, step: Step) -> None:
    _join(cluster, step)


def _join(cluster: Cluster, step: Step, *flags: str) -> None:
    hosts = [cluster.add_host(number, step.after) for number in sorted(step.hosts)]
    cluster.give_tokens(cluster.operator(step.before), hosts, *flags)
    for host in hosts:
        host.start()


def remove(cluster: Cluster, step: Step) -> None:
    operator, host = cluster.operator(step.before, avoiding=step.hosts), cluster.hosts[step.host]

    def attempt(timeout_s: float = COMMAND_S) -> None:
        result = operator.kvctl("host", "remove", host.name)  # An interruption could leave a partial removal.
        if result.returncode:
            row = eventually(lambda: cluster.host_list(operator)).get(step.host)
            members = cluster.ask(operator, lambda client: client.members())
            if row is None or row.condition == "rejected" or len(members) != len(step.before.members):
                raise WrongResult(f"`kvctl host remove` has failed, but has partly removed {host.name}")
        succeeded(result, operator, "host", "remove", host.name)

    if step.host in step.after.hosts:
        try:
            attempt()
        except Outage:
            return
        raise WrongResult(f"`kvctl host remove` has removed {host.name}, which the quorum needs")
    cluster.despite_slow_links(attempt)
    if step.before.slow:
        _require_quorum(cluster, operator)
    if host.is_on:
        eventually(lambda: _require_rejected(cluster, host))
        host.power_off()


def _require_quorum(cluster: Cluster, operator: Host) -> None:
    """The deadline is short, because even a quorum that was lost returns when the slow member has caught up."""

    def check() -> None:
        if all(probe.keys is None for probe in cluster.probe().values()):
            raise WrongResult("`kvctl host remove` has left no working quorum")

    eventually(check, 2 * PATIENCE_S)


def _require_rejected(cluster: Cluster, host: Host) -> None:
    cluster.probe()
    if host.query("status").returncode != 1:
        raise WrongStatus(f"`kvctl status` does not fail on {host.name}, which was removed")


def lose(cluster: Cluster, step: Step) -> None:
    for number in sorted(step.hosts):
        cluster.hosts[number].power_off()


lose_quorum = lose


def reboot(cluster: Cluster, step: Step) -> None:
    host = cluster.hosts[step.host]
    if step.manner == "shutdown":
        host.stop()
    else:
        host.power_off()
    host.start()


def slow_down(cluster: Cluster, step: Step) -> None:
    """Lets a member miss some large writes, and brings it back with a slow link."""
    host, operator = cluster.hosts[step.host], cluster.operator(step.after)
    host.stop()
    cluster.transcript.comment(
        f"The application writes {BACKLOG_VALUES} MB, deletes them, and the history is compacted."
    )
    for _ in range(BACKLOG_VALUES):
        cluster.ask(operator, lambda client: client.put(BALLAST, os.urandom(VALUE_BYTES)))
    revision = cluster.ask(operator, lambda client: client.delete(BALLAST)).header.revision
    cluster.run(operator, "compaction", str(revision), "--physical")
    host.set_slow(True)
    host.start()
    cluster.ask(host, lambda client: client.status())


def speed_up(cluster: Cluster, step: Step) -> None:
    cluster.speed_up([cluster.hosts[step.host]])


# The CA and the settings


def rotate_ca(cluster: Cluster, step: Step) -> None:
    """Rotates in stages, because the application has a certificate."""
    operator, application = cluster.operator(step.before), cluster.application
    certs, old_identity = operator.directory / "certs/clients" / USER, application.identities[-1]
    # Another host may have created the certificate, or a restore may have changed the CA.
    if not certs.exists() or (certs / "ca.crt").read_text() != (old_identity / "ca.crt").read_text():
        cluster.run(operator, "certs", "create-client", USER)
    for stage in ("start", "reissue", "finish"):
        cluster.run(operator, "certs", "rotate-ca", stage)
        application.install(certs)
    for number in sorted(step.after.dependable):
        eventually(partial(require_tls_failure, cluster.hosts[number], old_identity, certs / "ca.crt"))


def require_tls_failure(host: Host, identity: Path, ca: Path) -> None:
    tls = Tls(*map(str, (ca, identity / "client.crt", identity / "client.key")))
    try:
        with Client([host.endpoint], tls=tls, wait_for_endpoints=False) as client:
            client.get(SETTING)
    except ClientError as error:
        if isinstance(error, Unreachable) and error.by_tls:
            return
        raise Outage(f"the member of {host.name} fails: {error}") from None
    raise WrongResult(f"{host.name} still accepts a certificate of the old CA")


def enable_archive(cluster: Cluster, step: Step) -> None:
    (storage := cluster.directory / "storage").mkdir(exist_ok=True)
    cluster.archive_url = f"file://{storage}/archive-{len(os.listdir(storage))}"
    cluster.run(cluster.operator(step.before), "host", "settings", f"--archive={cluster.archive_url}")


def disable_archive(cluster: Cluster, step: Step) -> None:
    cluster.run(cluster.operator(step.before), "host", "settings", "--archive=none")


def choose_unreachable_archive(cluster: Cluster, step: Step) -> None:
    operator = cluster.operator(step.before)
    settings = cluster.run(operator, "host", "settings")
    if operator.kvctl("host", "settings", f"--archive={UNREACHABLE_ARCHIVE}").returncode == 0:
        raise WrongResult("`kvctl host settings` has accepted an archive whose storage is unreachable")
    if cluster.run(operator, "host", "settings") != settings:
        raise WrongResult("`kvctl host settings` has failed, but has changed the settings")


def break_storage(cluster: Cluster, step: Step) -> None:
    cluster.transcript.shell("mount --bind -o ro storage storage")


def repair_storage(cluster: Cluster, step: Step) -> None:
    cluster.transcript.shell("umount --lazy storage")


# Data


def export_keys(cluster: Cluster, step: Step) -> None:
    operator = cluster.operator(step.before)
    cluster.ask(operator, lambda client: client.put(SETTING, "exported"))
    cluster.run(operator, "export", "", "--output=export.json")


def import_keys(cluster: Cluster, step: Step) -> None:
    operator = cluster.operator(step.before)
    cluster.ask(operator, lambda client: client.put(SETTING, "a mistake"))
    cluster.run(operator, "import", "export.json")
    if cluster.ask(operator, lambda client: client.value(SETTING)) != b"exported":
        raise WrongResult(f"`kvctl import` has not brought back {SETTING}")


def fill(cluster: Cluster, step: Step) -> None:
    def write_until_full(timeout_s: float = COMMAND_S) -> None:
        with cluster.application.client(cluster.operator(step.before), timeout_s=timeout_s) as client:
            for number in itertools.count():
                try:
                    client.put(f"{BALLAST}/{number}", os.urandom(VALUE_BYTES))
                except NoSpace:
                    return
                except ClientError as error:
                    raise Outage(f"a large write fails: {error}") from None
                if number * VALUE_BYTES > 2 * QUOTA_BYTES:
                    raise WrongResult("the store accepts twice its quota")

    cluster.transcript.comment(
        f"The application writes values of 1 MB under {BALLAST}/ until the store is full."
    )
    cluster.despite_slow_links(write_until_full)


def free(cluster: Cluster, step: Step) -> None:
    cluster.speed_up(cluster.hosts[number] for number in step.before.slow)
    has_lost_member = bool(step.before.members & step.before.lost)
    free_space(cluster, cluster.operator(step.before), has_lost_member)


def free_space(cluster: Cluster, operator: Host, has_lost_member: bool = False) -> None:
    cluster.run(operator, "del", BALLAST, "--prefix")
    revision = json.loads(cluster.run(operator, "get", BALLAST, "-wjson"))["header"]["revision"]
    cluster.run(operator, "compaction", str(revision), "--physical")
    result = operator.kvctl("defrag", "--cluster")
    if not has_lost_member:
        succeeded(result, operator, "defrag", "--cluster")
    cluster.run(operator, "alarm", "disarm")


def back_up(cluster: Cluster, step: Step) -> None:
    application = cluster.application
    backup = Backup(
        "backup.db", application.acknowledged.copy(), application.identities[-1], step.before.is_full
    )
    cluster.run(cluster.operator(step.before), "snapshot", "save", backup.source)
    cluster.snapshot = backup
