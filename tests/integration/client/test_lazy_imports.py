"""The client, kvctl and the server work when all imports are lazy."""

import subprocess
import sys
from pathlib import Path

import pytest

import kvstore.pb
from tools.launcher.programs import KVCTL, clean_environment

LAZY = {"PYTHON_LAZY_IMPORTS": "all"}
PROGRAM = """
import dataclasses, subprocess, sys
from kvstore.client import Op
from kvstore.client.sync import Client
from kvstore.discovery import Instances, announce
from kvstore.testing import running_member

@dataclasses.dataclass
class Settings:
    size: int = 0

with running_member() as member, Client(member.endpoint, timeout_s=30) as client:
    subprocess.run([*sys.argv[1:], "--endpoints", member.endpoint, "put", "c/size", "3", "--ttl=60"], check=True)
    client.queue("jobs").put("job")
    with client.lock("lock"), client.register("me"), client.queue("jobs").claim() as job:
        print(job.commit([], [Op.put("done")]), client.view("c/").decoded(Settings).get())
    with announce("web", port=9, endpoints=client), Instances("web", endpoints=client):
        print(client.quotas())
"""


def run(*words):
    result = subprocess.run(
        [sys.executable, *words], env=clean_environment() | LAZY, capture_output=True, text=True, timeout=60
    )
    assert (result.returncode, result.stderr) == (0, "")
    return result.stdout


def test_each_generated_module_loads_its_dependencies():
    names = [path.stem for path in Path(kvstore.pb.__file__).parent.glob("*_pb2.py")]
    script = f"""
import importlib, os
for name in {names}:
    if not os.fork():
        print(importlib.import_module("kvstore.pb." + name).DESCRIPTOR.name, flush=True)
        os._exit(0)
    os.wait()
"""
    assert len(run("-c", script).split()) == len(names) > 0


@pytest.mark.slow
def test_an_application_with_its_own_member():
    assert run("-c", PROGRAM, *KVCTL) == "OK\nTrue Settings(size=3)\n[]\n"
