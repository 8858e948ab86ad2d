"""Runs the manifests in deploy/kubernetes as a kubelet would."""

import json
import re
import shutil

import pytest
import yaml

from tests.system.containers.image import ROOT
from tests.system.containers.pods import NETWORK, READY_S, Pod, StatefulSet, objects
from tests.system.deploy.chart import rendered
from tools.launcher.certificates import Authority
from tools.launcher.waiting import wait_for

KUBERNETES = ROOT / "deploy" / "kubernetes"
# Increments a key through any available member. On SIGTERM, it prints the count and the longest pause in seconds.
WRITER = """
import asyncio, json, signal, time
from kvstore.client import Client

async def main():
    ended = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, ended.set)
    count, longest, last = 0, 0.0, time.monotonic()
    async with Client(["kvstore:2379"], timeout_s=30) as client:
        while not ended.is_set():
            await client.put("count", str(count + 1))
            count += 1
            now = time.monotonic()
            longest, last = max(longest, now - last), now
            await asyncio.sleep(0.01)
    print(json.dumps([count, longest]), flush=True)

asyncio.run(main())
"""


@pytest.fixture
def members(clean_engine):
    clean_engine.docker("network", "create", NETWORK)
    (manifest,) = (
        document for document in objects(KUBERNETES / "kvstore.yaml") if document["kind"] == "StatefulSet"
    )
    stateful_set = StatefulSet(clean_engine, manifest, "kvstore")
    stateful_set.wait_ready()
    yield stateful_set


def test_writes_continue_while_pods_are_replaced(clean_engine, members):
    def kvctl(*words):
        return clean_engine.docker("exec", "kvstore-0-kvstore", "kvctl", *words)

    clean_engine.docker(
        "run", "--detach", "--name=writer", f"--network={NETWORK}", "kvstore", "python", "-c", WRITER
    )
    wait_for(lambda: kvctl("get", "count"), "the first write")
    members.rolling_restart()
    clean_engine.docker("stop", "writer")
    written, longest_s = json.loads(clean_engine.docker("logs", "writer"))
    assert kvctl("get", "count", "--print-value-only") == str(written)
    print(f"{written} puts while every pod was replaced, the longest pause {longest_s:.1f} s")
    # Follow "A member has lost its volume" in docs/how-to/kubernetes.md.
    members.replace(2, keeps_volume=False)
    wait_for(
        lambda: "already been bootstrapped" in clean_engine.run_docker("logs", "kvstore-2-kvstore").stderr,
        "the member without its volume to be rejected",
        READY_S,
    )
    member_list = json.loads(kvctl("member", "list", "-w", "json", "--hex"))["members"]
    (lost_member,) = (each for each in member_list if each["name"] == "kvstore-2")
    kvctl("member", "remove", lost_member["ID"])
    kvctl("member", "add", "kvstore-2", f"--peer-urls={lost_member['peerURLs'][0]}")
    members.replace(2)
    members.wait_ready()
    # Run the pod of the backup CronJob.
    (job,) = (each for each in objects(KUBERNETES / "kvstore.yaml") if each["kind"] == "CronJob")
    backup = Pod(clean_engine, "backup-1", job["spec"]["jobTemplate"]["spec"]["template"]["spec"], [])
    name = backup.container("backup")
    assert clean_engine.docker("wait", name) == "0", clean_engine.run_docker("logs", name).stderr
    assert clean_engine.docker("logs", name).startswith("Snapshot saved at /backups/kvstore-")


def test_members_start_with_the_documented_certificate(clean_engine, tmp_path):
    page = (ROOT / "docs/how-to/kubernetes.md").read_text().partition("## Certificates")[2]
    names = re.findall(r"^([\w*.-]+)$", page.partition("##")[0], re.MULTILINE)
    authority = Authority(tmp_path / "ca")
    pair = authority.issue("kvstore", hosts=names)
    secret = tmp_path / "secret"
    secret.mkdir()
    for source, name in ((pair.cert, "tls.crt"), (pair.key, "tls.key"), (authority.cert, "ca.crt")):
        shutil.copy(source, secret / name)
        (secret / name).chmod(0o444)
    clean_engine.docker("network", "create", NETWORK)
    text = rendered({"tls": {"secretName": "kvstore-tls"}})["members.yaml"]
    manifest = next(document for document in yaml.safe_load_all(text) if document["kind"] == "StatefulSet")
    members = StatefulSet(clean_engine, manifest, "kvstore", {"kvstore-tls": secret})
    members.wait_ready()
    exec_kvctl = ["exec", "kvstore-0-kvstore", "kvctl"]
    assert (
        clean_engine.docker(*exec_kvctl, "--endpoints=https://kvstore:2379", "put", "greeting", "hello")
        == "OK"
    )
    assert clean_engine.docker(*exec_kvctl, "endpoint", "health", "--cluster").count("is healthy") == 3


def test_announced_pod_gets_requests_until_it_is_deleted(clean_engine, members):
    specs = {
        document["metadata"]["name"]: document["spec"]["template"]["spec"]
        for document in objects(KUBERNETES / "web.yaml")
        if document["kind"] == "Deployment"
    }
    web = Pod(clean_engine, "web-a", specs["web"], [])
    Pod(clean_engine, "proxy-a", specs["web-proxy"], ["web"])

    def is_served():
        script = "import urllib.request as u; print(u.urlopen('http://web:8080/', timeout=5).status)"
        result = clean_engine.run_docker("exec", "kvstore-0-kvstore", "python", "-c", script)
        return result.stdout == "200\n"

    wait_for(is_served, "the proxy to route to the pod", 60.0)
    web.delete()
    assert not is_served()
