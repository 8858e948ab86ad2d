"""python -m tests.compat.programs.kubernetes.api_server PROGRAM [--server kvstore|etcd|succession|PATH]

Kubernetes' API server on three members of the store, over TLS, with Secrets encrypted in it. Tells how long each step
takes: objects of every kind, thousands in pages, watches, compaction, Events that expire, heartbeats of nodes while the
store's leader is killed, and all members killed. With succession the store is etcd first; kvstore takes its place while
the nodes go on, and etcd again.

build.sh beside this file builds a kube-apiserver from Debian's source package. build_newest.sh builds the newest API
server that Debian has all parts of, apiextensions-apiserver: it serves objects of kinds that its users define.
conda-forge's package kubernetes-server has a recent kube-apiserver.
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

from tests.compat.programs import LIMIT_S, told, wait_until
from tests.support.etcd.cutover import cutover_command, restore_into_etcd
from tests.support.programs import argument_parser, run_kvctl
from tests.support.successors import kill_etcd, running_successors
from tools.launcher.certificates import Authority, client_context
from tools.launcher.cluster import running_cluster
from tools.launcher.ports import free_ports
from tools.launcher.process import Process
from tools.launcher.waiting import wait_for

COMPACTION_S, EVENT_TTL_S = 5, 5
CLIENTS = 8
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


class Refused(Exception):
    """The API server's answer is an error."""

    def __init__(self, code, text):
        super().__init__(f"{code}: {text}")
        self.code = code


class Api:
    """Calls to the API server, as JSON. Every thread has a connection of its own."""

    def __init__(self, port, authority, user):
        self._port = port
        self._trust = client_context(authority)
        self._trust.load_cert_chain(user.cert, user.key)
        self._thread = threading.local()

    def __call__(self, method, path, body=None, kind="application/json"):
        """The decoded answer. Raises Refused, or OSError or HTTPException where there is none."""
        connection = getattr(self._thread, "connection", None) or self._connect()
        self._thread.connection = connection
        try:
            connection.request(method, path, None if body is None else json.dumps(body), self._headers(kind))
            reply = connection.getresponse()
            text = reply.read()
        except (OSError, http.client.HTTPException):
            connection.close()
            self._thread.connection = None
            raise
        if reply.status >= 400:
            raise Refused(reply.status, text.decode(errors="replace")[:1000])
        return json.loads(text) if text[:1] == b"{" else text.decode()

    def watch(self, path, **query):
        """Events until timeoutSeconds have passed, or the caller has enough."""
        connection = self._connect()
        asked = urllib.parse.urlencode({"watch": 1, "timeoutSeconds": 100, **query})
        with contextlib.closing(connection):
            connection.request("GET", f"{path}?{asked}", headers=self._headers("application/json"))
            reply = connection.getresponse()
            if reply.status >= 400:
                raise Refused(reply.status, reply.read().decode(errors="replace"))
            while line := reply.readline():
                yield json.loads(line)

    def pages(self, path, size):
        """The pages of a list; each is asked for when it is needed."""
        token = ""
        while True:
            page = self("GET", f"{path}?" + urllib.parse.urlencode({"limit": size, "continue": token}))
            yield page
            token = page["metadata"].get("continue", "")
            if not token:
                return

    def tried(self, *call):
        """The decoded answer; None if it is an error."""
        with contextlib.suppress(Refused):
            return self(*call)

    def refuses(self, code, method, path, body=None, kind="application/json"):
        try:
            self(method, path, body, kind)
        except Refused as refused:
            assert refused.code == code, refused
            return True
        return False

    def is_ready(self, path):
        try:
            return bool(self("GET", path) == "ok")
        except (Refused, OSError, http.client.HTTPException):
            return False

    def _connect(self):
        return http.client.HTTPSConnection("127.0.0.1", self._port, timeout=LIMIT_S, context=self._trust)

    def _headers(self, kind):
        return {"Content-Type": kind, "Accept": "application/json"}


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

    def start(self, store):
        """store: the flags that say where etcd is."""
        serving = self.authority.issue("kube-apiserver")
        self.process.command = [
            self.program,
            *store,
            f"--etcd-compaction-interval={COMPACTION_S}s",
            f"--secure-port={self.port}",
            "--bind-address=127.0.0.1",
            f"--tls-cert-file={serving.cert}",
            f"--tls-private-key-file={serving.key}",
            f"--client-ca-file={self.authority.cert}",
            *(self._without_core() if self.has_custom_kinds_only else self._core()),
        ]
        self.process.start()

    def _core(self):
        accounts = self.authority.issue("service-accounts")
        encryption = self.folder / "encryption.json"
        encryption.write_text(json.dumps(ENCRYPTION))  # YAML holds all of JSON
        return [
            f"--event-ttl={EVENT_TTL_S}s",
            f"--encryption-provider-config={encryption}",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",  # the address of a Service may not be of the loopback
            "--authorization-mode=RBAC",
            "--service-cluster-ip-range=10.0.0.0/24",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={accounts.cert}",
            f"--service-account-signing-key-file={accounts.key}",
        ]

    def _without_core(self):
        """It asks another API server about everything but objects, and there is none."""
        nobody = self.folder / "nobody.json"
        cluster = {"name": "none", "cluster": {"server": "http://127.0.0.1:1"}}
        context = {"name": "none", "context": {"cluster": "none", "user": "none"}}
        settings = {"clusters": [cluster], "contexts": [context], "current-context": "none"}
        nobody.write_text(json.dumps(settings))
        admissions = "NamespaceLifecycle,MutatingAdmissionWebhook,ValidatingAdmissionWebhook"
        return [
            *(f"--{what}kubeconfig={nobody}" for what in ("", "authentication-", "authorization-")),
            "--authentication-skip-lookup",
            f"--disable-admission-plugins={admissions},ValidatingAdmissionPolicy,MutatingAdmissionPolicy",
        ]

    def wait_ready(self):
        def ready():
            assert self.process.is_running, "kube-apiserver has ended"
            return self.api.is_ready("/healthz/etcd" if self.has_custom_kinds_only else "/readyz")

        return wait_until(ready, "the API server is ready")


