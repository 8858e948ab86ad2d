"""Commands reject oversized input with one line, before they connect."""

import pytest

from kvstore.cli import inputs, key_files
from tests.support.programs import run_kvctl


def kvctl(tmp_path, line, stdin=b""):
    return run_kvctl([f"--endpoints=unix://{tmp_path}/none", *line.split()], stdin)


@pytest.mark.parametrize("line", ["import -", "put key", "txn", "user add alice --interactive=false"])
def test_oversized_standard_input_is_rejected(tmp_path, monkeypatch, line):
    monkeypatch.setattr(inputs, "DATA_BYTES_MAX", 1 << 20)
    status, _, errors = kvctl(tmp_path, line, b"x" * ((1 << 20) + 1))
    assert (status, errors) == (
        1,
        b"Error: cannot read standard input: it is larger than the limit of 1 MiB\n",
    )


def test_an_oversized_file_is_rejected(tmp_path):
    path = tmp_path / "huge.json"
    with path.open("wb") as file:
        file.truncate(inputs.DATA_BYTES_MAX + 1)
    status, _, errors = kvctl(tmp_path, f"import {path}")
    assert (status, errors.decode()) == (
        1,
        f"Error: cannot read {path}: it is larger than the limit of 256 MiB\n",
    )


def test_running_out_of_memory_is_reported_in_one_line(tmp_path, monkeypatch):
    def exhaust(*arguments):
        raise MemoryError

    monkeypatch.setattr(key_files, "parse", exhaust)
    status, _, errors = kvctl(tmp_path, "import -", b"a: 1")
    assert status == 1 and errors.startswith(b"Error: out of memory") and errors.count(b"\n") == 1
