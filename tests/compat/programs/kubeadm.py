"""kubeadm's preflight checks with kvstore as the external etcd: python -m tests.compat.programs.kubeadm [KUBEADM]

Without an argument, micromamba installs kubeadm from conda-forge into .cache/. The checks run in a network namespace
that has only loopback. kubeadm is given a version, a container runtime socket that does not exist and a policy of never
pulling images, so it contacts nothing but the member.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from tools.launcher.certificates import Authority
from tools.launcher.cluster import running_cluster
from tools.launcher.ports import free_ports
from tools.launcher.programs import require_program

VERSION = "1.34.3"
INSTALL_DIR = Path(__file__).parents[3] / ".cache" / f"kubernetes-server-{VERSION}"
ISOLATED = "--isolated"
ETCD_FINDING = re.compile(r"\[(?:ERROR|WARNING) ExternalEtcd\w*\].*")


def install_kubeadm():
    if not (INSTALL_DIR / "bin/kubeadm").exists():
        create = [require_program("micromamba"), "create", "--yes", "--quiet", "--prefix", INSTALL_DIR]
        subprocess.run([*create, "--channel", "conda-forge", f"kubernetes-server={VERSION}"], check=True)
    return INSTALL_DIR / "bin/kubeadm"


def preflight(kubeadm, folder, external):
    """Runs the checks, and returns kubeadm's output. Checks unrelated to etcd fail on a host that is not a Kubernetes
    node."""
    common_fields = {"apiVersion": "kubeadm.k8s.io/v1beta4"}
    node = {"name": "localhost", "criSocket": f"unix://{folder}/absent.sock", "imagePullPolicy": "Never"}
    documents = [
        common_fields
        | {
            "kind": "InitConfiguration",
            "localAPIEndpoint": {"advertiseAddress": "192.0.2.1"},  # only validated, and must not be loopback
            "nodeRegistration": node,
        },
        common_fields
        | {"kind": "ClusterConfiguration", "kubernetesVersion": VERSION, "etcd": {"external": external}},
    ]
    config = folder / "kubeadm.yaml"
    config.write_text("\n---\n".join(map(json.dumps, documents)))
    result = subprocess.run(
        [kubeadm, "init", "phase", "preflight", f"--config={config}", "--dry-run", "--v=1"],
        # Without a PATH, kubeadm cannot run systemctl, modprobe or any other tool of the host.
        env={"PATH": str(folder), "HOME": str(folder), "KUBEADM_INIT_DRYRUN_DIR": str(folder)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=180,
    )
    assert "validating the external etcd version" in result.stdout, result.stdout
    return result.stdout


def check(kubeadm, folder):
    authority = Authority(folder)
    server, client = authority.issue("server"), authority.issue("client", cn="kube-apiserver")
    files = {"caFile": str(authority.cert), "certFile": str(client.cert), "keyFile": str(client.key)}
    flags = [*server.flags(), f"--trusted-ca-file={authority.cert}", "--client-cert-auth"]
    with running_cluster(flags=flags, prepare=lambda member: member.add_tls_port()) as cluster:
        output = preflight(
            kubeadm, folder, {"endpoints": [f"https://127.0.0.1:{cluster.members[0].tls_port}"], **files}
        )
    assert not ETCD_FINDING.findall(output), output
    print("kubeadm accepts kvstore as its external etcd", flush=True)
    output = preflight(kubeadm, folder, {"endpoints": [f"https://127.0.0.1:{free_ports(1)[0]}"], **files})
    assert ETCD_FINDING.findall(output), output
    print("kubeadm rejects an endpoint without a member, so the check is in effect")


def main(arguments):
    if arguments[:1] == [ISOLATED]:
        subprocess.run([require_program("ip"), "link", "set", "lo", "up"], check=True)
        with tempfile.TemporaryDirectory(prefix="kv-kubeadm-") as folder:
            check(arguments[1], Path(folder))
        return 0
    kubeadm = os.path.abspath(arguments[0] if arguments else install_kubeadm())
    unshare = [require_program("unshare"), "--net", *(["--map-root-user"] if os.geteuid() else [])]
    return subprocess.run([*unshare, sys.executable, "-m", __spec__.name, ISOLATED, kubeadm]).returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
