"""kvctl announce folder --validate: the words of its files are the flags of kvctl announce."""

import pytest

from kvstore.cli.commands.announce.folder import plan_of
from kvstore.cli.main import main
from kvstore.cli.options import Settings
from kvstore.services.readiness.files.service_file import read_services

SERVICE = b"""
service: web
id: one
address: 10.0.0.1:80
weight: 7
tags: [blue, new]
check: /healthz
interval: 2s
take-over: true
show-unready: false
stop-signal: QUIT
command: [server, --port, "80"]
"""


def test_words_of_a_service_file_are_flags():
    (read,) = read_services(SERVICE, is_json=False)
    found = plan_of(read, Settings(), {"interval": 1.0, "timeout": 3.0, "show_unready": True})
    instance = found.instance
    assert (instance.service, instance.id, instance.address) == ("web", "one", "10.0.0.1:80")
    assert (instance.weight, instance.tags) == (7, ("blue", "new"))
    assert (found.check, found.policy.interval_s, found.check_timeout_s) == ("/healthz", 2.0, 3.0)
    assert (found.take_over, found.show_unready) == (True, False)
    assert (found.command, found.stop_signal) == (("server", "--port", "80"), 3)


@pytest.mark.parametrize(
    ("words", "mistake"),
    [
        ("weight: 300", "3: weight: 300 is not in the range 0<=x<=256."),
        ("interval: soon", "3: interval: "),
        ("wieght: 3", "3: wieght: unknown field; did you mean weight?"),
        ("endpoints: h:1", "3: endpoints: unknown field"),
        ("check: nope", "3: check 'nope' is not one of: tcp, "),
        ("check: notify", "3: check 'notify' requires a command, but none is given"),
        ("id: a/b", "3: id: 'a/b' is not a name"),
        ("zone: [a, b]", "3: zone: expected a single value"),
        ("hold: 0s", "flip window and hold must be greater than 0"),
    ],
)
def test_mistakes(words, mistake, tmp_path, capsys):
    (tmp_path / "web.yaml").write_text(f"service: web\naddress: h:80\n{words}\n")
    assert main(["announce", "folder", str(tmp_path), "--validate"]) == 1
    said = capsys.readouterr().err
    assert f"error: {tmp_path}/web.yaml:" in said
    assert mistake in said


def test_a_service_needs_an_address(tmp_path, capsys):
    (tmp_path / "web.yaml").write_text("service: web\n")
    (tmp_path / "api.yaml").write_text("service: api\naddress: h:80\n")
    assert main(["announce", "folder", str(tmp_path), "--validate"]) == 1
    assert "web.yaml:1: missing required field 'address'" in capsys.readouterr().err
    (tmp_path / "web.yaml").unlink()
    assert main(["announce", "folder", str(tmp_path), "--validate"]) == 0
    assert capsys.readouterr().out == "api/h:80\n"
