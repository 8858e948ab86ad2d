"""A queue delivers the values that a consumer of layout 1 has left in the store."""

import json
from pathlib import Path

from kvstore.client.sync import Client
from tools.launcher.cluster import running_cluster


def test_layout_1():
    with running_cluster() as cluster, Client(cluster.endpoints) as client:
        for key, value in json.loads(Path(__file__).with_name("queue-layout-1.json").read_text()).items():
            client.put(key, value)
        queue = client.priority_queue("app/jobs")
        for expected in (b"abandoned", 2), (b"waiting after two failures", 3):
            with queue.claim(0) as job:
                assert (job.value, job.attempt) == expected
        assert queue.failed().get(0) == b"spent"
