"""The conditions of hosts, and the parsing of untrusted statuses, tokens and applications."""

import subprocess
import sys
from dataclasses import replace

import pytest

from kvstore.hosts.application import Applicant, verify
from kvstore.hosts.conditions import conditions
from kvstore.hosts.joining import new_key
from kvstore.hosts.records import (
    CLUSTER_KEY,
    MEMBER,
    RECORDS,
    STATUSES,
    Cluster,
    Fleet,
    Host,
    HostsError,
    HostStatus,
    Refused,
    fingerprint,
)
from kvstore.hosts.token import Token
from kvstore.shared.certs_layout import is_join_name

CA = fingerprint("AAAA")
GOOD = HostStatus("0.10.0", (CA,), CA)


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        (replace(GOOD, version="99.0", problem="\x1b[2J\n\ud800").encode(), "failing"),
        (replace(GOOD, version="99.0").encode(), "ok"),
        (GOOD.encode().replace(b"{", b'{"later":1,'), "ok"),
        (replace(GOOD, version="0.9.0").encode(), "outdated"),
        (replace(GOOD, issuer="old").encode(), "outdated"),
        (replace(GOOD, trusted=(CA, "old")).encode(), "outdated"),
        (replace(GOOD, is_rejected=True).encode(), "rejected"),
        *((replace(GOOD, trusted=value).encode(), "absent") for value in (None, 1, "a", [[]], {})),
        *((value, "absent") for value in (b"", b"\xff", b"[]", b"[" * 9999)),
    ],
    ids=lambda value: str(value)[:12],
)
def test_a_status_affects_only_its_own_host(status, expected):
    values = {
        CLUSTER_KEY: Cluster(trusted=("AAAA",), signer=CA).encode(),
        RECORDS + "a": Host("a", "a", role=MEMBER).encode(),
        RECORDS + "b": Host("b", "b").encode(),
        STATUSES + "a": GOOD.encode(),
        STATUSES + "b": status,
    }
    fleet = Fleet.parse((key.encode(), value) for key, value in values.items())
    member, plain = conditions(fleet)
    assert (member.condition, plain.condition) == ("ok", expected)
    assert plain.detail.isprintable()
    assert conditions(fleet, {"clients/host-b"})[1].condition == "rejected"


def test_a_wrapped_token_is_read_and_a_truncated_one_is_refused():
    token = Token("1", "2", MEMBER, 3, ("https://127.0.0.1:1",), "ca", "certificate", "key")
    text = token.text()
    assert Token.parse(f" {text[:40]}\r\n  {text[40:]}\n") == token
    for length in range(len(text)):
        with pytest.raises(HostsError, match="invalid join token"):
            Token.parse(text[:length])


def test_an_application_cannot_put_separators_into_settings():
    applicant = Applicant(new_key(), {}, "-a,b=c\n", "127.0.0.1")
    assert verify(applicant.request())[1].name == "a-b-c-"
    for fields in ({"address": "a,b"}, {"address": "0.0.0.0"}, {"address": ""}, {"peer_port": 65536}):
        with pytest.raises(Refused, match="invalid"):
            verify(replace(applicant, **fields).request())


def test_an_ordinary_user_is_not_taken_for_a_token():
    assert not any(map(is_join_name, ("join-service", "join-1", "join-" + "0z0" * 8)))


def test_an_idle_agent_does_not_need_cryptography():
    code = "import sys; from kvstore.hosts import registrar, token; sys.exit('cryptography' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)
