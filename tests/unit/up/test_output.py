"""The supervisor's log."""

import os
import re

from kvstore.up.output import PENDING_BYTES_MAX, LineReader, Log, without_info


def test_a_log_that_is_not_read_drops_whole_lines_and_reports_their_number():
    reader, writer = os.pipe()
    log, lines, line = Log(writer), LineReader(reader), b"x" * 1000
    for _ in range(3000):
        log.add("proxy", line)
    assert len(log.pending) < PENDING_BYTES_MAX + 2 * len(line)
    received = []
    while text := lines.read():
        received += text.splitlines()
        log.flush()
    dropped = int(re.search(rb"dropped (\d+) lines", received.pop())[1])
    assert received == [b"proxy     | " + line] * (3000 - dropped)
    os.close(reader)
    log.say("the reader has gone")
    assert not log.pending
    os.close(writer)


def test_a_quiet_start_omits_only_info_lines():
    kept = [b"12:00\t%s\ta.py:1\tinfo\t{}\n" % level for level in (b"warn", b"error", b"fatal")]
    kept += [b"Traceback (most recent call last):\n", b"info\n", b'{"level":"info"}\n', b"unterminated"]
    assert without_info(b"12:00\tinfo\ta.py:1\traft: role changed\n".join(kept)) == b"".join(kept)
