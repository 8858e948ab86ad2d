"""The demo explains its failures. `make demo` is the test of its success."""

import os
import subprocess
import sys

import pytest

from tests.support.pages import ROOT

REJECTING_HAPROXY = "#!/bin/sh\necho '[ALERT] parsing [/etc/haproxy.cfg:8]: unknown keyword' >&2; exit 1\n"


@pytest.mark.deep
def test_a_proxy_that_has_exited_is_reported_with_its_message(tmp_path):
    (tmp_path / "haproxy").write_text(REJECTING_HAPROXY)
    (tmp_path / "haproxy").chmod(0o755)
    environment = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    command = [sys.executable, "-m", "tools.demo"]
    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=100)
    assert (result.returncode, result.stderr) == (1, "")
    assert "the demo failed: haproxy exited with status 1:" in result.stdout
    assert "[ALERT] parsing [/etc/haproxy.cfg:8]: unknown keyword" in result.stdout
