"""Tests the Python client in common frameworks: python -m tests.compat.programs.frameworks

It covers Flask behind gunicorn with the application loaded before the fork, FastAPI with its TestClient, and a notebook
kernel. They are installed into .cache/frameworks, together with an editable install of this checkout.
"""

import os
import subprocess
import sys
from pathlib import Path

from kvstore.testing import running_member
from kvstore.testing.member import free_port
from tests.compat.programs import virtual_environment
from tests.support.http import fetch
from tools.launcher.waiting import wait_for

ROOT = Path(__file__).parents[3]
PACKAGES = ("--editable", ROOT, "flask", "gunicorn", "fastapi", "httpx", "nbclient", "ipykernel")

FLASK = """
import os
from flask import Flask
from kvstore.client.sync import Client

app = Flask(__name__)
client = Client(os.environ["STORE"])
client.put("loaded-by", str(os.getpid()))  # starts a connection and a thread before the fork

@app.get("/")
def count():
    with client.lock("hits"):
        number = int(client.value("hits", b"0")) + 1
        client.put("hits", str(number))
    return f"{number} {os.getpid()} {client.value('loaded-by').decode()}"
"""

FASTAPI = """
import os
from contextlib import asynccontextmanager
from fastapi import FastAPI
from fastapi.testclient import TestClient
from kvstore.client import Client
from kvstore.discovery import Instances, announce

client = Client(os.environ["STORE"])

@asynccontextmanager
async def lifespan(app):
    async with announce("api", port=8000, endpoints=os.environ["STORE"]):
        yield

app = FastAPI(lifespan=lifespan)

@app.get("/{key}")
async def read(key: str):
    return {"value": await client.value(key, b"none")}

for _ in range(2):  # each iteration has its own event loop
    with TestClient(app) as web, Instances("api", endpoints=os.environ["STORE"]) as api:
        assert web.get("/missing").json() == {"value": "none"}
        assert [one.address for one in api] == ["127.0.0.1:8000"]
"""

NOTEBOOK = """
import os
import nbformat
from nbclient import NotebookClient

cells = [
    "import os\\nfrom kvstore.client.sync import Client\\n"
    "client = Client(os.environ['STORE'])\\nclient.put('cell', '1')",
    "from kvstore.client import Client as Async\\nasynchronous = Async(os.environ['STORE'])\\n"
    "assert await asynchronous.value('cell') == b'1'",
    "assert client.value('cell') == await asynchronous.value('cell')",
]
book = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(cell) for cell in cells])
NotebookClient(book, kernel_name="python3").execute()
"""


def check_flask(bin_dir, variables, folder):
    (folder / "application.py").write_text(FLASK)
    port = free_port()
    command = [bin_dir / "gunicorn", "--preload", "--workers", "2", "--threads", "4"]
    command += ["--bind", f"127.0.0.1:{port}", "application:app"]
    server = subprocess.Popen(command, cwd=folder, env=variables)
    try:
        responses = [wait_for(lambda: fetch(f"http://127.0.0.1:{port}/")[1]).split() for _ in range(40)]
    finally:
        server.terminate()
        server.wait(20)
    assert [int(response[0]) for response in responses] == list(range(1, 41))
    workers = {response[1] for response in responses}
    assert workers and responses[0][2] not in workers, "the application was not loaded before the fork"


def main():
    bin_dir = virtual_environment(ROOT / ".cache" / "frameworks", PACKAGES)
    with running_member() as member:
        variables = {**os.environ, "STORE": member.endpoint}
        check_flask(bin_dir, variables, member.folder)
        print("Flask, gunicorn --preload, 2 workers of 4 threads: passed")
        for name, program in (
            ("FastAPI, TestClient, two event loops", FASTAPI),
            ("a notebook's kernel", NOTEBOOK),
        ):
            subprocess.run([bin_dir / "python", "-c", program], check=True, env=variables)
            print(f"{name}: passed")
    return 0


if __name__ == "__main__":
    sys.exit(main())
