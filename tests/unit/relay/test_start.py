"""`kvstore gateway` and `kvstore grpc-proxy` report invalid flags without a traceback."""

import socket

import pytest
from click.testing import CliRunner

from kvstore import log
from kvstore.relay.command import grpc_proxy
from kvstore.relay.gateway import gateway


@pytest.fixture(autouse=True)
def log_of_this_process():
    """Closes the log afterward, because the programs configure this process's log as their own."""
    yield
    log.close()


@pytest.mark.parametrize("command", [gateway, grpc_proxy])
def test_a_port_that_is_taken(command, capfd):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        result = CliRunner().invoke(command, ["start", "--endpoints=127.0.0.1:1", f"--listen-addr={address}"])
    output = result.output + capfd.readouterr().err
    assert (result.exit_code, output.count("\n")) == (1, 1), output
    assert address in output and "ddress already in use" in output


def test_invalid_certificate_files_are_reported(tmp_path, capfd):
    file = tmp_path / "text"
    file.write_text("x")
    flags = ["--listen-addr=127.0.0.1:0", f"--cert-file={file}", f"--key-file={file}"]
    result = CliRunner().invoke(grpc_proxy, ["start", "--endpoints=127.0.0.1:1", *flags])
    output = result.output + capfd.readouterr().err
    assert (result.exit_code, output.count("\n")) == (1, 1), output
    assert f"cannot load certificate {file}" in output


def test_a_gateway_without_endpoints_is_rejected():
    result = CliRunner().invoke(gateway, ["start", "--endpoints="])
    assert result.exit_code == 2
    assert "--endpoints is empty" in result.output
