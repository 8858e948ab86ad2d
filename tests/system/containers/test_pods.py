"""deploy/kubernetes, as a kubelet would run it."""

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
# Counts up in one key through whichever member answers, and says at the end how far it came and what it waited.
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
def members(cleared):
    cleared.docker("network", "create", NETWORK)
    (manifest,) = (each for each in objects(KUBERNETES / "kvstore.yaml") if each["kind"] == "StatefulSet")
    made = StatefulSet(cleared, manifest, "kvstore")
    made.wait_ready()
    yield made


def test_writes_continue_while_pods_are_replaced(cleared, members):
    def kvctl(*words):
        return cleared.docker("exec", "kvstore-0-kvstore", "kvctl", *words)

    cleared.docker(
        "run", "--detach", "--name=writer", f"--network={NETWORK}", "kvstore", "python", "-c", WRITER
    )
    wait_for(lambda: kvctl("get", "count"), "it writes")
    members.rolling_restart()
    cleared.docker("stop", "writer")
    written, longest_s = json.loads(cleared.docker("logs", "writer"))
    assert kvctl("get", "count", "--print-value-only") == str(written)
    print(f"{written} puts while every pod was replaced, the longest pause {longest_s:.1f} s")
    # docs/how-to/kubernetes.md, "A member has lost its volume".
    members.replace(2, keeps_volume=False)
    wait_for(
        lambda: "already been bootstrapped" in cleared.tried("logs", "kvstore-2-kvstore").stderr,
        "it is refused",
        READY_S,
    )
    listed = json.loads(kvctl("member", "list", "-w", "json", "--hex"))["members"]
    (lost,) = (each for each in listed if each["name"] == "kvstore-2")
    kvctl("member", "remove", lost["ID"])
    kvctl("member", "add", "kvstore-2", f"--peer-urls={lost['peerURLs'][0]}")
    members.replace(2)
    members.wait_ready()
    # The CronJob's pod.
    (job,) = (each for each in objects(KUBERNETES / "kvstore.yaml") if each["kind"] == "CronJob")
    backup = Pod(cleared, "backup-1", job["spec"]["jobTemplate"]["spec"]["template"]["spec"], [])
    name = backup.container("backup")
    assert cleared.docker("wait", name) == "0", cleared.tried("logs", name).stderr
    assert cleared.docker("logs", name).startswith("Snapshot saved at /backups/kvstore-")


def test_members_with_the_certificate_that_the_page_describes(cleared, tmp_path):
    page = (ROOT / "docs/how-to/kubernetes.md").read_text().partition("## Certificates")[2]
    names = re.findall(r"^([\w*.-]+)$", page.partition("##")[0], re.MULTILINE)
    authority = Authority(tmp_path / "ca")
    made = authority.issue("kvstore", hosts=names)
    secret = tmp_path / "secret"
    secret.mkdir()
    for source, name in ((made.cert, "tls.crt"), (made.key, "tls.key"), (authority.cert, "ca.crt")):
        shutil.copy(source, secret / name)
        (secret / name).chmod(0o444)
    cleared.docker("network", "create", NETWORK)
    text = rendered({"tls": {"secretName": "kvstore-tls"}})["members.yaml"]
    manifest = next(each for each in yaml.safe_load_all(text) if each["kind"] == "StatefulSet")
    members = StatefulSet(cleared, manifest, "kvstore", {"kvstore-tls": secret})
    members.wait_ready()
    there = ["exec", "kvstore-0-kvstore", "kvctl"]
    assert cleared.docker(*there, "--endpoints=https://kvstore:2379", "put", "greeting", "hello") == "OK"
    assert cleared.docker(*there, "endpoint", "health", "--cluster").count("is healthy") == 3


def test_announced_pod_gets_requests_until_it_ends(cleared, members):
    specs = {
        each["metadata"]["name"]: each["spec"]["template"]["spec"]
        for each in objects(KUBERNETES / "web.yaml")
        if each["kind"] == "Deployment"
    }
    web = Pod(cleared, "web-a", specs["web"], [])
    Pod(cleared, "proxy-a", specs["web-proxy"], ["web"])

    def answers():
        script = "import urllib.request as u; print(u.urlopen('http://web:8080/', timeout=5).status)"
        asked = cleared.tried("exec", "kvstore-0-kvstore", "python", "-c", script)
        return asked.stdout == "200\n"

    wait_for(answers, "the proxy leads to the pod", 60.0)
    web.delete()
    assert not answers()
