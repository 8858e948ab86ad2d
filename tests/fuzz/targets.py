"""The parsers that are fuzzed, with valid samples."""

import struct
import time
from random import Random

import dns.message
import yaml
from hpack import Encoder

from kvstore.catalog import instance
from kvstore.cli.commands import txn_parser
from kvstore.cli.failures import CommandFailed
from kvstore.etcd_db import wal as etcd_wal
from kvstore.etcd_db.pages import BadDatabase
from kvstore.etcd_db.schema import encode_revision
from kvstore.etcd_db.status import status
from kvstore.etcd_db.writer import write_database
from kvstore.member import commands
from kvstore.member.http import json_mapping
from kvstore.member.http.json_stream import JsonObjects, TooLarge
from kvstore.member.peers import protocol
from kvstore.member.settings import config
from kvstore.member.settings.values import ConfigError, FlagError
from kvstore.member.wal import format as wal
from kvstore.member.wal import raft_codec, reading
from kvstore.pb import etcdserverpb_pb2 as pb
from kvstore.pb.etcdlog_pb2 import Entry as EtcdEntry
from kvstore.services.readiness.files.service_file import InvalidServiceFile, read_services
from kvstore.services.routing.dns_zone import Zone
from kvstore.transport.wire.frames import ConnectionFault
from kvstore.transport.wire.headers import HeadReader
from raft import messages as m
from raft.log import Entry, EntryKind, HardState
from raft.types import ConfState, SnapshotMeta
from tests.fuzz.parsers import Parser
from tests.support.fixtures.wire_conversations import SMALL, close_connection, conversation, feed_in_pieces
from tests.unit.etcd_db.etcd_log import Writer


def parsers(folder):
    """Returns all fuzz targets. The parsers that read files keep them in `folder`."""
    return [
        _http2(),
        _hpack_headers(),
        _log_records(),
        _log_segment(),
        _raft_messages(),
        _peer_frames(),
        _commands(),
        _etcd_database(folder),
        _etcd_log(folder),
        _json(),
        _dns(),
        _config_file(folder),
        _service_files(),
        _instances(),
        _txn(),
    ]


def _http2():
    def parse(data):
        close_connection(feed_in_pieces(data, Random(len(data))))

    return Parser("http2", parse, (), [conversation(Random(seed)) for seed in range(10)], inputs=2_000)


def _hpack_headers():
    fields = [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", "/etcdserverpb.KV/Put"),
        (":authority", "localhost"),
        ("content-type", "application/grpc"),
        ("grpc-timeout", "3S"),
        ("grpc-encoding", "gzip"),
        ("client-api-version", "3.5.1"),
    ]
    encoder = Encoder()
    samples = [encoder.encode(fields, huffman=huffman) for huffman in (True, False, True)]

    def parse(data):
        reader = HeadReader({}, SMALL)
        for part in (samples[0], data, data):
            _ = reader.read(part).metadata

    return Parser("hpack", parse, (ConnectionFault,), samples)


SEGMENT_BYTES = 32 << 10
CONF = ConfState((1, 2, 3), (1, 2), (4,))
ENTRIES = [Entry(7, 3, b"data", EntryKind.NORMAL), Entry(8, 3, b"", EntryKind.NORMAL)]


def _log_records():
    records = [
        wal.SegmentHeader(1, 4096, 6, 2, 99),
        wal.WalMetadata(1, 2, 3, 4),
        wal.Boot(5),
        HardState(3, 1, 7),
        CONF,
        SnapshotMeta(6, 2, CONF),
        *ENTRIES,
    ]
    samples = [b"".join(map(wal.encode_record, records)), *map(wal.encode_record, records)]
    return Parser("log records", wal.decode_records, (wal.DecodeError,), samples)


def _log_segment():
    """Wraps each input in frames with valid checksums, so that the mutations reach the record parser."""
    metadata = wal.WalMetadata(1, 2, 3, 4)
    salt = wal.salt_of(metadata)
    state = reading.Recovered(metadata, 1, HardState(3, 1, 6), CONF, None, 6, 2, [])
    head = b"".join(
        map(wal.encode_record, reading.header_records(state, wal.SegmentHeader(1, SEGMENT_BYTES, 6, 2, 0)))
    )
    samples = [head + b"".join(wal.encode_entries(ENTRIES)), head]

    def parse(payload):
        data, chain = wal.encode_preamble(1, salt), 0
        for number, part in enumerate((payload[: len(head)], payload[len(head) :]), 1):
            buffers, _, chain = wal.encode_frame(part, number=number, chain=chain, salt=salt)
            data += b"".join(buffers)
        replay = reading.Replay()
        replay.read_segment("1.wal", 1, data.ljust(SEGMENT_BYTES, b"\x00"), last=True)
        replay.finish("1.wal")

    return Parser("log segment", parse, (wal.WalCorrupt,), samples)


