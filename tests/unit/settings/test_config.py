"""kvstore/member/settings/config.py: etcd's forms of flags, defaults, errors and precedence."""

import pytest

from kvstore.member.settings.config import ConfigError, load
from kvstore.member.settings.sources import read_arguments
from kvstore.member.settings.values import FlagError


@pytest.mark.parametrize(
    "arguments",
    [["--name=x"], ["--name", "x"], ["-name", "x"], ["-name=x"]],
    ids=lambda arguments: " ".join(arguments),
)
def test_flag_forms(arguments):
    assert load(arguments, {}).name == "x"


def test_a_boolean_flag_takes_no_separate_value():
    assert load(["--force-new-cluster=false", "--client-cert-auth=false"], {}).client_tls.is_empty
    settings = read_arguments(["--pre-vote", "--name", "x", "--strict-reconfig-check=false"])
    texts = {name: setting.text for name, setting in settings.items()}
    assert texts == {"pre-vote": "true", "name": "x", "strict-reconfig-check": "false"}


def test_precedence():
    """The order is: a flag, a KVSTORE_ variable, an ETCD_ variable, and the container image's default
    (KVSTORE_DEFAULT_).
    """
    environment = {"KVSTORE_DEFAULT_NAME": "image", "ETCD_NAME": "etcd", "KVSTORE_NAME": "kvstore"}
    assert load(["--name=flag"], environment).name == "flag"
    while environment:
        variable, name = environment.popitem()
        assert load([], {**environment, variable: name}).name == name


NO_SUCH = "there is no such setting"
KUBERNETES = ("ETCD_SERVICE_HOST", "ETCD_PORT", "ETCD_PORT_2379_TCP_ADDR", "KVSTORE_SERVICE_PORT_CLIENT")


@pytest.mark.parametrize(
    ("arguments", "variables", "logged"),
    [
        (
            [],
            ["ETCD_SNAPSHOT_COUNTS"],
            {"ETCD_SNAPSHOT_COUNTS": f"{NO_SUCH}; did you mean ETCD_SNAPSHOT_COUNT?"},
        ),
        ([], ["KVSTORE_DATADIR"], {"KVSTORE_DATADIR": f"{NO_SUCH}; did you mean KVSTORE_DATA_DIR?"}),
        ([], ["ETCD_SOMETHING_ELSE"], {"ETCD_SOMETHING_ELSE": NO_SUCH}),
        ([], [*KUBERNETES, "KVSTORE_COMPILE", "ETCDCTL_API", "HOME"], {}),
        (["--bcrypt-cost=2"], [], {"--bcrypt-cost": "10 is used"}),  # the value is corrected
        (["--feature-gates=LeaseCheckpoint=true,InitialCorruptCheck=true,AllBeta=false"], [], {}),
        (
            ["--feature-gates=CompactHashCheck=true"],
            [],
            {"CompactHashCheck=true": "use --corrupt-check-time to compare the members' data"},
        ),
    ],
)
def test_notices_about_settings(arguments, variables, logged):
    notices = load(arguments, dict.fromkeys(variables, "1")).notices
    assert {notice.setting: notice.reason for notice in notices} == logged


def test_advertised_port_in_an_image():
    image = {
        "KVSTORE_DEFAULT_LISTEN_CLIENT_URLS": "http://0.0.0.0:2379",
        "KVSTORE_DEFAULT_ADVERTISE_CLIENT_URLS": "http://127.0.0.1:2379",
    }

    def advertised(listen_url):
        return [str(url) for url in load([f"--listen-client-urls={listen_url}"], image).advertise_client_urls]

    assert advertised("http://0.0.0.0:3000") == ["http://127.0.0.1:3000"]
    assert advertised("http://10.0.0.1:3000") == ["http://10.0.0.1:3000"]


def test_error_names_the_flag_or_variable():
    with pytest.raises(ConfigError, match=r'invalid value "info\\r" for ETCD_LOG_LEVEL'):
        load([], {"ETCD_LOG_LEVEL": "info\r"})
    with pytest.raises(ConfigError, match='invalid value "fast" for KVSTORE_HEARTBEAT_INTERVAL'):
        load([], {"KVSTORE_HEARTBEAT_INTERVAL": "fast"})


