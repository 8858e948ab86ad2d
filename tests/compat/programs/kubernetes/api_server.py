"""python -m tests.compat.programs.kubernetes.api_server PROGRAM [--server kvstore|etcd|succession|PATH]

Runs the Kubernetes API server on a store of three members, with TLS and encrypted Secrets, and reports how long each
step takes. The steps cover several kinds of object, paginated lists of thousands of objects, watches, compaction,
expiring Events, node heartbeats while the store's leader is killed, watch caches that survive leader crashes, and a
restart of all members. With `succession`, the store starts as etcd, and is migrated to kvstore and back while the
heartbeats continue.

build.sh in this directory builds a kube-apiserver from Debian's source package. build_newest.sh builds
apiextensions-apiserver, which serves only custom resources, and is the newest API server whose dependencies are all in
Debian. conda-forge's package kubernetes-server has a recent kube-apiserver.
"""

import base64
import contextlib
import http.client
import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
import urllib.parse
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from tests.compat.programs import LIMIT_S, report_duration, wait_until
from tests.support.etcd.cutover import cutover_command, restore_into_etcd
from tests.support.programs import argument_parser, run_kvctl
from tests.support.successors import kill_etcd, running_successors
from tools.launcher.certificates import Authority, client_context
from tools.launcher.cluster import running_cluster
from tools.launcher.ports import free_ports
from tools.launcher.process import Process
from tools.launcher.waiting import wait_for

COMPACTION_S, EVENT_TTL_S = 5, 5
DEFAULT_COMPACTION_S = 300  # the default of kube-apiserver
CLIENTS = 8
LEADER_CRASHES = 5
CACHE_BUILDS = "apiserver_watch_cache_initializations_total"
SHOP = "/api/v1/namespaces/shop"
CONFIGS = f"{SHOP}/configmaps"
BOXES = "/apis/example.com/v1/namespaces/shop/boxes"
LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
CRDS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
BOX = {"apiVersion": "example.com/v1", "kind": "Box"}
ENCRYPTION = {
    "apiVersion": "apiserver.config.k8s.io/v1",
    "kind": "EncryptionConfiguration",
    "resources": [
        {
            "resources": ["secrets"],
            "providers": [
                {"secretbox": {"keys": [{"name": "k", "secret": base64.b64encode(os.urandom(32)).decode()}]}},
                {"identity": {}},
            ],
        }
    ],
}
BOX_DEFINITION = {
    "metadata": {"name": "boxes.example.com"},
    "spec": {
        "group": "example.com",
        "names": {"plural": "boxes", "singular": "box", "kind": "Box", "listKind": "BoxList"},
        "scope": "Namespaced",
        "versions": [
            {
                "name": "v1",
                "served": True,
                "storage": True,
                "schema": {
                    "openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
                },
            }
        ],
    },
}


class ApiError(Exception):
    """The API server responded with an error."""

    def __init__(self, code, text):
        super().__init__(f"{code}: {text}")
        self.code = code


