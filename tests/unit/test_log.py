"""kvstore/log.py: JSON for programs, short lines for people, and log rotation."""

import gzip
import io
import json
import re
import sys

import pytest

from kvstore import log
from kvstore.shared.log_files import Rotation


class Terminal(io.StringIO):
    def isatty(self):
        return True


MESSAGES = ["published", "a peer left", "setting has no effect here"]


def log_messages(**settings):
    """Logs MESSAGES, and one message that only terminals show."""
    log.configure("info", **settings)
    log.routine("published", member="n1")
    log.for_terminals("kvstore serves\n  here")
    log.info("a peer left", peer="8e9e", urls=["http://a:1", "http://b:1"])
    log.warn("setting has no effect here", setting="--max-wals", reason="the log trims itself")
    log.close()


def test_a_terminal_shows_short_lines_and_no_routine_messages(monkeypatch):
    monkeypatch.setattr(sys, "stderr", stream := Terminal())
    monkeypatch.setenv("NO_COLOR", "1")
    log_messages()
    assert re.sub(r"\d\d:\d\d:\d\d", "12:00:00", stream.getvalue()).splitlines() == [
        "kvstore serves",
        "  here",
        "12:00:00 info  a peer left  peer=8e9e  urls=http://a:1,http://b:1",
        "12:00:00 warn  setting has no effect here  setting=--max-wals: the log trims itself",
    ]


@pytest.mark.parametrize("output", [io.StringIO, Terminal])
def test_json_log_format(monkeypatch, output):
    monkeypatch.setattr(sys, "stderr", stream := output())
    log_messages(log_format="json" if output is Terminal else "")
    lines = [json.loads(line) for line in stream.getvalue().splitlines()]
    assert [line["msg"] for line in lines] == MESSAGES
    assert lines[1]["urls"] == ["http://a:1", "http://b:1"]


@pytest.mark.parametrize("log_format", ["", "json", "console"])
def test_the_password_of_a_url_is_hidden(monkeypatch, log_format):
    monkeypatch.setattr(sys, "stderr", stream := Terminal())
    log.configure("info", log_format)
    log.warn(
        "cannot reach http://app:hunter2@a:1", urls=["http://b:1", "https://:hun@ter2@c:1/x@y"], to="ann@d"
    )
    log.close()
    text = stream.getvalue()
    assert "hun" not in text and "ter2" not in text
    assert all(rest in text for rest in ("http://xxxxx@a:1", "http://b:1", "https://xxxxx@c:1/x@y", "ann@d"))


def test_several_outputs(monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "stdout", stream := io.StringIO())
    log_messages(outputs=["stdout", str(tmp_path / "file")])
    assert stream.getvalue() == (tmp_path / "file").read_text() != ""


def test_output_that_a_full_disk_rejects_goes_to_stderr(monkeypatch):
    monkeypatch.setattr(sys, "stderr", stream := io.StringIO())
    log_messages(outputs=["/dev/full"])
    reason, *lines = stream.getvalue().splitlines()
    assert reason == "cannot write the log to /dev/full: No space left on device"
    assert [json.loads(line)["msg"] for line in lines] == MESSAGES


def test_log_rotation_removes_the_oldest_file(tmp_path):
    path, other = tmp_path / "k.log", tmp_path / "k-other.log"
    other.write_text("somebody else's")
    log.configure("info", "json", [str(path)], Rotation(maxsize=1, maxbackups=2, compress=True))
    for number in range(5):
        log.info("x" * 700_000, number=number)
    log.close()
    rotated = sorted(set(tmp_path.iterdir()) - {path, other})
    assert [json.loads(gzip.decompress(file.read_bytes()))["number"] for file in rotated] == [2, 3]
    assert json.loads(path.read_text())["number"] == 4
    assert other.read_text() == "somebody else's"


def test_rotation_settings_are_parsed_in_etcds_format():
    assert Rotation.parse('{"maxsize": 5, "compress": true}') == Rotation(maxsize=5, compress=True)
    for wrong in ("{}}", "[]", '{"size": 5}', '{"maxsize": "5"}', '{"maxage": -1}', '{"maxage": true}'):
        with pytest.raises(ValueError):
            Rotation.parse(wrong)


def test_a_line_that_cannot_be_written_is_the_only_one_missing(monkeypatch, tmp_path):
    class Unwritable:
        def __str__(self):
            raise ValueError("nobody expects it")

    monkeypatch.setattr(sys, "stderr", io.StringIO())
    log.configure("info", outputs=[str(tmp_path / "file")])
    log.info("one", cause=Unwritable())
    log.info("other")
    log.close()
    assert [json.loads(line)["msg"] for line in (tmp_path / "file").read_text().splitlines()] == ["other"]
