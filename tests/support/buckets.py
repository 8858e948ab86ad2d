"""A server with S3's API on loopback, SeaweedFS."""

import contextlib
import json
import os
import sys
from pathlib import Path
from unittest import mock

import pytest

from tests.support.programs import Process, free_ports, need
from tests.support.waiting import wait_for

KEY, SECRET = "archive-test", "not-a-secret"
PARTS = ("s3", "master", "volume", "filer")


def fake_credentials():
    """Returns a context manager that replaces the developer's AWS and proxy settings with the test credentials."""
    kept = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("AWS_") and not name.lower().endswith("_proxy")
    }
    return mock.patch.dict(os.environ, kept, clear=True, AWS_ACCESS_KEY_ID=KEY, AWS_SECRET_ACCESS_KEY=SECRET)


@contextlib.contextmanager
def running_bucket_server(folder):
    """Yields a function that returns the URL of a path in a bucket. The credentials are in the environment meanwhile.
    Skips the test if the program or the client's library is not installed."""
    program = need(str(Path(sys.executable).with_name("weed")))
    pytest.importorskip("obstore")
    from kvstore.member.archive.stores import StoreFailed, open_store

    folder.mkdir()
    credentials = [{"accessKey": KEY, "secretKey": SECRET}]
    identity = {"name": "test", "credentials": credentials, "actions": ["Admin"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
    ports = dict(zip((f"{part}.port{kind}" for part in PARTS for kind in ("", ".grpc")), free_ports(8)))
    command = [
        *(program, "server", "-s3", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", f"-dir={folder}"),
        *(f"-{name}={port}" for name, port in ports.items()),
        *(f"-s3.config={folder}/s3.json", "-s3.port.iceberg=0", "-s3.port.lance=0"),
        *("-master.volumeSizeLimitMB=64", "-volume.max=10", f"-filer.localSocket={folder}/filer"),
    ]
    server = Process("buckets", f"127.0.0.1:{ports['s3.port']}", command, folder / "log")

    def url(path):
        return f"s3://{path}?endpoint=http://{server.endpoint}&region=us-east-1"

    def answers():
        with contextlib.suppress(StoreFailed):
            open_store(url("backup"), retry_s=0).write("x", [b""])
            return True

    with fake_credentials():
        server.start()
        try:
            wait_for(answers, lambda: f"the bucket server serves:\n{server.log_tail()}")
            yield url
        finally:
            server.end()