def _raft_messages():
    messages = [
        m.AppendEntries(1, 2, 3, 6, 2, ENTRIES, 6),
        m.InstallSnapshot(1, 2, 3, SnapshotMeta(6, 2, CONF)),
        m.Heartbeat(1, 2, 3, 6, 1),
        m.VoteRequest(1, 2, 3, 6, 2),
    ]
    samples = []
    for message in messages:
        parts = []
        raft_codec.encode_message(message, parts)
        samples.append(b"".join(parts))

    def parse(data):
        raft_codec.decode_message(data, 0, len(data), sender=1, to=2)

    return Parser("raft messages", parse, (protocol.PeerProtocolError,), samples)


def _peer_frames():
    bodies = [(protocol.RAFT, b"\x01" * 30), (protocol.NOTIFY, b"\x00\x11abc"), (protocol.REQUEST, bytes(12))]
    sample = b"".join(struct.pack(">IB", len(body) + 1, kind) + body for kind, body in bodies)

    def parse(data):
        parser = protocol.FrameParser()
        for at in range(0, len(data), 7):
            for frame in parser.feed(data[at : at + 7]):
                _ = frame.body

    return Parser("peer frames", parse, (protocol.PeerProtocolError,), [sample, sample * 3])


def _commands():
    put = pb.PutRequest(key=b"k", value=b"v").SerializeToString()
    batch = commands.encode_batch([(commands.Kind.PUT, put)] * 3, origin=1, incarnation=1, sequence=1)

    def parse(data):
        commands.decode_header(data)
        commands.decode_commands(data)

    return Parser("commands", parse, (commands.MalformedBatch, commands.FromNewerMember), [batch])


def _etcd_database(folder):
    """Mutates only the pages after the two meta pages, because those two have a checksum."""
    path = folder / "etcd.db"
    keys = [(encode_revision(number, 0), b"value" * (number % 9)) for number in range(150)]
    with path.open("wb") as file:
        write_database(file, [(b"key", keys), (b"lease", []), (b"meta", [(b"term", bytes(8))])])
    database = path.read_bytes()
    meta, sample = database[:8192], database[8192:]

    def parse(data):
        path.write_bytes(meta + data.ljust(len(sample), b"\x00")[: len(sample)])
        status(str(path))

    return Parser("etcd database", parse, (BadDatabase,), [sample])


def _etcd_log(folder):
    directory = folder / "etcd-wal"
    directory.mkdir()
    entries = [EtcdEntry(term=1, index=index, data=b"data" * index) for index in range(1, 9)]
    path = Writer(directory).file(0, entries)
    sample = path.read_bytes().rstrip(b"\x00") + bytes(64)

    def parse(data):
        path.write_bytes(data)
        etcd_wal.read(str(directory), 0)

    return Parser("etcd log", parse, (etcd_wal.BadLog,), [sample])


def _json():
    request_types = (pb.PutRequest, pb.TxnRequest, pb.WatchRequest, pb.LeaseGrantRequest)
    samples = [
        b'{"key": "Zm9v", "value": "YmFy", "lease": "7", "prev_kv": true}',
        b'{"compare": [{"result": "EQUAL", "target": "VERSION", "key": "Zm9v", "version": 1}],'
        b' "success": [{"requestPut": {"key": "Zm9v", "value": ""}}], "failure": []}',
        b'{"create_request": {"key": "Zg==", "start_revision": 1e3, "filters": ["NOPUT", 1]}}',
        b'{"ID": -1, "TTL": "9223372036854775807"}\n{"a": "\\u00e9\\"}"}',
    ]

    def parse(data):
        stream = JsonObjects(10_000)
        for at in range(0, len(data), 50):
            for text in stream.feed(data[at : at + 50]):
                value = json_mapping.parse(text)
                for kind in request_types:
                    try:
                        encoded = json_mapping.to_message(value, kind).SerializeToString()
                        list(json_mapping.reply_json(kind, [encoded]))
                    except json_mapping.BadRequest:
                        continue
        stream.end()

    words = (
        *rb'{ } null NaN true -0 1e999 "\ud800"'.split(),
        *(b"[" * 600, b'{"a":' * 300, b"1" * 5000),
    )
    return Parser("json", parse, (json_mapping.BadRequest, TooLarge), samples, words)


