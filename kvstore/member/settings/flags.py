"""Every flag: what it means, or why it has no effect. Names, forms and defaults are etcd's, of 3.4 to 3.7.

How their texts come in, from the command line, the environment or a file, is sources.py's; what they say together
is config.py's.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from kvstore.member.settings.values import (
    archive_url,
    at_least,
    client_url,
    feature_gates,
    in_units,
    integer,
    log_format,
    log_level,
    names,
    one_of,
    origins,
    parse_url,
    switch,
    urls_of,
    years,
)
from kvstore.shared.durations import parse_duration


@dataclass(frozen=True)
class Flag:
    default: str
    parse: Callable[[str], Any]
    help: str
    default_means: str = ""  # where the text of the default does not say it


@dataclass(frozen=True)
class EtcdFlag:
    """A flag of etcd, or of an earlier release, that is rejected or has no effect."""

    reason: str  # and what to use instead
    accepted_values: tuple[str, ...] = ()  # that ask for what kvstore does anyway
    is_switch: bool = False


_urls, _client_urls, _count = urls_of(parse_url), urls_of(client_url), at_least(0)

PROGRESS_FLAG = "watch-progress-notify-interval"
SECTIONS: dict[str, dict[str, Flag]] = {
    "Member": {
        "name": Flag("default", str, "name of this member, as --initial-cluster has it"),
        "data-dir": Flag("", str, "directory of its data", "NAME.etcd"),
        "wal-dir": Flag("", str, "directory of its write-ahead log, on a disk of its own", "in --data-dir"),
        "config-file": Flag(
            "", str, "read all settings from this file, in etcd's YAML; flags and variables are ignored"
        ),
        "listen-client-urls": Flag(
            "http://localhost:2379",
            _client_urls,
            "serve clients at these URLs; unix:///PATH is a socket file",
        ),
        "listen-client-http-urls": Flag(
            "", _client_urls, "serve HTTP and JSON here, and gRPC alone at --listen-client-urls"
        ),
        "listen-peer-urls": Flag("http://localhost:2380", _urls, "serve the other members at these URLs"),
        "socket-reuse-port": Flag("false", switch, "let another process listen on the same ports"),
        "heartbeat-interval": Flag(
            "100", in_units("ms", at_least(1)), "milliseconds between the leader's heartbeats"
        ),
        "election-timeout": Flag(
            "1000", in_units("ms", at_least(1)), "milliseconds without a heartbeat before an election"
        ),
        "snapshot-count": Flag(
            "2000", _count, "commands applied between two trims of the write-ahead log; 0: the default"
        ),
        "snapshot-send-bytes-per-s": Flag(
            "134217728", _count, "bytes a second at which a snapshot is sent to another member; 0: no limit"
        ),
        "quota-backend-bytes": Flag(
            "0", integer, "database size at which writes are refused; 0: 2 GiB, -1: no limit"
        ),
        "auto-disarm": Flag("true", switch, "turn off the alarm NOSPACE when there is space again"),
        "max-request-bytes": Flag("1572864", at_least(1, "no write would be taken"), "largest request"),
        "max-txn-ops": Flag("128", _count, "most operations in one transaction"),
        "max-concurrent-streams": Flag(
            "10000", _count, "most calls at a time on one connection; 0: no limit"
        ),
        PROGRESS_FLAG: Flag(
            "10m", parse_duration, "how often an idle watch that asks for progress is sent the revision"
        ),
        "grpc-keepalive-min-time": Flag(
            "5s", parse_duration, "disconnect clients that ping more often than this while idle; 0: never"
        ),
        "grpc-keepalive-interval": Flag(
            "2h", parse_duration, "ping a client after this much silence; 0: never"
        ),
        "grpc-keepalive-timeout": Flag(
            "20s",
            parse_duration,
            "disconnect a client that does not answer a ping within this time; 0: never",
        ),
        "enable-grpc-gateway": Flag("true", switch, "serve the API as JSON below /v3/"),
        "console": Flag("true", switch, "serve the web console at /console"),
    },
    "Change log": {
        "change-log-retention": Flag(
            "30d", parse_duration, "how long the change log keeps entries; the same on all members"
        ),
        "change-log-size": Flag(
            "268435456", _count, "bytes that this may take, beside the quota; 0: it is not kept"
        ),
        "change-log-exclude": Flag(
            "", names, "prefixes of keys of which it is not kept, separated by commas", "none"
        ),
    },
    "Archive": {
        "archive-url": Flag(
            "",
            archive_url,
            "back up every change continuously to file:///FOLDER or s3://BUCKET/PREFIX",
        ),
        "archive-retention": Flag("30d", parse_duration, "how far back a restore can go; 0: forever"),
        "archive-key-file": Flag(
            "", str, "encrypt the archive with the first key in this file (64 hex digits per line)"
        ),
    },
    "Clustering": {
        "initial-cluster": Flag(
            "",
            str,
            "all members of a new cluster, at most 7: NAME=PEER_URL,NAME=PEER_URL (first start only)",
            "this one alone",
        ),
        "initial-advertise-peer-urls": Flag(
            "http://localhost:2380", _urls, "where the other members reach this one"
        ),
        "initial-cluster-state": Flag(
            "new", one_of("new", "existing"), "existing: join a running cluster (first start only)"
        ),
        "initial-cluster-token": Flag(
            "etcd-cluster", str, "keeps clusters with the same addresses apart (first start only)"
        ),
        "advertise-client-urls": Flag("", _client_urls, "where clients reach this member", "as listened on"),
        "discovery": Flag(
            "",
            str,
            "URL of a token at a discovery service, where the members find one another (first start only)",
        ),
        "discovery-endpoints": Flag(
            "", names, "use a running etcd or kvstore as the discovery service (first start only)"
        ),
        "discovery-token": Flag("", str, "name of the new cluster at --discovery-endpoints"),
        "discovery-proxy": Flag("", str, "HTTP proxy for --discovery"),
        "discovery-dial-timeout": Flag("2s", parse_duration, "longest wait for a connection to the service"),
        "discovery-request-timeout": Flag("5s", parse_duration, "longest wait for an answer of the service"),
        "discovery-keepalive-time": Flag("2s", parse_duration, "ping the service after this much silence"),
        "discovery-keepalive-timeout": Flag("6s", parse_duration, "reconnect if it does not answer a ping"),
        "discovery-cacert": Flag("", str, "CA of the service's certificates"),
        "discovery-cert": Flag("", str, "certificate for connecting to the service"),
        "discovery-key": Flag("", str, "private key of --discovery-cert"),
        "discovery-insecure-skip-tls-verify": Flag("false", switch, "do not check the service's certificate"),
        "discovery-user": Flag("", str, "USER or USER:PASSWORD at the service"),
        "discovery-password": Flag("", str, "password of --discovery-user"),
        "discovery-srv": Flag("", str, "find the members in this domain's SRV records (first start only)"),
        "discovery-srv-name": Flag("", str, "look up _etcd-server-NAME._tcp.DOMAIN instead"),
        "dry-run": Flag(
            "false", switch, "beside an etcd: copy its data, compare them, and tell how it could be replaced"
        ),
        "strict-reconfig-check": Flag("true", switch, "refuse member changes that could cost the majority"),
        "slow-leader-transfer": Flag(
            "true", switch, "hand leadership over if this machine is clearly slower than another member's"
        ),
        "max-learners": Flag("1", _count, "most members without a vote at a time"),
        "auto-compaction-mode": Flag(
            "periodic",
            one_of("periodic", "revision"),
            "what --auto-compaction-retention means: time or revisions",
        ),
        "auto-compaction-retention": Flag(
            "0", str, "history to keep: 30m, 12 (hours), or a number of revisions; 0: everything"
        ),
        "corrupt-check-time": Flag(
            "0s", parse_duration, "how often the members compare hashes of their data; 0: never"
        ),
        "experimental-initial-corrupt-check": Flag(
            "false", switch, "compare hashes with the other members before serving"
        ),
        "feature-gates": Flag(
            "", feature_gates, "etcd's NAME=true,NAME=false; only InitialCorruptCheck has an effect"
        ),
    },
    "Security": {
        "cert-file": Flag("", str, "certificate for clients at https URLs"),
        "key-file": Flag("", str, "private key of --cert-file"),
        "client-cert-auth": Flag("false", switch, "require client certificates; the common name is the user"),
        "trusted-ca-file": Flag("", str, "CA of the clients' certificates; also requires certificates"),
        "client-crl-file": Flag("", str, "revoked client certificates (PEM or DER)"),
        "client-cert-allowed-hostname": Flag("", names, "require one of these hosts in a client's SAN"),
        "client-cert-allowed-cn": Flag("", names, "require one of these common names of clients"),
        "auto-tls": Flag(
            "false", switch, "serve clients with a self-signed certificate, created at the first start"
        ),
        "peer-cert-file": Flag("", str, "certificate for connections between members, in both directions"),
        "peer-key-file": Flag("", str, "private key of --peer-cert-file"),
        "peer-client-cert-file": Flag("", str, "another certificate for connecting to members"),
        "peer-client-key-file": Flag("", str, "private key of --peer-client-cert-file"),
        "peer-client-cert-auth": Flag("false", switch, "require a certificate of connecting members"),
        "peer-trusted-ca-file": Flag("", str, "CA of the members' certificates; also requires certificates"),
        "peer-crl-file": Flag("", str, "revoked member certificates (PEM or DER)"),
        "peer-cert-allowed-cn": Flag("", names, "require one of these common names of members"),
        "peer-cert-allowed-hostname": Flag("", names, "require one of these hosts in a member's SAN"),
        "peer-auto-tls": Flag(
            "false",
            switch,
            "use self-signed certificates between members: encrypted, but anybody may connect",
        ),
        "peer-skip-client-san-verification": Flag(
            "false", switch, "do not compare the address of a connecting member with its SAN"
        ),
        "self-signed-cert-validity": Flag("1", years, "years for which self-signed certificates are valid"),
        "cipher-suites": Flag("", names, "cipher suites below TLS 1.3, by Go's names, best first"),
        "tls-min-version": Flag("TLS1.2", str, "oldest version: TLS1.2 or TLS1.3"),
        "tls-max-version": Flag("", str, "newest version: TLS1.2 or TLS1.3"),
        "cors": Flag("", origins, "origins whose pages may call the HTTP API; *: all", "the members' own"),
        "host-whitelist": Flag("*", names, "host names that HTTP requests without TLS may use; *: all"),
    },
    "Auth": {
        "auth-token": Flag("simple", str, "simple, or jwt,sign-method=...,pub-key=FILE,priv-key=FILE,ttl=5m"),
        "auth-token-ttl": Flag(
            "300", in_units("s", _count), "seconds after which an unused simple token expires; 0: 300"
        ),
        "bcrypt-cost": Flag("10", _count, "cost of a password's hash, 4 to 31; each step doubles the time"),
    },
    "Monitoring": {
        "metrics": Flag("basic", one_of("basic", "extensive"), "extensive: also time every call, by method"),
        "listen-metrics-urls": Flag("", _urls, "serve /metrics and the health checks here, too"),
        "warning-apply-duration": Flag(
            "100ms", parse_duration, "log requests that take longer to apply; 0: never"
        ),
        "warning-unary-request-duration": Flag(
            "300ms", parse_duration, "log calls that take longer to answer; 0: never"
        ),
    },
    "Logging": {
        "log-level": Flag("info", log_level, "debug, info, warn, error, panic or fatal"),
        "debug": Flag("false", switch, "the same as --log-level=debug"),
        "log-format": Flag("", log_format, "json or console", "json; short lines on a terminal"),
        "log-outputs": Flag("default", names, "stderr, stdout and files, separated by commas", "stderr"),
        "enable-log-rotation": Flag("false", switch, "start a new log file when one is full"),
        "log-rotation-config-json": Flag(
            '{"maxsize": 100}', str, "maxsize in MB, maxage in days, maxbackups, localtime, compress"
        ),
    },
    "Unsafe": {
        "force-new-cluster": Flag(
            "false",
            switch,
            "after the loss of a majority: continue with this member alone, which has the latest log",
        )
    },
}
FLAGS: dict[str, Flag] = {name: flag for section in SECTIONS.values() for name, flag in section.items()}

_LOG = "the log is trimmed by --snapshot-count"
_BBOLT = "data is stored in LMDB, not in bbolt"
_V2 = "the v2 API is not served; clients must use v3"
_V2_PROXY = "there is no v2 proxy"
_TRACES = "no traces are sent; --metrics=extensive times every call"
_COMPACTION = "compaction slows down by itself while there are requests"
_LEASES = "a lease always keeps its remaining time when the leader changes"
_ETCD_2 = "it is a flag of etcd 2, which etcd 3 ignores too"
_ON, _OFF = ("true",), ("false",)

WITHOUT_EFFECT: dict[str, EtcdFlag] = {
    "max-read-processes": EtcdFlag(
        "a member serves reads from one process; add read-only members to use more cores", ("0",)
    ),
    "max-snapshots": EtcdFlag("snapshots are not kept", ("5",)),
    "max-wals": EtcdFlag(_LOG, ("5",)),
    "snapshot-catchup-entries": EtcdFlag(_LOG, ("5000",)),
    "initial-election-tick-advance": EtcdFlag("a starting member asks for the leader at once", _ON, True),
    "pre-vote": EtcdFlag("pre-vote is always on", _ON, True),
    "raft-read-timeout": EtcdFlag("lost members are noticed by missing heartbeats", ("5s",)),
    "raft-write-timeout": EtcdFlag("lost members are noticed by missing heartbeats", ("5s",)),
    "wait-cluster-ready-timeout": EtcdFlag("a member serves as soon as it can", ("5s",)),
    "set-member-localaddr": EtcdFlag("the system chooses the address that a member dials from", _OFF, True),
    "socket-reuse-address": EtcdFlag("it is always on", (*_ON, *_OFF), True),
    "unsafe-no-fsync": EtcdFlag("acknowledged writes are always synced to disk", _OFF, True),
    "memory-mlock": EtcdFlag("memory is not locked; run without swap", _OFF, True),
    "backend-batch-interval": EtcdFlag(_BBOLT, ("0", "0s")),
    "backend-batch-limit": EtcdFlag(_BBOLT, ("0",)),
    "backend-bbolt-freelist-type": EtcdFlag(_BBOLT, ("map", "array")),
    "bootstrap-defrag-threshold-megabytes": EtcdFlag("free pages are reused without defragmentation", ("0",)),
    "experimental-stop-grpc-service-on-defrag": EtcdFlag("a member serves while it defragments", _OFF, True),
    "compaction-batch-limit": EtcdFlag(_COMPACTION, ("0", "1000")),
    "compaction-sleep-interval": EtcdFlag(_COMPACTION, ("0", "0s", "10ms")),
    "experimental-compact-hash-check-enabled": EtcdFlag("use --corrupt-check-time", _OFF, True),
    "compact-hash-check-time": EtcdFlag("use --corrupt-check-time", ("1m", "1m0s")),
    "experimental-enable-lease-checkpoint": EtcdFlag(_LEASES, (*_ON, *_OFF), True),
    "experimental-enable-lease-checkpoint-persist": EtcdFlag(_LEASES, (*_ON, *_OFF), True),
    "experimental-txn-mode-write-with-shared-buffer": EtcdFlag("transactions copy no buffer", _ON, True),
    "downgrade-check-time": EtcdFlag("there are no downgrades", ("5s",)),
    "client-cert-file": EtcdFlag("the JSON gateway makes no calls that need a certificate"),
    "client-key-file": EtcdFlag("the JSON gateway makes no calls that need a certificate"),
    "enable-pprof": EtcdFlag("this is no Go program; --metrics=extensive times every call", _OFF, True),
    "logger": EtcdFlag("use --log-format", ("zap",)),
    "log-package-levels": EtcdFlag("use --log-level"),
    "disable-log-sampling": EtcdFlag("every line is written", (*_ON, *_OFF), True),
    "enable-distributed-tracing": EtcdFlag(_TRACES, _OFF, True),
    "distributed-tracing-address": EtcdFlag(_TRACES, ("localhost:4317",)),
    "distributed-tracing-service-name": EtcdFlag(_TRACES, ("etcd",)),
    "distributed-tracing-instance-id": EtcdFlag(_TRACES),
    "distributed-tracing-sampling-rate": EtcdFlag(_TRACES, ("0",)),
    "enable-v2": EtcdFlag(_V2, _OFF, True),
    "experimental-enable-v2v3": EtcdFlag(_V2),
    "v2-deprecation": EtcdFlag(
        "there is no v2 data here",
        ("not-yet", "write-only", "write-only-skip-check", "write-only-drop-data", "gone"),
    ),
    "proxy-failure-wait": EtcdFlag(_V2_PROXY, ("5000",)),
    "proxy-refresh-interval": EtcdFlag(_V2_PROXY, ("30000",)),
    "proxy-dial-timeout": EtcdFlag(_V2_PROXY, ("1000",)),
    "proxy-write-timeout": EtcdFlag(_V2_PROXY, ("5000",)),
    "proxy-read-timeout": EtcdFlag(_V2_PROXY, ("0",)),
    "discovery-fallback": EtcdFlag(_V2_PROXY, ("exit", "proxy")),
    "discovery-insecure-transport": EtcdFlag("the scheme of the endpoints decides: http or https", _ON, True),
    **{
        name: EtcdFlag(_ETCD_2, is_switch=True)
        for name in (
            *("cluster-active-size", "cluster-remove-delay", "cluster-sync-interval", "config", "force"),
            *("max-result-buffer", "max-retry-attempts", "peer-heartbeat-interval", "peer-election-timeout"),
            *("retry-interval", "snapshot", "v", "vv"),
        )
    },
}
# What would start something else than asked for.
REFUSED: dict[str, EtcdFlag] = {
    "proxy": EtcdFlag("there is no v2 proxy: point clients at the members", ("off",))
}

# Other names of the same: older ones, which etcd took before 3.7.
ALIASES: dict[str, str] = {
    "experimental-peer-skip-client-san-verification": "peer-skip-client-san-verification",
    "experimental-snapshot-catch-up-entries": "snapshot-catchup-entries",
    "log-output": "log-outputs",
    **{
        f"experimental-{name}": name
        for name in (
            *(
                PROGRESS_FLAG,
                "corrupt-check-time",
                "warning-apply-duration",
                "warning-unary-request-duration",
            ),
            *(
                "max-learners",
                "compact-hash-check-time",
                "compaction-batch-limit",
                "compaction-sleep-interval",
            ),
            *("bootstrap-defrag-threshold-megabytes", "downgrade-check-time", "memory-mlock"),
            *("snapshot-catchup-entries", "set-member-localaddr", "wait-cluster-ready-timeout"),
            *("backend-bbolt-freelist-type", "enable-distributed-tracing", "distributed-tracing-address"),
            *("distributed-tracing-service-name", "distributed-tracing-instance-id"),
            "distributed-tracing-sampling-rate",
        )
    },
}


def default_of(name: str) -> str:
    """The flag's default as a text for users. Empty if the default is no value, or a switch that is off."""
    flag = FLAGS[name]
    return flag.default_means or ("" if is_switch(name) and flag.default == "false" else flag.default)


def is_switch(name: str) -> bool:
    """Whether the flag may stand without a value."""
    if name in FLAGS:
        return FLAGS[name].parse is switch
    return name in WITHOUT_EFFECT and WITHOUT_EFFECT[name].is_switch