@pytest.mark.parametrize(
    ("arguments", "field", "value"),
    [
        (["--log-level=ERROR"], "log_level", "error"),
        (["--debug"], "log_level", "debug"),
        (["--quota-backend-bytes=0x10000000"], "quota_backend_bytes", 1 << 28),
        (["--heartbeat-interval=0144"], "heartbeat_interval_ms", 100),
        (["--snapshot-count=5_000"], "snapshot_count", 5000),
        (["--snapshot-count=0"], "snapshot_count", 2000),
        (["--auth-token-ttl=0"], "auth_token_ttl_s", 300),
        (["--bcrypt-cost=2"], "bcrypt_cost", 10),
        (["--bcrypt-cost=40"], "bcrypt_cost", 10),
        (["--auth-token=simple,ttl=5m"], "auth_token", "simple"),
        (["--max-txn-ops=0"], "max_txn_ops", 0),
        (["--max-concurrent-streams=0"], "max_concurrent_streams", 2**32 - 1),
        (["--feature-gates=InitialCorruptCheck=true"], "initial_corrupt_check", True),
        ([], "auto_compaction", ("off", 0.0)),
        (["--auto-compaction-retention=1"], "auto_compaction", ("periodic", 3600.0)),
        (["--auto-compaction-retention=90m"], "auto_compaction", ("periodic", 5400.0)),
        (
            ["--auto-compaction-mode=revision", "--auto-compaction-retention=9"],
            "auto_compaction",
            ("revision", 9),
        ),
        ([], "data_dir", "default.etcd"),
        ([], "quota_backend_bytes", 2 << 30),
        ([], "request_timeout_s", 7.0),
        (["--cors=http://a:1, https://b"], "cors", ("http://a:1", "https://b")),
        (["--experimental-watch-progress-notify-interval=5s"], "watch_progress_notify_interval_s", 5.0),
    ],
)
def test_accepted_values(arguments, field, value):
    assert getattr(load(arguments, {}), field) == value


def test_socket_files_and_repeated_urls():
    arguments = ["--listen-client-urls=unix:///run/k.sock,unix://localhost:1,http://h:1,http://h:1"]
    config = load(arguments, {})
    assert [str(url) for url in config.listen_client_urls] == [
        "unix:///run/k.sock",
        "unix://localhost:1",
        "http://h:1",
    ]
    assert [url.path for url in config.listen_client_urls] == ["/run/k.sock", "localhost:1", ""]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--listen-client-urls", "foo"], 'invalid value "foo" for flag -listen-client-urls: URL scheme'),
        (["--listen-client-urls", "http://a"], "host:port"),
        (["--listen-client-urls", "http://a:99999"], "host:port"),
        (["--listen-client-urls", "unix://"], "no path"),
        (["--listen-peer-urls", "unix:///a"], "only client URLs may be Unix sockets"),
        (["--max-request-bytes=0"], "every write would be rejected"),
        (["--grpc-keepalive-interval=-1s"], "cannot be negative"),
        (["--snapshot-cout=5"], "did you mean --snapshot-count"),
        (["--snapshot-count", "many"], "snapshot-count"),
        (["--initial-cluster-state", "old"], "must be one of new, existing"),
        (["--name"], "flag needs an argument: -name"),
        *(
            (arguments, "flag provided but not defined: -bogus")
            for arguments in (["--bogus"], ["-bogus=1"], ["-bogus", "1"])
        ),
        (["--reported-etcd-version=v3.7.1"], "must have three numbers"),
        (["stray"], "'stray' is not a valid flag"),
        (["--feature-gates=InitialCorruptChek=true"], "unrecognized feature gate: InitialCorruptChek"),
        *(
            ([f"--cors={origin}"], "an origin has the form")
            for origin in ("a.example", "ftp://a", "http://a/p")
        ),
    ],
)
def test_malformed_arguments(arguments, message):
    with pytest.raises(FlagError, match=message):
        load(arguments, {})


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--election-timeout", "400"], "at least as 5 times"),
        (["--election-timeout", "60000"], "too long"),
        (["--auto-compaction-retention", "soon"], "error parsing CompactionRetention"),
        (["--listen-client-urls", "http://0.0.0.0:2379"], "--advertise-client-urls is required"),
        (["--listen-metrics-urls", "https://localhost:2381"], "must be provided for client url"),
        (["--discovery-endpoints", "http://a:2379"], "--discovery-token is missing"),
        (
            ["--discovery-endpoints", "http://a:2379", "--discovery-token=t", "--discovery-srv=a"],
            "choose one",
        ),
        (["--enable-log-rotation"], "requires a single file"),
        (["--enable-log-rotation", "--log-outputs=a", "--log-rotation-config-json={}}"], "not JSON"),
        (["--listen-client-http-urls", "https://localhost:2378"], "must be provided for client url"),
    ],
)
def test_contradicting_flags(arguments, message):
    with pytest.raises(ConfigError, match=message):
        load(arguments, {})
