"""Host records 1, a join token and a signed application stay readable.

The files come from a throwaway cluster of tests/integration/hosts/conftest.py, and must never be regenerated.
"""

import json
from pathlib import Path

from kvstore.certs.authority import has_issued, label_of
from kvstore.hosts import pem, vault
from kvstore.hosts.application import verify
from kvstore.hosts.conditions import conditions
from kvstore.hosts.records import Fleet, TokenRecord
from kvstore.hosts.registrar import read_copy
from kvstore.hosts.token import Token
from kvstore.pb.hosts_pb2 import EnrollRequest

STORED = Path(__file__).parent / "host-records-1"
SECRET = "5e" * 32


def test_the_records_keep_every_field_and_can_be_decrypted():
    values = json.loads((STORED / "keys.json").read_text())
    fleet = Fleet.parse((key.encode(), value.encode()) for key, value in values.items())
    groups = {
        "records": fleet.hosts,
        "status": fleet.statuses,
        "tokens": fleet.tokens,
        "issued": fleet.issued,
    }
    records = {f"{kind}/{name}": record for kind, group in groups.items() for name, record in group.items()}
    assert len(records) == 8
    for key, record in {**records, "cluster": fleet.cluster, "removed": fleet.removed}.items():
        assert json.loads(values[f"/kvstore/hosts/{key}"]).items() <= json.loads(record.encode()).items()
    assert [(row.host.name, row.condition) for row in conditions(fleet)] == [
        ("first", "absent"),
        ("web", "ok"),
    ]
    assert (fleet.settings, vault.archive(fleet, SECRET)) == ({"a": "b"}, {"password": "hunter2"})
    assert vault.proxy_secret(fleet, SECRET) == "9a" * 32
    authority = vault.authority(fleet, SECRET)
    assert authority.key.public_key() == authority.certificate.public_key()


def test_the_token_and_the_application_match_the_records():
    fleet, token = read_copy(STORED / "keys.json"), Token.parse((STORED / "token").read_text())
    assert fleet.tokens[token.id] == TokenRecord(token.id, "plain", token.expires_s, fleet.cluster.signer)
    assert (token.cluster_uid, token.trusted) == (fleet.cluster.uid, fleet.cluster.bundle)
    (certificate,) = pem.certificates(token.certificate)
    assert label_of(certificate) == f"clients/join-{token.id}"
    assert has_issued(vault.authority(fleet, SECRET).certificate, certificate)
    host_id, application = verify(
        EnrollRequest.FromString(bytes.fromhex((STORED / "request.hex").read_text()))
    )
    assert fleet.hosts[host_id].name == application.name == "web"