def named(name, **more):
    return {"metadata": {"name": name}, **more}


def version_of(thing):
    return int(thing["metadata"]["resourceVersion"])


class Store:
    """The certificates with which clients reach the store."""

    def __init__(self, authority):
        self._authority = authority
        self._member = authority.issue("store", cn="store")
        self._client = authority.issue("kube-apiserver-etcd-client", cn="kube-apiserver-etcd-client")

    def secure(self, member):
        """Makes it serve the API server over TLS; the tests' own calls go to the plain port."""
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
        trust = [
            f"--cacert={self._authority.cert}",
            f"--cert={self._client.cert}",
            f"--key={self._client.key}",
        ]
        status, out, err = run_kvctl(["--endpoints", self.endpoints(cluster), *trust, *words])
        assert status == 0, err.decode()
        return out


class Story:
    """The steps, and how long each took."""

    def __init__(self, server, store, cluster, objects, successors):
        """successors: ends what takes the cluster's place."""
        self._successors = successors
        self.server = server
        self.api = server.api
        self.store = store
        self.cluster = cluster
        self.objects = objects
        custom = server.has_custom_kinds_only
        self.things, self.beats, self.kind = (BOXES, BOXES, BOX) if custom else (CONFIGS, LEASES, {})

    def run(self, *, succession):
        self.server.start(self.store.api_server_flags(self.cluster))
        told("API server ready", self.server.wait_ready())
        assert self.api.is_ready("/healthz/etcd")
        core = () if self.server.has_custom_kinds_only else (self.changes, self.secret, self.events_expire)
        own = (self.custom_objects, self.many, self.compaction)
        ends = (*((self.succession,) if succession else ()), self.leader_killed, self.all_killed)
        for step in (*core, *own, *ends):
            started = time.monotonic()
            said = step()
            told(f"{step.__name__.replace('_', ' ')}: {said}", time.monotonic() - started)

    def changes(self):
        self.api("POST", "/api/v1/namespaces", named("shop"))
        made = self.api("POST", CONFIGS, named("prices", data={"apple": "1"}))
        assert self.api.refuses(409, "POST", CONFIGS, named("prices"))
        changed = self.api("PUT", f"{CONFIGS}/prices", {**made, "data": {"apple": "2"}})
        assert version_of(changed) > version_of(made)
        assert self.api.refuses(409, "PUT", f"{CONFIGS}/prices", {**made, "data": {"apple": "3"}})
        applied = named("prices", apiVersion="v1", kind="ConfigMap", data={"apple": "4"})
        path, kind = f"{CONFIGS}/prices?fieldManager=till", "application/apply-patch+yaml"
        assert self.api.refuses(409, "PATCH", path, applied, kind)
        assert self.api("PATCH", f"{path}&force=true", applied, kind)["data"] == {"apple": "4"}
        self.api("DELETE", f"{CONFIGS}/prices")
        assert self.api.refuses(404, "GET", f"{CONFIGS}/prices")
        return "create, update, apply, delete, and their conflicts"

    def secret(self):
        hidden = base64.b64encode(b"for nobody").decode()
        self.api("POST", f"{SHOP}/secrets", named("key", data={"key": hidden}))
        stored = self.store.kvctl(self.cluster, "get", "--print-value-only", "/registry/secrets/shop/key")
        assert stored.startswith(b"k8s:enc:secretbox:v1:k:")
        assert b"for nobody" not in stored
        assert self.api("GET", f"{SHOP}/secrets/key")["data"] == {"key": hidden}
        return "encrypted in the store"

    def custom_objects(self):
        self.api("POST", CRDS, BOX_DEFINITION)
        wait_until(lambda: self.api.tried("GET", BOXES), "the new kind is served")
        first = named("first", **BOX, spec={"size": 1})
        wait_until(lambda: self.api.tried("POST", BOXES, first), "the first object of the new kind")
        patch = {"spec": {"size": 2}}
        self.api("PATCH", f"{BOXES}/first", patch, "application/merge-patch+json")
        assert [each["spec"] for each in self.api("GET", BOXES)["items"]] == [{"size": 2}]
        self.api("DELETE", f"{BOXES}/first")
        return "of a kind that was defined first"

    def many(self):
        """Written by several clients, watched meanwhile, and read in pages that are all of one moment."""
        begun = version_of(self.api("GET", self.things))
        names = {f"item-{number:05}" for number in range(self.objects)}

        def follow():
            seen = {}
            for event in self.api.watch(self.things, resourceVersion=begun):
                assert event["type"] == "ADDED", event
                seen[event["object"]["metadata"]["name"]] = version_of(event["object"])
                if seen.keys() >= names:
                    break
            assert seen.keys() == names
            return list(seen.values())

        def write(name):
            self.api("POST", self.things, named(name, **self.kind, data={"n": name}))

        with ThreadPoolExecutor(CLIENTS + 1) as pool:
            following = pool.submit(follow)
            list(pool.map(write, sorted(names)))
            versions = following.result(LIMIT_S)
        assert versions == sorted(versions)
        pages = self.api.pages(self.things, 500)
        first = next(pages)
        self.api("POST", self.things, named("zzz-later", **self.kind))
        rest = list(pages)
        assert {version_of(page) for page in rest} == {version_of(first)}
        listed = [each["metadata"]["name"] for page in (first, *rest) for each in page["items"]]
        assert listed == sorted(names)
        assert len(self.api("GET", self.things)["items"]) == len(names) + 1
        return f"{len(names)} objects written, watched, and read in {1 + len(rest)} pages"

    def compaction(self):
        """A list that began too long ago cannot go on, and says so."""
        token = self.api("GET", f"{self.things}?limit=10")["metadata"]["continue"]
        following = f"{self.things}?" + urllib.parse.urlencode({"limit": 10, "continue": token})
        assert self.api("GET", following)["items"]
        wait_until(lambda: self.api.refuses(410, "GET", following), "the old list has expired")
        return "an old list is refused with 410"

    def events_expire(self):
        about = {"kind": "ConfigMap", "namespace": "shop", "name": "zzz-later"}
        event = named("seen", involvedObject=about, reason="Seen", message="seen", type="Normal")
        self.api("POST", f"{SHOP}/events", event)
        assert self.api("GET", f"{SHOP}/events/seen")["reason"] == "Seen"
        wait_until(lambda: self.api.refuses(404, "GET", f"{SHOP}/events/seen"), "the Event has expired")
        return f"after {EVENT_TTL_S} s or a little more"

    def leader_killed(self):
        def kill():
            leader = self.cluster.leader()
            leader.kill()
            time.sleep(8)
            leader.start()
            leader.wait_ready()

        return self.heartbeats_during(kill)

    def succession(self):
        """The API server is not restarted, and a watch of its goes on."""
        watched = self.api.watch(self.things, resourceVersion=version_of(self.api("GET", self.things)))
        names = (event["object"]["metadata"]["name"] for event in watched)

        def check_watch(name):
            self.api("POST", self.things, named(name, **self.kind))
            assert name in names, "the watch has ended"

        check_watch("zzz-before")  # which opens it
        successors = self._successors.enter_context(running_successors(self.cluster))

        def succeed():
            kill_etcd(self.cluster, lambda: time.sleep(1))
            successors.wait_ready()

        def go_back():
            subprocess.run(cutover_command(successors, self.cluster, folder), check=True)

        said = []
        folder = successors.members[0].data_dir.parent / "back"
        for change, name in ((succeed, "zzz-kvstore"), (go_back, "zzz-etcd")):
            if change is go_back:
                self.cluster = restore_into_etcd(successors, folder, self._successors, self.store.secure)
            said.append(self.heartbeats_during(change))
            check_watch(name)
        assert self.server.process.is_running
        return ", back: ".join(said)

    def heartbeats_during(self, action):
        """Nodes renew their Leases all the time. What was confirmed must be there afterwards."""
        nodes = [f"node-{number}" for number in range(CLIENTS)]
        over = threading.Event()

        def heartbeats(node):
            """How many were confirmed, and the longest time between two."""
            spec = {"holderIdentity": node, "leaseTransitions": 0}
            try:
                lease = self.api("POST", self.beats, named(node, **self.kind, spec=spec))
            except Refused:  # it is there from an earlier step
                lease = self.read_again(f"{self.beats}/{node}")
            longest, last = 0.0, time.monotonic()
            while not over.is_set():
                count = lease["spec"]["leaseTransitions"] + 1
                try:
                    spec = {**lease["spec"], "leaseTransitions": count}
                    lease = self.api("PUT", f"{self.beats}/{node}", {**lease, "spec": spec})
                except Refused as refused:
                    assert refused.code in (409, 500, 503, 504), refused
                    lease = self.read_again(f"{self.beats}/{node}")
                    assert lease["spec"]["leaseTransitions"] in (count - 1, count), "a heartbeat was lost"
                    continue
                longest, last = max(longest, time.monotonic() - last), time.monotonic()
                time.sleep(0.05)
            return lease["spec"]["leaseTransitions"], longest

        with ThreadPoolExecutor(len(nodes)) as pool:
            beating = [pool.submit(heartbeats, node) for node in nodes]
            try:
                time.sleep(2)
                action()
                time.sleep(2)
            finally:
                over.set()
            counted = [each.result() for each in beating]
        for node, (count, _) in zip(nodes, counted):
            assert self.api("GET", f"{self.beats}/{node}")["spec"]["leaseTransitions"] == count
        longest = max(pause for _, pause in counted)
        return f"{sum(count for count, _ in counted)} heartbeats, longest pause {longest:.1f} s"

    def all_killed(self):
        before = self.everything()
        for member in self.cluster.members:
            member.kill()
        wait_until(lambda: not self.api.is_ready("/healthz/etcd"), "the API server misses its store")
        for member in self.cluster.members:
            member.start()
        self.cluster.wait_ready()
        seconds = wait_until(lambda: self.api.is_ready("/healthz/etcd"), "the API server has its store back")
        assert self.everything() == before
        self.api("POST", self.things, named("zzz-after", **self.kind))
        wait_until(lambda: self._is_watched("zzz-after"), "a watch tells of changes again")
        return f"healthy {seconds:.1f} s after the members"

    def _is_watched(self, name):
        """Whether a new watch is told of a change of this ConfigMap. It is not if its start is compacted just then,
        or while the API server fills its cache."""
        watched = self.api.watch(self.things, resourceVersion=version_of(self.api("GET", self.things)))
        patch = {"data": {"at": str(time.time())}}
        self.api("PATCH", f"{self.things}/{name}", patch, "application/merge-patch+json")
        with contextlib.suppress(Refused):
            event = next(watched)
            return event["type"] == "MODIFIED" and event["object"]["metadata"]["name"] == name
        return False

    def read_again(self, path):
        return wait_for(lambda: self.api.tried("GET", path), path, LIMIT_S)

    def everything(self):
        """The objects that this program made."""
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
    given = parser.parse_args()
    program = shutil.which(given.program)
    if program is None:
        how = Path(__file__).with_name("build.sh")
        parser.error(f"there is no program {given.program}; {how} FOLDER builds one from Debian's source")
    with tempfile.TemporaryDirectory(prefix="kv-kubernetes-", ignore_cleanup_errors=True) as made:
        folder = Path(made)
        authority = Authority(folder)
        store = Store(authority)
        server = ApiServer(program, folder, authority)
        succession = given.server == "succession"
        with (
            running_cluster("etcd" if succession else given.server, size=3, prepare=store.secure) as cluster,
            contextlib.ExitStack() as successors,
        ):
            story = Story(server, store, cluster, given.objects, successors)
            try:
                story.run(succession=succession)
            except BaseException:
                print(f"== the end of kube-apiserver's log\n{server.process.log_tail()}", file=sys.stderr)
                raise
            finally:
                server.process.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
