"""Runs SeaweedFS as an S3 server on loopback."""

import contextlib
import json
import os
from unittest import mock

from tools.launcher.ports import free_ports
from tools.launcher.process import Process
from tools.launcher.programs import require_module, require_program
from tools.launcher.waiting import wait_for

KEY, SECRET = "archive-test", "not-a-secret"
COMPONENTS = ("s3", "master", "volume", "filer")


def fake_credentials():
    """Returns a context manager that replaces the developer's AWS and proxy settings with the test credentials."""
    variables = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("AWS_") and not name.lower().endswith("_proxy")
    }
    return mock.patch.dict(
        os.environ, variables, clear=True, AWS_ACCESS_KEY_ID=KEY, AWS_SECRET_ACCESS_KEY=SECRET
    )


@contextlib.contextmanager
def running_bucket_server(folder):
    """Starts SeaweedFS, and yields a function that returns the URL of a path in a bucket. Inside the block, the
    environment has the test credentials. Raises MissingRequirement if SeaweedFS or obstore is not installed."""
    program = require_program("weed")
    require_module("obstore")
    from kvstore.member.archive.stores import StoreFailed, open_store

    folder.mkdir()
    credentials = [{"accessKey": KEY, "secretKey": SECRET}]
    identity = {"name": "test", "credentials": credentials, "actions": ["Admin"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
    ports = dict(
        zip((f"{component}.port{kind}" for component in COMPONENTS for kind in ("", ".grpc")), free_ports(8))
    )
    command = [
        *(program, "server", "-s3", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", f"-dir={folder}"),
        *(f"-{name}={port}" for name, port in ports.items()),
        *(f"-s3.config={folder}/s3.json", "-s3.port.iceberg=0"),
        *("-master.volumeSizeLimitMB=64", "-volume.max=10", f"-filer.localSocket={folder}/filer"),
        "-master.peers=none",  # otherwise the server waits for an election
    ]
    server = Process("buckets", f"127.0.0.1:{ports['s3.port']}", command, folder / "log")

    def url(path):
        return f"s3://{path}?endpoint=http://{server.endpoint}&region=us-east-1"

    def accepts_writes():
        with contextlib.suppress(StoreFailed):
            open_store(url("backup"), retry_s=0).write("x", [b""])
            return True

    with fake_credentials():
        server.start()
        try:
            wait_for(accepts_writes, lambda: f"the S3 server to be ready:\n{server.log_tail()}")
            yield url
        finally:
            server.close()
