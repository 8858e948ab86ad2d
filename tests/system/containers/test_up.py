"""Follows docs/tutorials/https.md with the real image, and then adds hosts as docs/how-to/production.md describes.

The hosts are network namespaces without a route to any other host, and Pebble replaces Let's Encrypt. The first host
runs `kvctl up` in the image, and the others run it from this checkout.
"""

import contextlib
import json
import re
import time
from pathlib import Path

import pytest

from tests.system.containers.image import ROOT
from tests.system.containers.up_hosts import ADD_SITE, COMPOSE, REPLACE, START, STATUS, Hosts, commands
from tests.system.deploy.fleet import block
from tools.code_blocks import blocks
from tools.launcher.programs import require_program, require_root
from tools.launcher.waiting import wait_for

MEMORY_LIMIT = 132 * 10**6
PUBLISH, TOKEN = block("production", "shop-3"), block("production", "host token")
ADOPT = block("members", "host adopt")


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    """The hosts after the tutorial's first two steps. The tests share this state, and must run in order."""
    require_root("start a Docker engine")
    with contextlib.ExitStack() as stack:
        deployment = Hosts(stack, tmp_path_factory.mktemp("hosts"))
        deployment.check_output(START)
        assert "served by" in deployment.check_output(ADD_SITE)
        yield deployment


def test_the_pages_show_the_same_commands():
    assert START in commands("README.md", "docker")[0]
    assert commands("docs/tutorials/deploy.md", "docker")[0] == REPLACE


def test_an_idle_host_stays_below_the_memory_limit(hosts):
    """The container's processes share no pages with outside processes, so their proportional set size is not
    understated."""
    wait_for(lambda: hosts.inspect(".State.Health.Status") == "healthy", hosts.log, 60)

    def sizes():
        with contextlib.suppress(OSError):  # a health check or an ACME order has just exited
            rollups = {
                name: Path(f"/proc/{pid}/smaps_rollup").read_text() for name, pid in hosts.processes().items()
            }
            if len(rollups) == 5:  # `kvctl up`, its three children, and the member's storage process
                return {
                    name: int(text.split("\nPss:")[1].split()[0]) * 1024 for name, text in rollups.items()
                }
        return None

    samples = [wait_for(sizes, "only the permanent processes to run", 90) for _ in range(10)]
    peak = max(samples, key=lambda sample: sum(sample.values()))
    by_part = ", ".join(f"{name} {size / 1e6:.1f}" for name, size in peak.items())
    print(f"proportional set size: {sum(peak.values()) / 1e6:.1f} MB ({by_part})")
    assert sum(peak.values()) < MEMORY_LIMIT


def test_compose_adds_a_site_and_the_status_shows_it(hosts):
    page = blocks((ROOT / "docs/tutorials/https.md").read_text())
    project = hosts.first.folder / "wiki"
    project.mkdir()
    (project / "compose.yaml").write_text(next(block.text for block in page if block.language == "yaml"))
    try:
        hosts.check_output(f"cd {project}; {COMPOSE}")
        hosts.wait_served("wiki.example", hosts.first)
        hosts.wait_status_ok()
        shown = next(block.output for block in page if block.text == STATUS)
        printed = hosts.check_output(STATUS).replace("_", "-")  # Compose 1 has underscores in its names.
        assert re.sub(r"until \S+", "", printed) == re.sub(r"until \S+", "", shown)
    finally:
        hosts.check_output(f"cd {project}; docker compose down")
    hosts.wait_status_ok()


def test_the_status_explains_rejected_containers_and_unknown_labels(hosts):
    hosts.check_output("docker run -d --name bad -l kvstore.route=https://bad.example nginx")
    hosts.check_output("docker run -d --name odd -l kvstore.service=odd -l kvstore.basic-auth=x nginx")
    try:
        wait_for(lambda: "kvstore.basic-auth" in hosts.run(STATUS).stdout, lambda: hosts.run(STATUS).stdout)
        status = hosts.run(STATUS)
        print(status.stdout)
        assert status.returncode == 1 and "omit the scheme" in " ".join(status.stdout.split())
        hosts.check_output("docker rm -f bad")
        assert hosts.run(STATUS).returncode == 1
        hosts.check_output("docker rm -f odd")
        hosts.wait_status_ok()
    finally:
        hosts.run("docker rm -f bad odd")


def test_the_console_listens_at_the_end_of_the_tunnel(hosts):
    """Runs the remote half of the tutorial's ssh command, without a terminal."""
    (ssh,) = commands("docs/tutorials/https.md", "machines")
    target, remote = re.fullmatch(r"ssh -t -L \d+:(\S+) \S+ docker exec -it (.*)\n", ssh).groups()
    console = hosts.first.start("console", "docker", "-H", hosts.first.engine.url, "exec", *remote.split())
    console.wait_output(f"http://{target}/login/", 60)
    curl = "curl -fsSL -b ../cookies -c ../cookies"
    page = hosts.check_output(f"{curl} -o /dev/null -w '%{{url_effective}}' {console.lines[-1]}")
    assert "shop.example" in hosts.check_output(f"{curl} {page.removesuffix('console')}status")