class Api:
    """A JSON client of the API server, with one connection per thread."""

    def __init__(self, port, authority, user):
        self._port = port
        self._tls_context = client_context(authority)
        self._tls_context.load_cert_chain(user.cert, user.key)
        self._thread = threading.local()

    def __call__(self, method, path, body=None, content_type="application/json"):
        """Returns the decoded response. Raises ApiError for an error status, and OSError or HTTPException if there is
        no response."""
        connection = getattr(self._thread, "connection", None) or self._connect()
        self._thread.connection = connection
        try:
            connection.request(
                method, path, None if body is None else json.dumps(body), self._headers(content_type)
            )
            reply = connection.getresponse()
            text = reply.read()
        except OSError, http.client.HTTPException:
            connection.close()
            self._thread.connection = None
            raise
        if reply.status >= 400:
            raise ApiError(reply.status, text.decode(errors="replace")[:1000])
        return json.loads(text) if text[:1] == b"{" else text.decode()

    def watch(self, path, **query):
        """Yields watch events until timeoutSeconds have passed."""
        connection = self._connect()
        query_string = urllib.parse.urlencode({"watch": 1, "timeoutSeconds": 100, **query})
        with contextlib.closing(connection):
            connection.request("GET", f"{path}?{query_string}", headers=self._headers("application/json"))
            reply = connection.getresponse()
            if reply.status >= 400:
                raise ApiError(reply.status, reply.read().decode(errors="replace"))
            while line := reply.readline():
                yield json.loads(line)

    def pages(self, path, size):
        """Yields the pages of a list, and requests each one only when it is needed."""
        token = ""
        while True:
            page = self("GET", f"{path}?" + urllib.parse.urlencode({"limit": size, "continue": token}))
            yield page
            token = page["metadata"].get("continue", "")
            if not token:
                return

    def try_call(self, *call):
        """Returns the decoded response, or None for an error status."""
        with contextlib.suppress(ApiError):
            return self(*call)

    def fails_with(self, code, method, path, body=None, content_type="application/json"):
        try:
            self(method, path, body, content_type)
        except ApiError as error:
            assert error.code == code, error
            return True
        return False

    def is_ready(self, path):
        try:
            return bool(self("GET", path) == "ok")
        except ApiError, OSError, http.client.HTTPException:
            return False

    def _connect(self):
        return http.client.HTTPSConnection(
            "127.0.0.1", self._port, timeout=LIMIT_S, context=self._tls_context
        )

    def _headers(self, content_type):
        return {"Content-Type": content_type, "Accept": "application/json"}


@dataclass
class ApiServer:
    """A kube-apiserver."""

    program: str
    folder: Path
    authority: Authority

    def __post_init__(self):
        (self.port,) = free_ports(1)
        self._admin = self.authority.issue("admin", cn="admin", groups=("system:masters",))
        log, options = self.folder / "kube-apiserver.log", {"cwd": self.folder}
        self.process = Process("kube-apiserver", f"127.0.0.1:{self.port}", [], log, options=options)

    @property
    def api(self):
        return Api(self.port, self.authority.cert, self._admin)

    @property
    def has_custom_kinds_only(self):
        return Path(self.program).name == "apiextensions-apiserver"

    def start(self, store, compaction_s=COMPACTION_S):
        """Starts the API server. `store` holds its --etcd-* flags."""
        key_pair = self.authority.issue("kube-apiserver")
        self.process.command = [
            self.program,
            *store,
            f"--etcd-compaction-interval={compaction_s}s",
            f"--secure-port={self.port}",
            "--bind-address=127.0.0.1",
            f"--tls-cert-file={key_pair.cert}",
            f"--tls-private-key-file={key_pair.key}",
            f"--client-ca-file={self.authority.cert}",
            *(self._without_core() if self.has_custom_kinds_only else self._core()),
        ]
        self.process.start()

    def _core(self):
        """Returns the flags for a full kube-apiserver, which also serves the core resources."""
        accounts = self.authority.issue("service-accounts")
        encryption = self.folder / "encryption.json"
        encryption.write_text(json.dumps(ENCRYPTION))  # JSON is valid YAML
        return [
            f"--event-ttl={EVENT_TTL_S}s",
            f"--encryption-provider-config={encryption}",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",  # a Service must not have a loopback address
            "--authorization-mode=RBAC",
            "--service-cluster-ip-range=10.0.0.0/24",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={accounts.cert}",
            f"--service-account-signing-key-file={accounts.key}",
        ]

    def _without_core(self):
        """Returns the flags for apiextensions-apiserver. It normally delegates authentication, authorization and
        admission to a kube-apiserver, which does not exist here."""
        kubeconfig = self.folder / "nobody.json"
        cluster = {"name": "none", "cluster": {"server": "http://127.0.0.1:1"}}
        context = {"name": "none", "context": {"cluster": "none", "user": "none"}}
        settings = {"clusters": [cluster], "contexts": [context], "current-context": "none"}
        kubeconfig.write_text(json.dumps(settings))
        admissions = "NamespaceLifecycle,MutatingAdmissionWebhook,ValidatingAdmissionWebhook"
        return [
            *(f"--{prefix}kubeconfig={kubeconfig}" for prefix in ("", "authentication-", "authorization-")),
            "--authentication-skip-lookup",
            f"--disable-admission-plugins={admissions},ValidatingAdmissionPolicy,MutatingAdmissionPolicy",
        ]

    def wait_ready(self):
        def ready():
            assert self.process.is_running, "kube-apiserver has exited"
            return self.api.is_ready("/healthz/etcd" if self.has_custom_kinds_only else "/readyz")

        return wait_until(ready, "the API server is ready")


