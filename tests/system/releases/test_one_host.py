"""`kvctl deploy` with the local engine."""

import copy
import json
import os
import signal
import sys
from pathlib import Path

import pytest

from tests.system.containers.image import ROOT
from tests.system.releases.conftest import remove_projects
from tests.system.releases.hosts import UP, poll
from tests.system.releases.site import Site
from tools.code_blocks import blocks

pytestmark = pytest.mark.timeout(400)
deep = pytest.mark.deep


@pytest.mark.slow
def test_a_deployment_and_its_rollback(site, server):
    site.services["web"]["environment"] = {"NOTE": "-$$1"}
    plan = site.deploy("v1", "--dry-run")
    assert "local: run migrate once (shop:v1)" in plan and "local: run 1 of web" in plan
    site.assert_runs()
    assert "Warning" not in site.deploy("v1")
    with site.visited("v1-$1", "v2"):
        del site.services["web"]["environment"]
        assert site.deploy("v2").endswith("(shop:v2) is live\n")
        site.assert_runs("web v2", "worker v2")
        site.services["web"]["image"] = "shop:${VERSION:?}"
        site.deploy("", "--rollback")
    site.assert_runs("web v1", "worker v1")
    assert site.get() == "v1-$1"
    assert site.migrations() == ["v1 began", "v1 ended", "v2 began", "v2 ended"]
    assert server.run(f"stat -c %a {UP}/releases/{site.name}/*") == "600"
    assert "has no earlier release" in site.deploy("", "--rollback", status=1)


@deep
def test_the_example_of_the_readme(server):
    """The test's application stands in for nginx."""
    page = blocks((ROOT / "README.md").read_text())
    site = Site(server, [server], "shop").without("migrate", "worker")
    site.services["web"] = {}
    site.save()
    (site.folder / "compose.yaml").write_text(next(one.text for one in page if one.label == "compose.yaml"))
    for tag, version in (("1.28", "v1"), ("1.29", "v2")):
        server.run(f"printf 'FROM shop:{version}\\nEXPOSE 8000' | docker build --tag nginx:{tag} -")
    first, second, rollback = next(one.text for one in page if "kvctl deploy" in one.text).splitlines()
    try:
        server.run(first, site.folder)
        with site.visited("v1", "v2"):
            server.run(second, site.folder)
            assert site.get() == "v2"
            server.run(rollback, site.folder)
        assert site.get() == "v1"
    finally:
        remove_projects(server)


@deep
def test_a_site_of_compose_is_adopted(site):
    site.without("migrate").compose("v1", "up -d")
    site.wait_served("v1")
    (site.signals / "v2.worker-crashes").touch()
    with site.visited("v1"):
        assert "shop:v1 serves the visitors" in site.deploy("v2", status=1)
    site.assert_runs("web v1", "worker v1")
    with site.visited("v1", "v3"):
        site.deploy("v3")
    site.assert_runs("web v3", "worker v3")


@deep
def test_a_site_of_the_script_with_a_canary_at_zero(site, server):
    """deploy.sh of 0.9.0 has left its tag in the labels, and would have given visitors to the canary."""
    site.without("migrate", "worker").services["web"]["labels"]["kvstore.tags"] = "v1-1700000000"
    site.compose("v1", "up -d")
    server.kvctl(f"services switch {site.route} --tag v1-1700000000 --ready 1")
    assert "remove it from kvstore.tags" in site.deploy("v3", status=1)
    site.services["web"]["labels"]["kvstore.tags"] = "canary"
    site.compose("v2", "up -d --no-recreate --scale web=2")
    server.kvctl(f"services wait {site.route} --tag canary")
    server.kvctl(f"services shift {site.route} --tag canary --share 10%")
    del site.services["web"]["labels"]["kvstore.tags"]
    assert "there is a traffic split" in site.deploy("v3", status=1)
    server.kvctl(f"services shift {site.route} --tag canary --share 0%")
    with site.visited("v1", "v3"):
        site.deploy("v3")
    site.assert_runs("web v3")


@deep
@pytest.mark.parametrize("fault", ["web-crashes", "web-waits", "worker-crashes", "migrate-crashes"])
def test_a_failure_keeps_the_live_release(site, fault):
    site.deploy("v1")
    (site.signals / f"v2.{fault}").touch()
    with site.visited("v1"):
        output = site.deploy("v2", "--timeout=15s", status=1)
    assert "was not deployed" in output and "(shop:v1) serves the visitors" in output
    assert ("HTTP status 500" if fault == "web-waits" else "of v2 cannot start") in output
    site.assert_runs("web v1", "worker v1")


@deep
def test_a_deployment_during_a_canary(site, server):
    site.without("migrate", "worker")
    assert "needs a live release" in site.deploy("v1", "--canary=10%", status=1)
    site.deploy("v1")
    assert "there is no canary" in site.deploy("", "--promote", status=1)
    with site.visited("v1", "v2"):
        site.deploy("v2", "--canary=50%")
        site.wait_served("v2")
        assert "--promote" in site.deploy("v3", status=1)
        site.deploy("", "--rollback")
        site.assert_runs("web v1")
        tag = site.deploy("v2", "--canary=50%").splitlines()[-1].split()[0]
    server.kvctl(f"services shift {site.route} --tag {tag} --share 0%")
    with site.visited("v1", "v3"):
        site.deploy("v3")
    site.assert_runs("web v3")


