"""Sets up a cluster with TLS, authentication and an archive, using the programs of a given source tree.

A history is the part of an archive that one cluster has written.
"""

import json
import subprocess
from dataclasses import dataclass
from pathlib import Path

from kvstore.client.sync import Client
from tools.launcher.cluster import READY_MESSAGE, READY_TIMEOUT_S, new_member
from tools.launcher.programs import KVCTL, clean_environment
from tools.launcher.waiting import wait_for

ROOT = Path(__file__).parents[3]
ROLES = {"app": "app/", "web": "/kvstore/"}
"""The users other than root, and the prefix that each may read and write."""


def export(commit, tree):
    """Writes the packages of a commit into the new directory `tree`, and returns that directory."""
    tree.mkdir()
    tarball = subprocess.check_output(["git", "archive", commit, "kvstore", "raft"], cwd=ROOT)
    subprocess.run(["tar", "-x"], cwd=tree, input=tarball, check=True)
    return tree


@dataclass
class Installation:
    """The programs of the source tree `tree`, which run in `directory`. That directory holds certs/ and archive/."""

    tree: Path
    directory: Path

    def options(self, **variables):
        """Returns the arguments for subprocess.Popen that make `python -m` run this tree."""
        return {
            "cwd": self.directory,
            "env": clean_environment() | {"PYTHONPATH": str(self.tree)} | variables,
        }

    def kvctl(self, *words):
        """Runs kvctl, asserts that it succeeded, and returns its stdout."""
        process = subprocess.run([*KVCTL, *words], capture_output=True, text=True, **self.options())
        assert process.returncode == 0, f"{words} exited with {process.returncode}: {process.stderr}"
        return process.stdout

    def client(self, endpoints, user="root"):
        return Client([f"https://{endpoint}" for endpoint in endpoints], certs_dir=self.certs_of(user))

    def certs_of(self, user):
        return str(self.directory / "certs/clients" / user)

    def login(self, endpoints, user="root"):
        """Returns the flags that connect kvctl as a user."""
        return f"--endpoints={','.join(endpoints)}", f"--certs-dir={self.certs_of(user)}"

    def enable_authentication(self, endpoints, *certificate_flags):
        """Creates root and the users in ROLES, as the tutorial on secure clusters does."""
        commands = ["user add root --no-password", "auth enable"]
        for user, prefix in ROLES.items():
            self.kvctl("certs", "create-client", user, *certificate_flags)
            commands += [
                f"user add {user} --no-password",
                f"role add {user}",
                f"role grant-permission {user} readwrite {prefix} --prefix",
                f"user grant-role {user} {user}",
            ]
        for command in commands:
            self.kvctl(*self.login(endpoints), *command.split())

    def archived(self):
        """Returns the rows of `kvctl archive list`. There are none until the first base snapshot is uploaded."""
        if not any(self.directory.glob("archive/*/*.base")):
            return []
        return json.loads(self.kvctl("archive", "list", f"file://{self.directory}/archive", "-w", "json"))

    def wait_archived(self, revision):
        """Waits until the archive reaches a revision, and returns the ID of its only history."""

        def rows_if_complete():
            rows = self.archived()
            return rows if any((row["lastRevision"] or 0) >= revision for row in rows) else None

        [history] = {
            row["history"] for row in wait_for(rows_if_complete, f"revision {revision} in the archive")
        }
        return history

    def single_member(self, data_dir, *flags):
        """Returns a member with the certificate of n1 on free ports, which has not been started."""
        flags = ("--certs-dir=certs/members/n1", *flags)
        member = new_member("n1", self.directory, flags, scheme="https", client_scheme="https")
        member.set_flag("data-dir", data_dir)
        member.options = self.options()
        return member

    def restored(self, history):
        """Restores the newest state of a history, and returns the contents() that a member serves from it."""
        member = self.single_member("restored")
        names = ("name", "data-dir", "initial-cluster", "initial-advertise-peer-urls")
        flags = [f"--{name}={member.flag(name)}" for name in names]
        source = (f"--archive=file://{self.directory}/archive", f"--history={history}")
        self.kvctl("snapshot", "restore", *source, *flags, "--bump-revision=0")
        try:
            member.start()
            wait_ready(member)
            return self.contents(member)
        finally:
            member.close()

    def contents(self, member):
        """Returns the revision and all keys that a member serves, in a form that JSON preserves."""
        with self.client([member.endpoint]) as client:
            result = client.get("", prefix=True)
        keys = {
            kv.key.decode(): [kv.value.decode(), kv.create_revision, kv.mod_revision, kv.version, kv.lease]
            for kv in result.kvs
        }
        return {"revision": result.header.revision, "keys": keys}


def wait_ready(member):
    """Waits for the log message, because Member.wait_ready() cannot use TLS."""
    member.wait_output(READY_MESSAGE, READY_TIMEOUT_S)