def named(name, **fields):
    return {"metadata": {"name": name}, **fields}


def version_of(resource):
    return int(resource["metadata"]["resourceVersion"])


class Store:
    """The certificates with which clients reach the store."""

    def __init__(self, authority):
        self._authority = authority
        self._member = authority.issue("store", cn="store")
        self._client = authority.issue("kube-apiserver-etcd-client", cn="kube-apiserver-etcd-client")

    def secure(self, member):
        """Adds a TLS port for the API server to a member. The test's own requests use the plaintext port."""
        member.add_tls_port()
        flags = ["--client-cert-auth", f"--trusted-ca-file={self._authority.cert}", *self._member.flags()]
        member.command = [*member.command, *flags]

    def endpoints(self, cluster):
        return ",".join(member.flag("listen-client-urls").split(",")[-1] for member in cluster.members)

    def api_server_flags(self, cluster):
        return [
            f"--etcd-servers={self.endpoints(cluster)}",
            f"--etcd-cafile={self._authority.cert}",
            f"--etcd-certfile={self._client.cert}",
            f"--etcd-keyfile={self._client.key}",
        ]

    def kvctl(self, cluster, *words):
        tls_flags = [
            f"--cacert={self._authority.cert}",
            f"--cert={self._client.cert}",
            f"--key={self._client.key}",
        ]
        status, out, err = run_kvctl(["--endpoints", self.endpoints(cluster), *tls_flags, *words])
        assert status == 0, err.decode()
        return out


