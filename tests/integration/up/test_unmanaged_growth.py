"""An unmanaged cluster grows with the commands of docs/reference/superseded.md."""

import re
import subprocess

import pytest

from tests.support.pages import ROOT, path_of


@pytest.mark.deep
def test_a_host_joins_with_the_files_that_host_add_names(hosts):
    first, second = hosts[1:3]  # The first host must move away from 127.0.0.1.
    move, add = re.findall(r"`kvctl (host [\w ]+) \w*ADDRESS`", (ROOT / path_of("superseded")).read_text())
    certs = f"--dir={first.directory}/certs"

    first.process = first.up()
    first.ready().run(*move.split(), first.address, certs)
    first.process.stop()
    first.process = first.up()
    instructions = first.ready().run(*add.split(), second.address, certs)

    files = re.search(r"rsync -aR (.*) root@", instructions)[1].split()
    second.directory.mkdir()
    subprocess.run(["cp", "-a", "--parents", *files, second.directory], cwd=first.directory, check=True)
    second.process = second.up()
    second.ready().wait(lambda: len(first.voters()) == 2)
