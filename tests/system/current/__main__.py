"""Runs parts of the test suite in a Debian sid system that has the newest programs, and prints their versions.

    python -m tests.system.current [PART...]

This program needs root and micromamba. The exit status is 1 if a part fails.
"""

import sys
import time
from concurrent.futures import ThreadPoolExecutor

from tests.system.containers import image
from tests.system.current.root import CONDA, Root
from tests.system.debian import base_archive
from tests.system.deploy import booted
from tools.launcher.programs import MissingRequirement, require_root

PYTEST = ".venv/bin/python -m pytest -q"
PARALLEL = "-n $(($(nproc) + 1))"
ROUTING = "tests/integration/routing"
ROUTER_TESTS = f"""{ROUTING}/test_{{caddy,haproxy,pages,proxies,routes_haproxy,routes_templates,template}}.py \
    {ROUTING}/behavior {ROUTING}/changes/test_access_rules.py {ROUTING}/https/test_{{renew,serving}}.py"""
CONFIGURATIONS = f"{ROUTING}/shipped/test_configurations.py"
# Docker warns unless its network forwards packets, and the setting of the host is not ours to change.
CONTAINER_TESTS = f"""CONTAINERS=1 ROUNDS=2 unshare --net \
    sh -ec 'ip link set lo up; sysctl -q net.ipv4.ip_forward=1; exec "$@"' - {PYTEST} --timeout 600"""
CLI_PLUGINS = "/usr/local/lib/docker/cli-plugins"
NEWEST_PYTHON = ".venv/newest"
INSTALL_NEWEST = f"""[ -d {NEWEST_PYTHON} ] || {CONDA}/bin/python -m venv {NEWEST_PYTHON}
    {NEWEST_PYTHON}/bin/pip install --quiet --editable '.[light]' --config-settings editable_mode=compat"""


def from_conda(*programs):
    """Returns commands that make the rest of a script use these programs of conda-forge instead of Debian's."""
    # Links would not do, because conda-forge's nginx finds its files by the path that it was started with.
    return f"""mount -t tmpfs -o mode=755 none /usr/local/bin
        for name in {" ".join(programs)}; do
            printf '#!/bin/sh\\nexec {CONDA}/bin/%s "$@"\\n' $name >/usr/local/bin/$name
            chmod +x /usr/local/bin/$name
        done"""


PARTS = {
    "readme": f"{PYTEST} -n 2 tests/system/python/test_readme.py",
    "configurations": f"{PYTEST} {PARALLEL} {CONFIGURATIONS} -m 'not deep'",
    "routers": f"""{from_conda("caddy", "nginx")}
        groupadd --force nobody # the default group of conda-forge's nginx
        {PYTEST} {PARALLEL} --dist worksteal {CONFIGURATIONS} {ROUTER_TESTS} -k 'not (etcd or envoy or traefik)'""",
    "containers": f"""{CONTAINER_TESTS} {PARALLEL} --dist loadgroup tests/system/containers -m 'not deep' \
        --ignore tests/system/containers/test_one_server.py -k 'not chromium and not prometheus'""",
    "compose-5": f"""{from_conda("docker")}
        mkdir -p {CLI_PLUGINS}; mount -t tmpfs none {CLI_PLUGINS}; ln -s {CONDA}/bin/docker-compose {CLI_PLUGINS}
        docker compose version
        {CONTAINER_TESTS} -n 2 --dist loadgroup tests/system/containers/test_{{compose,ports}}.py""",
    "units": f"{PYTEST} tests/system/deploy/test_{{systemd_units,systemd_boot,up_unit}}.py",
    "client": f"""TEST_SERVERS=kvstore DEPTH=0.25 {NEWEST_PYTHON}/bin/python -m pytest -q {PARALLEL} --dist worksteal \
            -m 'not deep' tests/unit/client tests/integration/client tests/compat/conformance/client""",
}
"""The script of each part. Envoy and Traefik are omitted, because the other suites use their current releases."""
VERSIONS = f"""
echo Debian sid and experimental:
dpkg-query --show --showformat '  ${{Package}} ${{Version}}\\n' caddy docker-buildx docker-compose docker.io \
    haproxy nginx openssl pebble podman systemd
echo conda-forge:
micromamba list --prefix {CONDA} | awk '$1 ~ /^(caddy|docker-.*|nginx|python)$/ {{ print "  " $1, $2 }}'
"""


def prepare(root):
    """Installs the system and its Python environments, and meanwhile the systems that the tests start."""
    with ThreadPoolExecutor() as pool:
        downloads = [pool.submit(image.download)]
        root.install()
        downloads.append(pool.submit(base_archive, booted.PACKAGES, "sid"))
        root.copy_tree()
        root.run(f"make venv conda-programs\n{INSTALL_NEWEST}").check_returncode()
        for download in downloads:
            download.result()


def main(*names):
    if unknown := [name for name in names if name not in PARTS]:
        return f'unknown part "{unknown[0]}": expected one of {", ".join(PARTS)}'
    require_root("enter a Debian sid system")
    root, started = Root(), time.monotonic()
    print("=== installing Debian sid into .cache/current (about 5 minutes, once a day)", flush=True)
    prepare(root)
    rows = [("installation", time.monotonic() - started, True)]
    for name in names or PARTS:
        print(f"\n=== {name}", flush=True)
        started = time.monotonic()
        has_passed = root.run(PARTS[name]).returncode == 0
        rows.append((name, time.monotonic() - started, has_passed))
    print(flush=True)
    root.run(VERSIONS).check_returncode()
    print()
    for name, duration_s, has_passed in rows:
        print(
            f"{name:15} {int(duration_s // 60):3}:{int(duration_s % 60):02}  {'ok' if has_passed else 'FAILED'}"
        )
    return 0 if all(has_passed for _, _, has_passed in rows) else 1


if __name__ == "__main__":
    try:
        sys.exit(main(*sys.argv[1:]))
    except MissingRequirement as problem:
        sys.exit(str(problem))
