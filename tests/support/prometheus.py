"""A Prometheus server that discovers its targets from a member."""

import contextlib
import json
import subprocess

import yaml

from tests.support.http import fetch
from tools.launcher.ports import free_ports
from tools.launcher.programs import require_program


@contextlib.contextmanager
def running_prometheus(folder, endpoint, **options):
    """Yields a function that returns the labels of the active targets, or None while Prometheus is starting. `options`
    are further fields of the http_sd_configs entry."""
    (port,) = free_ports(1)
    source = {"url": f"http://{endpoint}/prometheus/targets", "refresh_interval": "1s", **options}
    config = {"scrape_configs": [{"job_name": "services", "http_sd_configs": [source]}]}
    (folder / "prometheus.yml").write_text(yaml.safe_dump(config))
    command = [require_program("prometheus"), f"--config.file={folder}/prometheus.yml", "--log.level=warn"]
    command += [f"--storage.tsdb.path={folder}/data", f"--web.listen-address=127.0.0.1:{port}"]

    def targets():
        status, text = fetch(f"http://127.0.0.1:{port}/api/v1/targets")
        return (
            [target["labels"] for target in json.loads(text)["data"]["activeTargets"]]
            if status == 200
            else None
        )

    with subprocess.Popen(command) as process:
        try:
            yield targets
        finally:
            process.terminate()