def test_a_container_uses_the_python_client_on_the_single_host(hosts):
    try:
        for text in ("create-client", "kvstore-gateway", "--add-host"):
            hosts.check_output(block("production", text))
        assert hosts.check_output("kvctl get shop/greeting --print-value-only") == "hello\n"
    finally:
        hosts.run("docker rm -f kvstore-gateway")


def test_missing_permissions_are_explained(hosts):
    unprivileged = START.replace("-d --name kvstore --restart unless-stopped", "--rm").replace(
        " --user 0", ""
    )
    assert "no permission to use /var/run/docker.sock" in hosts.run(unprivileged).stderr
    assert (
        "up.lock: Permission denied; run as root" in hosts.run(f"{unprivileged.strip()} --engine none").stderr
    )


def test_a_new_host_name_is_served_within_five_seconds(hosts):
    started = time.monotonic()
    hosts.check_output("docker run -d --name new -l kvstore.route=new.example nginx")
    hosts.wait_served("new.example", hosts.first)
    elapsed_s = time.monotonic() - started
    print(f"the new site responded after {elapsed_s:.1f} s")
    hosts.check_output("docker rm -f new")
    assert elapsed_s < 5


def test_chromium_follows_the_redirect_and_trusts_the_site(hosts, tmp_path):
    database = tmp_path / ".pki/nssdb"
    database.mkdir(parents=True)
    certutil = f"{require_program('certutil')} -d sql:{database}"
    hosts.check_output(
        f"{certutil} -N --empty-password; {certutil} -A -n pebble -t C,, -i {hosts.pebble.root}"
    )
    flags = "--headless --no-sandbox --no-proxy-server --disable-background-networking --dump-dom"
    flags += " --host-resolver-rules='MAP shop.example 127.0.0.1, MAP * ~NOTFOUND'"
    assert "served by" in hosts.check_output(
        f"HOME={tmp_path} {require_program('chromium')} {flags} http://shop.example/"
    )


def test_the_container_is_replaced_without_a_failed_request(hosts):
    load = "for n in $(seq 5000); do [ -e stop ] && break; curl -sS -d order https://shop.example/ 2>&1; echo; done"
    script = f"cd ..; ({load}) >responses &\ntrap 'touch stop; wait' EXIT\n"
    hosts.check_output(f"{script}until [ -s responses ]; do sleep 0.1; done\n{REPLACE}sleep 0.5")
    responses = set((hosts.first.folder / "responses").read_text().splitlines())
    assert len(responses) == 2 and all(each.startswith("served by") for each in responses), responses
    assert "shop" not in hosts.check_output("docker ps -a --format {{.Names}}").split()


def test_the_host_grows_to_three_with_its_sites_and_certificates(hosts):
    first, issued_before = hosts.first, hosts.pebble.issued_count
    assert "kvctl host adopt" in hosts.run(TOKEN).stderr
    assert "not an address of this host" in hosts.run(ADOPT.replace("10.0.0.1", "10.0.0.9")).stderr
    rejected_move = hosts.run(ADOPT)
    assert rejected_move.returncode == 1 and "would stop getting traffic: shop-2." in rejected_move.stderr
    assert hosts.get("shop.example", first)

    hosts.check_output(PUBLISH)
    hosts.check_output("kvctl services wait shop.example --ready 2 && docker stop shop-2")
    hosts.check_output(ADOPT)
    hosts.wait_served("shop.example", first)

    def voters():
        listed = json.loads(hosts.run("kvctl member list -w json").stdout or "{}").get("members", ())
        return sum("name" in each and not each.get("isLearner") for each in listed)

    second, third, fourth = (hosts.add(number) for number in (2, 3, 4))
    second.start_engine()
    for host in (second, third):
        hosts.join(host, hosts.check_output(TOKEN))
    hosts.join(fourth, hosts.check_output("kvctl host token"))
    wait_for(lambda: voters() == 3, "three voters", 60)
    hosts.wait_served("shop.example", first, second, third, fourth)
    assert (voters(), hosts.pebble.issued_count) == (3, issued_before)

    # A container on another host is served by every host, and does not depend on the first host.
    second.engine.docker(
        "run", "-d", "-p", "10.0.0.2:20020-20039:80", "-l", "kvstore.route=blog.example", "nginx"
    )
    hosts.wait_served("blog.example", first, second, third, fourth)
    assert hosts.pebble.issued_count == issued_before + 1
    hosts.check_output("docker stop kvstore")
    assert hosts.inspect(".State.ExitCode") == "0"
    assert all(hosts.get("blog.example", host) for host in (second, third, fourth))
