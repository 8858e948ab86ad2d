"""The commands of the steps that recover a cluster, from recovery.md, disaster-recovery.md and SECURITY.md."""

import json
from functools import partial

from kvstore.hosts.store import ARCHIVE_KEY
from tests.system.operations.actions import free_space, require_tls_failure
from tests.system.operations.application import ORDERS, USER
from tests.system.operations.checks import WrongResult
from tests.system.operations.cluster import Backup, Cluster, eventually, succeeded
from tests.system.operations.hosts import Host
from tests.system.operations.steps import Step

AFTER_A_LEAK = ("replace_secrets", "restore_with_new_secrets")


def recover(cluster: Cluster, step: Step) -> None:
    """Recovers from the loss of the quorum. Only the writes that the host has not stored may be lost."""
    host, application = cluster.hosts[step.host], cluster.application
    revision = cluster.ask(host, lambda client: client.status()).revision
    stored = cluster.run(host, "get", ARCHIVE_KEY, "--keys-only", "--consistency=s", *_own_member(host))
    with application.writing:
        _recover_on(cluster, step, host)
        application.acknowledged = {key: at for key, at in application.acknowledged.items() if at <= revision}
    rejoining = step.after.hosts if step.action in AFTER_A_LEAK else step.after.members
    _rebuild(cluster, step, step.before.is_full, rejoining)
    if step.after.archives and not stored.strip():  # The member was behind when the archive was enabled.
        cluster.run(host, "host", "settings", f"--archive={cluster.archive_url}")


def _own_member(host: Host) -> list[str]:
    return [f"--endpoints={host.endpoint}", f"--certs-dir={host.directory}/identity/admin"]


def restore_snapshot(cluster: Cluster, step: Step) -> None:
    assert cluster.snapshot is not None
    _restore(cluster, step, cluster.snapshot)


replace_secrets, restore_with_new_secrets = recover, restore_snapshot


def restore_archive(cluster: Cluster, step: Step) -> None:
    operator, application = cluster.operator(step.before), cluster.application
    backup = Backup(cluster.archive_url, application.acknowledged.copy(), application.identities[-1], False)

    def check_archived() -> None:
        words = ("archive", "list", backup.source, "-wjson")
        rows = json.loads(succeeded(operator.query(*words), operator, *words))
        if max((row["lastRevision"] or 0 for row in rows), default=0) < max(backup.acknowledged.values()):
            raise WrongResult("the archive does not receive the latest writes")

    eventually(check_archived)
    _restore(cluster, step, backup)


def _restore(cluster: Cluster, step: Step, backup: Backup) -> None:
    """Restores a backup. Only the writes that came after the backup may be lost."""
    host = cluster.hosts.get(step.host) or cluster.add_host(step.host, step.after)
    application = cluster.application
    flags = (f"--from={backup.source}", "--secret-file=cluster.secret", f"--address={host.address}")
    _recover_on(cluster, step, host, *flags)
    with application.writing:
        application.acknowledged = backup.acknowledged.copy()
        application.identities.append(backup.identity)
    _rebuild(cluster, step, backup.is_full, rejoining=step.after.hosts)


def _recover_on(cluster: Cluster, step: Step, host: Host, *flags: str) -> None:
    """Stops the member hosts, and runs `kvctl host recover`. The first attempt is too early, and must be refused."""
    words = ("host", "recover", *flags, *(["--new-secrets"] if step.action in AFTER_A_LEAK else []))
    others = sorted(step.before.members - step.before.lost - step.hosts)
    for number in step.before.slow:
        cluster.hosts[number].set_slow(False)
    if host.is_on:
        host.stop()
        if step.before.dependable.intersection(others) and host.kvctl(*words).returncode == 0:
            raise WrongResult("`kvctl host recover` has succeeded while another member was running")
    for number in others:
        cluster.hosts[number].stop()
    succeeded(host.kvctl(*words), host, *words)


def _rebuild(cluster: Cluster, step: Step, is_full: bool, rejoining: frozenset[int]) -> None:
    """Starts the recovered host, removes the hosts that will not return, and restarts others with a new token."""
    host = cluster.hosts[step.host]
    host.start()
    eventually(lambda: succeeded(host.query("get", ORDERS), host, "get", ORDERS))
    for number in sorted(eventually(lambda: cluster.host_list(host)).keys() - step.after.hosts):
        cluster.run(host, "host", "remove", cluster.hosts[number].name)
    if is_full:
        free_space(cluster, host)
    if step.action in AFTER_A_LEAK:
        _take_new_secrets(cluster, host)
    for role, flags in ((step.after.members, ["--member"]), (step.after.plain, [])):
        if hosts := [cluster.hosts[number] for number in sorted((role & rejoining) - step.hosts)]:
            cluster.give_tokens(host, hosts, *flags)
        for other in hosts:
            if other.is_on:
                other.stop()
            other.start()


def _take_new_secrets(cluster: Cluster, host: Host) -> None:
    """Saves the new secret, gives the application a new certificate, and checks that its old ones are refused."""
    if (host.directory / "cluster.secret").read_text() == (cluster.directory / "cluster.secret").read_text():
        raise WrongResult("`kvctl host recover --new-secrets` has kept cluster.secret")
    cluster.transcript.shell(f"cp {host.name}/cluster.secret .")
    cluster.run(host, "certs", "create-client", USER)
    certs = host.directory / "certs/clients" / USER
    for identity in cluster.application.identities:
        eventually(partial(require_tls_failure, host, identity, certs / "ca.crt"))
    cluster.application.install(certs)