@deep
def test_mistakes_are_refused_before_any_change(site, server):
    site.without("worker").services["web"]["labels"]["kvstore.password"] = "team:sha256-" + "ab" * 32
    site.deploy("v1")
    staging = Site(server, [server], "staging").without("worker")
    for model, error in (
        (staging.model | {"name": site.name}, "if the file is a copy, change its `name`"),
        (site.model | {"name": "staging"}, f"belongs to the project {site.name}"),
    ):
        staging.model = copy.deepcopy(model)
        assert error in staging.deploy("v2", status=1)
    labels = site.services["web"]["labels"]
    labels["kvstore.pasword"] = labels.pop("kvstore.password")
    assert "did you mean kvstore.password?" in site.deploy("v2", status=1)
    del labels["kvstore.pasword"]
    assert "is private, but this file has no access rule" in site.deploy("v2", status=1)
    assert "has no tag" in site.deploy("", status=1)
    site.assert_runs("web v1")
    assert site.migrations() == ["v1 began", "v1 ended"] and site.get() != "v1"
    assert server.containers("staging") == []


@deep
def test_a_rollback_of_latest(site, server):
    site.without("migrate", "worker").services["web"] |= {"image": "shop:latest", "pull_policy": "never"}
    for version in ("v1", "v2"):
        server.run(f"docker tag shop:{version} shop:latest")
        site.deploy("")
        assert site.get() == version
    site.deploy("", "--rollback")
    assert site.get() == "v1"


@deep
def test_images_are_pulled(site, server):
    server.start(
        sys.executable, Path(__file__).with_name("registry.py"), server.folder / "image.tar"
    ).wait_output("ready")
    site.without("migrate", "worker").services["web"]["image"] = "127.0.0.1:5000/shop:${VERSION}"
    site.deploy("v1")
    assert "Check the image's name" in site.deploy("missing", status=1)
    site.deploy("v2")
    server.run("docker rmi 127.0.0.1:5000/shop:v1")
    assert "pulling" in site.deploy("", "--rollback")
    assert site.get() == "v1"


@deep
def test_several_services_and_a_dependency(site):
    web = site.without("migrate", "worker").services["web"]
    site.services["api"] = copy.deepcopy(web) | {
        "ports": [f"${{ADDRESS}}:{site.port + 20}-{site.port + 39}:8000"]
    }
    site.services["api"]["labels"]["kvstore.route"] = f"{site.route}/api"
    site.services["db"] = {"image": "shop:${VERSION}", "command": "./worker"}
    web |= {"scale": 2, "depends_on": ["db"]}
    site.deploy("v1")
    site.services["mailer"] = {"image": "shop:${VERSION}", "command": "./worker"}
    with site.visited("v1", "v2"):
        site.deploy("v2")
        site.assert_runs("api v2", "db v1", "mailer v2", "web v2", "web v2")
        assert site.get("api") == "v2"
        site.deploy("", "--rollback")
    site.assert_runs("api v1", "db v1", "web v1", "web v1")
    del site.services["api"]
    assert "keeps replicas that may still" in site.deploy("v3", f"--drop-route={site.route}/api")
    site.assert_runs("api v1", "db v1", "mailer v3", "web v3", "web v3")


@deep
def test_a_replica_with_a_request_is_kept(site, server):
    site.without("migrate", "worker").deploy("v1")
    (site.signals / "hang").touch()
    request = server.start("curl", "-s", "--noproxy", "*", f"-HHost: {site.route}", "http://127.0.0.1/hang")
    poll((site.signals / "hanging").exists)
    assert "keeps replicas that may still have requests" in site.deploy("v2", "--timeout=12s")
    (site.signals / "hang").unlink()
    assert (request.wait_exit(), request.log_tail()) == (0, "v1")
    site.deploy("v3")
    site.assert_runs("web v3")


@deep
def test_ctrl_c_restores_the_workers(site):
    site.without("migrate").deploy("v1")
    with site.visited("v1"):
        process = site.start("v2")
        poll(lambda: "worker v2" in site.hosts[0].containers(site.name), process.log_tail, 60)
        os.killpg(process.pid, signal.SIGINT)
        assert "(shop:v1) serves the visitors" in site.finish(process, 128 + signal.SIGINT)
    site.assert_runs("web v1", "worker v1")


@deep
def test_the_next_run_waits_for_a_migration(site):
    site.without("worker")
    (waits := site.signals / "v1.migrate-waits").touch()
    process = site.start("v1")
    poll(site.migrations, process.log_tail, 60)
    os.killpg(process.pid, signal.SIGINT)
    site.finish(process, 128 + signal.SIGINT)
    process = site.start("v2")
    process.wait_output("waiting for the migrate of an earlier run", 60)
    waits.unlink()
    site.finish(process)
    assert site.migrations() == ["v1 began", "v1 ended", "v2 began", "v2 ended"]


@deep
def test_a_lost_lock_is_taken_again(site, server):
    site.without("migrate").deploy("v1")
    with site.visited("v1"):
        process = site.start("v2")
        poll(lambda: "worker v2" in server.containers(site.name), process.log_tail, 60)
        server.kvctl(f"del --prefix /kvstore/deployments/{site.name}/")
        assert "the lock on local was lost" in site.finish(process, 1)
    site.assert_runs("web v1", "worker v1")


@deep
def test_a_failed_first_deployment_can_be_repeated(site, server):
    (crashes := site.without("migrate").signals / "v1.worker-crashes").touch()
    assert "keeps replicas" in site.deploy("v1", status=1)
    site.assert_runs("web v1")
    crashes.unlink()
    site.wait_served("v1")
    with site.visited("v1", "v2"):
        site.deploy("v2")
    site.assert_runs("web v2", "worker v2")
    record = json.loads(server.kvctl(f"get --print-value-only /kvstore/deployments/{site.name}"))
    assert len(record["releases"]) == 1 and not record["pending"]