def _dns():
    zone = Zone("kv.test", ["web", "api"], ttl_s=1, random=Random(1), clock=time.monotonic)
    instances = [
        instance.Instance("web", "10.0.0.1:80", "10.0.0.1:80"),
        instance.Instance("web", "b", "[fd00::1]:81"),
    ]
    for records in zone.services.values():
        records.update(instances)
    names = ("web.kv.test", "_web._tcp.kv.test", "kv.test", "10-0-0-1.web.kv.test", "ns.kv.test", "no.test")
    samples = [
        dns.message.make_query(name, kind, use_edns=edns, payload=payload).to_wire()
        for name in names
        for kind, edns, payload in (("A", None, 0), ("SRV", 0, 600), ("ANY", 0, 4096), ("SOA", 1, 512))
    ]

    def parse(data):
        for is_tcp in (False, True):
            answer = zone.answer(data, "127.0.0.1", is_tcp=is_tcp)
            assert answer is None or answer[:2] == data[:2]

    return Parser("dns", parse, (), samples)


# YAML tokens. The commas in the first string separate them.
YAML_WORDS = (
    *b"&a ,*a,!!int ,!!timestamp ,!!binary ,!!set ,!!float ,!!python/none ,<<: ,? ,- ,: ,  ,{,null,',0x,~".split(
        b","
    ),
    *(b"\n", b"---\n", b"|\n", b"[" * 400),
)


def _config_file(folder):
    path = folder / "config.yaml"
    settings = {
        "name": "n1",
        "data-dir": "/tmp/x",
        "listen-client-urls": "http://127.0.0.1:2379",
        "heartbeat-interval": 100,
        "quota-backend-bytes": 1 << 30,
        "auto-compaction-retention": "1h",
        "client-transport-security": {"cert-file": "a", "key-file": "b"},
        "log-outputs": ["stderr"],
    }
    samples = [
        yaml.safe_dump(settings).encode(),
        b"name: n1\nlog-outputs: [stderr, stdout]\n",
        b'{"name": "n1"}',
    ]

    def parse(data):
        path.write_bytes(data)
        config.load(["--config-file", str(path)], {})

    return Parser("config file", parse, (ConfigError, FlagError), samples, YAML_WORDS)


def _service_files():
    samples = [
        b"service: web\naddress: 10.0.0.1:80\nhttp: /healthz\ntags: [a, b]\nweight: 3\n",
        b"services:\n- service: web\n  port: 80\n  command: [python, -m, http.server]\n- service: api\n  port: 81\n",
        b'{"service": {"name": "web", "port": 80, "checks": [{"http": "http://127.0.0.1/x", "interval": "10s"}]}}',
    ]

    def parse(data):
        read_services(data, is_json=data.startswith(b"{"))

    return Parser("service files", parse, (InvalidServiceFile,), samples, YAML_WORDS)


def _instances():
    valid = instance.Instance("web", "10.0.0.1:80", "10.0.0.1:80")
    key, value = valid.key, instance.encode(valid)

    def parse(data):
        instance.decode(key, data)

    return Parser(
        "instances", parse, (instance.InvalidInstance,), [value], (b"null", b"1e999", b"[" * 2000, b"-1")
    )


def _txn():
    samples = [
        b'version("greeting") = "0"\nvalue("a") > "b"\n\n'
        b'put greeting hello --lease=7\ndel x --prefix\n\nget "a b" --limit 3\n\n',
        b'lease("\\x00\\n") != "ff"\nmod(`k`) < "3"\n\n\n\n',
    ]

    def parse(data):
        text = data.decode("utf-8", "surrogateescape")
        txn_parser.read_txn(iter(text.splitlines(keepends=True)))

    flags = b"--from-key --help --lease=zz -- --limit=1e9 --limit=99999999999999999999 --rev".split()
    words = (*(flag + b" " for flag in flags), b"\n\n", b'"\\777"')
    return Parser("txn", parse, (CommandFailed,), samples, words)