class Scenario:
    """Runs the steps and times them. Each step returns a summary for the report."""

    def __init__(self, server, store, cluster, objects, successors):
        """`successors` is an ExitStack that stops the clusters that replace the original one."""
        self._successors = successors
        self.server = server
        self.api = server.api
        self.store = store
        self.cluster = cluster
        self.objects = objects
        custom = server.has_custom_kinds_only
        self.objects_path, self.heartbeats_path, self.kind = (
            (BOXES, BOXES, BOX) if custom else (CONFIGS, LEASES, {})
        )

    def run(self, *, succession):
        self.server.start(self.store.api_server_flags(self.cluster))
        report_duration("API server ready", self.server.wait_ready())
        assert self.api.is_ready("/healthz/etcd")
        core_steps = (
            () if self.server.has_custom_kinds_only else (self.changes, self.secret, self.events_expire)
        )
        common_steps = (self.custom_objects, self.many_objects, self.compaction)
        failure_steps = (
            *((self.succession,) if succession else ()),
            self.leader_killed,
            self.all_killed,
            self.leader_crashes,
        )
        for step in (*core_steps, *common_steps, *failure_steps):
            started = time.monotonic()
            summary = step()
            report_duration(f"{step.__name__.replace('_', ' ')}: {summary}", time.monotonic() - started)

    def changes(self):
        self.api("POST", "/api/v1/namespaces", named("shop"))
        created = self.api("POST", CONFIGS, named("prices", data={"apple": "1"}))
        assert self.api.fails_with(409, "POST", CONFIGS, named("prices"))
        changed = self.api("PUT", f"{CONFIGS}/prices", {**created, "data": {"apple": "2"}})
        assert version_of(changed) > version_of(created)
        assert self.api.fails_with(409, "PUT", f"{CONFIGS}/prices", {**created, "data": {"apple": "3"}})
        manifest = named("prices", apiVersion="v1", kind="ConfigMap", data={"apple": "4"})
        path, content_type = f"{CONFIGS}/prices?fieldManager=till", "application/apply-patch+yaml"
        assert self.api.fails_with(409, "PATCH", path, manifest, content_type)
        assert self.api("PATCH", f"{path}&force=true", manifest, content_type)["data"] == {"apple": "4"}
        self.api("DELETE", f"{CONFIGS}/prices")
        assert self.api.fails_with(404, "GET", f"{CONFIGS}/prices")
        return "create, update, apply, delete, and their conflicts"

    def secret(self):
        encoded_secret = base64.b64encode(b"for nobody").decode()
        self.api("POST", f"{SHOP}/secrets", named("key", data={"key": encoded_secret}))
        stored_value = self.store.kvctl(
            self.cluster, "get", "--print-value-only", "/registry/secrets/shop/key"
        )
        assert stored_value.startswith(b"k8s:enc:secretbox:v1:k:")
        assert b"for nobody" not in stored_value
        assert self.api("GET", f"{SHOP}/secrets/key")["data"] == {"key": encoded_secret}
        return "encrypted in the store"

    def custom_objects(self):
        self.api("POST", CRDS, BOX_DEFINITION)
        wait_until(lambda: self.api.try_call("GET", BOXES), "the new kind is served")
        first = named("first", **BOX, spec={"size": 1})
        wait_until(lambda: self.api.try_call("POST", BOXES, first), "the first object of the new kind")
        patch = {"spec": {"size": 2}}
        self.api("PATCH", f"{BOXES}/first", patch, "application/merge-patch+json")
        assert [item["spec"] for item in self.api("GET", BOXES)["items"]] == [{"size": 2}]
        self.api("DELETE", f"{BOXES}/first")
        return "define a kind, then create, patch, list and delete an object"

    def many_objects(self):
        """Several clients create objects while a watch follows them. All pages of a list must then show the same
        revision."""
        start_version = version_of(self.api("GET", self.objects_path))
        names = {f"item-{number:05}" for number in range(self.objects)}

        def follow():
            versions_by_name = {}
            for event in self.api.watch(self.objects_path, resourceVersion=start_version):
                assert event["type"] == "ADDED", event
                versions_by_name[event["object"]["metadata"]["name"]] = version_of(event["object"])
                if versions_by_name.keys() >= names:
                    break
            assert versions_by_name.keys() == names
            return list(versions_by_name.values())

        def write(name):
            self.api("POST", self.objects_path, named(name, **self.kind, data={"n": name}))

        with ThreadPoolExecutor(CLIENTS + 1) as pool:
            watch_future = pool.submit(follow)
            list(pool.map(write, sorted(names)))
            versions = watch_future.result(LIMIT_S)
        assert versions == sorted(versions)
        pages = self.api.pages(self.objects_path, 500)
        first = next(pages)
        self.api("POST", self.objects_path, named("zzz-later", **self.kind))
        rest = list(pages)
        assert {version_of(page) for page in rest} == {version_of(first)}
        listed_names = [item["metadata"]["name"] for page in (first, *rest) for item in page["items"]]
        assert listed_names == sorted(names)
        assert len(self.api("GET", self.objects_path)["items"]) == len(names) + 1
        return f"{len(names)} objects written, watched, and read in {1 + len(rest)} pages"

    def compaction(self):
        """Continuing a list whose revision has been compacted fails with status 410."""
        token = self.api("GET", f"{self.objects_path}?limit=10")["metadata"]["continue"]
        next_page = f"{self.objects_path}?" + urllib.parse.urlencode({"limit": 10, "continue": token})
        assert self.api("GET", next_page)["items"]
        wait_until(lambda: self.api.fails_with(410, "GET", next_page), "the old list has expired")
        return "an old list is refused with 410"

    def events_expire(self):
        involved = {"kind": "ConfigMap", "namespace": "shop", "name": "zzz-later"}
        event = named("seen", involvedObject=involved, reason="Seen", message="seen", type="Normal")
        self.api("POST", f"{SHOP}/events", event)
        assert self.api("GET", f"{SHOP}/events/seen")["reason"] == "Seen"
        wait_until(lambda: self.api.fails_with(404, "GET", f"{SHOP}/events/seen"), "the Event has expired")
        return f"after {EVENT_TTL_S} s or a little more"

    def leader_killed(self):
        def kill():
            leader = self.cluster.leader()
            leader.kill()
            time.sleep(8)
            leader.start()
            leader.wait_ready()

        return self.heartbeats_during(kill)

    def leader_crashes(self):
        """The API server's watches require a leader. If a member rejects one during an election, the API server lists
        all objects of that kind again to rebuild its watch cache."""
        # Frequent compactions rebuild caches too, because an idle watch cannot resume at a compacted revision.
        self.server.process.kill()
        self.server.start(self.store.api_server_flags(self.cluster), DEFAULT_COMPACTION_S)
        self.server.wait_ready()
        self.api = self.server.api
        self.read_with_retries(f"{BOXES}?resourceVersion=0")  # the cache of a custom kind is built on demand
        built_before = self.watch_caches_built()
        lines_before = len(self.server.process.lines)
        for _ in range(LEADER_CRASHES):
            leader = self.cluster.leader()
            leader.kill()
            self.cluster.leader()
            leader.start()
            leader.wait_ready()
            time.sleep(4)  # the API server backs off before it reconnects or rebuilds a cache
        errors = sum("no leader" in line for line in self.server.process.lines[lines_before:])
        rebuilt = self.watch_caches_built() - built_before
        summary = f'{LEADER_CRASHES} crashes, {errors} "no leader" errors, '
        summary += f"{rebuilt} watch caches rebuilt" if built_before else "no metric for rebuilt watch caches"
        assert errors == rebuilt == 0, summary
        return summary

    def watch_caches_built(self):
        """Returns how often the API server has filled a watch cache from a list, or 0 if it lacks that metric."""
        lines = self.api("GET", "/metrics").splitlines()
        return sum(int(line.split()[-1]) for line in lines if line.startswith(CACHE_BUILDS))

    def succession(self):
        """Migrates to kvstore and back. The API server is not restarted, and an open watch continues."""
        events = self.api.watch(
            self.objects_path, resourceVersion=version_of(self.api("GET", self.objects_path))
        )
        names = (event["object"]["metadata"]["name"] for event in events)

        def check_watch(name):
            self.api("POST", self.objects_path, named(name, **self.kind))
            assert name in names, "the watch has ended"

        check_watch("zzz-before")  # the first read opens the watch
        successors = self._successors.enter_context(running_successors(self.cluster))

        def migrate_to_kvstore():
            kill_etcd(self.cluster, lambda: time.sleep(1))
            successors.wait_ready()

        def migrate_to_etcd():
            subprocess.run(cutover_command(successors, self.cluster, folder), check=True)

        summaries = []
        folder = successors.members[0].data_dir.parent / "back"
        for change, name in ((migrate_to_kvstore, "zzz-kvstore"), (migrate_to_etcd, "zzz-etcd")):
            if change is migrate_to_etcd:
                self.cluster = restore_into_etcd(successors, folder, self._successors, self.store.secure)
            summaries.append(self.heartbeats_during(change))
            check_watch(name)
        assert self.server.process.is_running
        return ", back: ".join(summaries)

    def heartbeats_during(self, action):
        """Runs the action while nodes continuously renew their Leases. No acknowledged renewal may be lost."""
        nodes = [f"node-{number}" for number in range(CLIENTS)]
        stop = threading.Event()

        def heartbeats(node):
            """Returns the number of renewals, and the longest pause between two of them in seconds."""
            spec = {"holderIdentity": node, "leaseTransitions": 0}
            try:
                lease = self.api("POST", self.heartbeats_path, named(node, **self.kind, spec=spec))
            except ApiError:  # an earlier step has created it
                lease = self.read_with_retries(f"{self.heartbeats_path}/{node}")
            longest_pause_s, last = 0.0, time.monotonic()
            while not stop.is_set():
                count = lease["spec"]["leaseTransitions"] + 1
                try:
                    spec = {**lease["spec"], "leaseTransitions": count}
                    lease = self.api("PUT", f"{self.heartbeats_path}/{node}", {**lease, "spec": spec})
                except ApiError as error:
                    assert error.code in (409, 500, 503, 504), error
                    lease = self.read_with_retries(f"{self.heartbeats_path}/{node}")
                    assert lease["spec"]["leaseTransitions"] in (count - 1, count), "a heartbeat was lost"
                    continue
                longest_pause_s, last = max(longest_pause_s, time.monotonic() - last), time.monotonic()
                time.sleep(0.05)
            return lease["spec"]["leaseTransitions"], longest_pause_s

        with ThreadPoolExecutor(len(nodes)) as pool:
            futures = [pool.submit(heartbeats, node) for node in nodes]
            try:
                time.sleep(2)
                action()
                time.sleep(2)
            finally:
                stop.set()
            results = [future.result() for future in futures]
        for node, (count, _) in zip(nodes, results):
            assert self.api("GET", f"{self.heartbeats_path}/{node}")["spec"]["leaseTransitions"] == count
        longest_pause_s = max(pause for _, pause in results)
        return f"{sum(count for count, _ in results)} heartbeats, longest pause {longest_pause_s:.1f} s"

    def all_killed(self):
        before = self.all_objects()
        for member in self.cluster.members:
            member.kill()
        wait_until(lambda: not self.api.is_ready("/healthz/etcd"), "the API server reports etcd as unhealthy")
        for member in self.cluster.members:
            member.start()
        self.cluster.wait_ready()
        seconds = wait_until(
            lambda: self.api.is_ready("/healthz/etcd"), "the API server reports etcd as healthy"
        )
        assert self.all_objects() == before
        self.api("POST", self.objects_path, named("zzz-after", **self.kind))
        wait_until(lambda: self._is_watched("zzz-after"), "a watch delivers changes again")
        return f"healthy {seconds:.1f} s after the members"

    def _is_watched(self, name):
        """Returns whether a new watch receives a change of this object. The watch fails if its start revision has just
        been compacted, or while the API server fills its cache.
        """
        events = self.api.watch(
            self.objects_path, resourceVersion=version_of(self.api("GET", self.objects_path))
        )
        patch = {"data": {"at": str(time.time())}}
        self.api("PATCH", f"{self.objects_path}/{name}", patch, "application/merge-patch+json")
        with contextlib.suppress(ApiError):
            event = next(events)
            return event["type"] == "MODIFIED" and event["object"]["metadata"]["name"] == name
        return False

    def read_with_retries(self, path):
        return wait_for(lambda: self.api.try_call("GET", path), path, LIMIT_S)

    def all_objects(self):
        """Returns the objects that this program has created, by path."""
        core = ("/api/v1/namespaces", CONFIGS, f"{SHOP}/secrets", LEASES)
        paths = (CRDS, BOXES, *(() if self.server.has_custom_kinds_only else core))
        return {path: self.api("GET", path)["items"] for path in paths}


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("program", help="path of a kube-apiserver or apiextensions-apiserver")
    parser.add_argument(
        "--server", default="kvstore", help="kvstore, etcd, succession, or the path of another etcd"
    )
    parser.add_argument("--objects", type=int, default=3000, help="how many ConfigMaps (default 3000)")
    options = parser.parse_args()
    program = shutil.which(options.program)
    if program is None:
        build_script = Path(__file__).with_name("build.sh")
        parser.error(
            f"there is no program {options.program}; {build_script} FOLDER builds one from Debian's source"
        )
    with tempfile.TemporaryDirectory(prefix="kv-kubernetes-", ignore_cleanup_errors=True) as temporary:
        folder = Path(temporary)
        authority = Authority(folder)
        store = Store(authority)
        server = ApiServer(program, folder, authority)
        succession = options.server == "succession"
        with (
            running_cluster(
                "etcd" if succession else options.server, size=3, prepare=store.secure
            ) as cluster,
            contextlib.ExitStack() as successors,
        ):
            scenario = Scenario(server, store, cluster, options.objects, successors)
            try:
                scenario.run(succession=succession)
            except BaseException:
                print(f"== the end of kube-apiserver's log\n{server.process.log_tail()}", file=sys.stderr)
                raise
            finally:
                server.process.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
