"""The size of a database's memory map: small enough for 512 GiB of address space, and large enough for the data."""

import os
import subprocess
import sys
from contextlib import closing

import pytest

from kvstore.member.state.machine import StateMachine
from kvstore.member.state.storage.process import open_environment
from tests.unit.state.harness import Replica

GIB = 1 << 30
LIMITED = f'ulimit -v {512 * GIB >> 10} && exec "$@"'
pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces `ulimit -v`")


def new_database(directory, file_bytes=0):
    """Returns the path of a database with one key. A hole at the end of the file extends it to `file_bytes`."""
    replica = Replica(directory)
    replica.put(b"key", b"value")
    replica.machine.flush()
    replica.machine.abandon()
    path = replica.machine.database.path
    os.truncate(path, max(file_bytes, os.path.getsize(path)))
    return path


@pytest.mark.parametrize("file_bytes", [0, 100 * GIB])
@pytest.mark.parametrize(
    ("module", "arguments"),
    [
        ("check_process", [""]),
        ("check_process", ["1"]),
        ("repack_process", ["new"]),
        ("salvage", ["new", ""]),
    ],
)
def test_child_processes_fit_into_512_gib(tmp_path, module, arguments, file_bytes):
    arguments = [tmp_path / each if each == "new" else each for each in arguments]
    program = f"from kvstore.member.state.storage.{module} import main; main()"
    command = [sys.executable, "-c", program, new_database(tmp_path, file_bytes), *arguments]
    result = subprocess.run(
        ["sh", "-c", LIMITED, "sh", *command], capture_output=True, text=True, check=False
    )
    assert (result.returncode, result.stdout, result.stderr) == (0, "", "")


@pytest.mark.parametrize("file_bytes", [0, 100 * GIB])
def test_an_offline_tool_can_extend_a_database_of_any_size(tmp_path, file_bytes):
    new_database(tmp_path, file_bytes)
    machine = StateMachine(str(tmp_path), backend="sync", sync=False)
    machine.abandon()
    assert file_bytes + 64 * GIB <= machine.map_bytes < file_bytes + 65 * GIB


def test_a_reader_follows_a_database_that_grows_a_hundredfold(tmp_path):
    path = new_database(tmp_path)
    value_bytes = 100 * os.path.getsize(path)
    writer = f"""
import lmdb
with lmdb.open({path!r}, subdir=False, sync=False, map_size={GIB}) as env, env.begin(write=True) as txn:
    txn.put(b"large", bytes({value_bytes}))
"""
    with closing(open_environment(path, sync=False, read_only=True)) as env:
        subprocess.run([sys.executable, "-c", writer], check=True)
        with env.begin() as txn:
            assert len(txn.get(b"large")) == value_bytes


def test_the_map_size_that_an_earlier_release_stored_in_the_file_is_ignored(tmp_path):
    """Release 0.7.0 wrote defragmented databases with a map of 1 TiB, which LMDB records in the file."""
    path = new_database(tmp_path)
    with open(path, "r+b") as file:
        for meta_page in range(2):
            file.seek(meta_page * os.sysconf("SC_PAGE_SIZE") + 32)  # mm_mapsize
            assert int.from_bytes(file.read(8), sys.byteorder) == GIB
            file.seek(-8, os.SEEK_CUR)
            file.write((1024 * GIB).to_bytes(8, sys.byteorder))
    with closing(open_environment(path, sync=False)) as env:
        assert env.info()["map_size"] < 65 * GIB
