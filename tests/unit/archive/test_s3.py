"""Transfers to and from an S3 bucket survive transient failures, and report permanent failures in one line."""

import os
import random
import socket
import ssl
from itertools import count

import pytest

from kvstore.member.archive import s3
from kvstore.member.archive.stores import NotFound, StoreFailed, open_store
from tests.support.buckets import fake_credentials, running_bucket_server
from tests.support.depth import scaled
from tests.support.fake_s3 import Cut, FakeS3, Reject, Slow
from tools.launcher.certificates import Authority

HISTORY = "9f3c2a7be01d4c55"
PATH = f"{HISTORY}/0file"
KEY = f"kv/{PATH}"
PART_BYTES = 128 << 10
DATA = random.Random(0).randbytes(5 * PART_BYTES + 17)
BUSY = Reject(503, "SlowDown", "Please reduce your request rate.")


@pytest.fixture(autouse=True)
def environment():
    with fake_credentials():
        yield


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(s3, "PART_BYTES", PART_BYTES)
    monkeypatch.setattr(s3, "FIRST_WAIT_S", 0.001)
    monkeypatch.setattr(s3, "LONGEST_WAIT_S", 0.01)
    monkeypatch.setattr(s3, "FIRST_CONTACT_S", 0.05)
    with FakeS3() as server:
        server.objects[KEY] = DATA
        yield server


def read(store, path=PATH):
    with store.open(path) as file:
        return file.read()


def failure(action, *arguments):
    """Calls an action that must raise StoreFailed, and returns the error's one-line message."""
    with pytest.raises(StoreFailed) as raised:
        action(*arguments)
    assert not isinstance(raised.value, NotFound)
    assert str(raised.value).isprintable()
    return str(raised.value)


def faults_in_order(*faults, operation=None):
    """Returns a fault function that applies the faults in order, one per request. If `operation` is given, other
    requests are not affected."""
    remaining = iter(faults)
    return lambda request: next(remaining, None) if operation in (None, request.operation) else None


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(scaled(8)))
def test_transient_failures_never_change_a_result(server, seed):
    rng, fault_rng = random.Random(seed), random.Random(seed)
    store, model = open_store(server.url), {PATH: DATA}
    store.list()
    server.page_size = 2

    def fault(request):
        faults = [BUSY, Reject(500, "InternalError"), Reject(429, "TooManyRequests")]
        if request.operation not in ("create", "complete"):  # these two are not idempotent
            faults.append(Cut(None))
        if request.operation in ("get", "list"):
            faults += [Cut(fault_rng.randrange(100)), Cut(fault_rng.randrange(len(DATA)))]
        return fault_rng.choice(faults) if fault_rng.random() < 0.3 else None

    server.fault = fault
    for _ in range(8):
        path = f"{HISTORY}/{rng.randrange(4)}"
        size = rng.choice(
            [0, 1, PART_BYTES - 1, PART_BYTES, s3.FIRST_RANGE_BYTES, s3.FIRST_RANGE_BYTES + 1, 4 * PART_BYTES]
        )
        model[path] = data = rng.randbytes(size)
        split_at = rng.randint(0, size)
        store.write(path, iter([data[:split_at], b"", data[split_at:]]))
        assert read(store, path) == data
        if rng.random() < 0.3:
            store.delete(path)
            del model[path]
        assert sorted(store.list()) == sorted((path, len(data)) for path, data in model.items())
    assert not server.uploads


def test_request_counts(server):
    store = open_store(server.url)
    for action, expected in [
        (lambda: store.list(), ["list"] * 4),
        (lambda: store.list(HISTORY), ["list"] * 2),
        (lambda: store.write("a/small", [b"x"]), ["put"]),
        (lambda: store.write("a/large", [DATA]), ["create", *["part"] * 6, "complete"]),
        (lambda: read(store, "a/small"), ["get"]),
        (lambda: read(store, "a/large"), ["get", "get"]),
        (lambda: store.delete("a/small"), ["delete"]),
        (lambda: store.remove_unfinished("a"), []),
    ]:
        action()
        assert server.operations() == expected


def test_reading_a_header_requests_only_the_first_range(server):
    with open_store(server.url).open(PATH) as file:
        assert file.read(300) == DATA[:300]
    assert [request.headers["Range"] for request in server.requests] == ["bytes=0-262143"]


def test_a_stalled_download_resumes_where_it_stopped(server, monkeypatch):
    monkeypatch.setattr(s3, "STALL_S", 0.5)
    server.fault, reasons = faults_in_order(Cut(1000, stall=True), Cut(500)), []
    assert read(open_store(server.url, on_retry=reasons.append)) == DATA
    assert [request.headers["Range"] for request in server.requests] == [
        "bytes=0-262143",
        "bytes=1000-",
        "bytes=1500-",
    ]
    assert [reason.rpartition(": ")[2] for reason in reasons] == [
        "the connection timed out",
        "the server closed the connection",
    ]


@pytest.mark.slow
def test_transfers_may_take_longer_than_the_stall_timeout(server, monkeypatch):
    monkeypatch.setattr(s3, "STALL_S", 0.7)
    store = open_store(server.url, retry_s=0)
    server.fault = faults_in_order(None, Slow(1))
    assert read(store) == DATA
    server.fault = faults_in_order(Slow(1), operation="part")
    store.write("a/slow", [DATA])
    assert server.objects["kv/a/slow"] == DATA


def test_progress_restarts_the_retry_period(server):
    server.fault = lambda request: Cut(10_000)
    assert read(open_store(server.url, retry_s=0.001)) == DATA


def test_retries_end_after_the_retry_period(server):
    server.fault, reasons = (lambda request: BUSY), []
    line = failure(open_store(server.url, retry_s=0.1, on_retry=reasons.append).list)
    assert line == f"cannot list s3://backup/kv at {server.endpoint}: HTTP 503 SlowDown: {BUSY.message}"
    assert set(reasons) == {line}


@pytest.mark.parametrize("replacement", [None, b"short", DATA[::-1]], ids=["deleted", "shorter", "same size"])
def test_a_download_never_mixes_two_versions(server, replacement):
    with open_store(server.url).open(PATH) as file:
        file.read(1)
        server.objects = {KEY: replacement} if replacement else {}
        with pytest.raises(NotFound):
            file.read()


@pytest.mark.parametrize("fault", [Reject(403, "AccessDenied"), BUSY])
@pytest.mark.parametrize("operation", ["part", "complete"])
def test_a_failed_multipart_upload_is_aborted(server, operation, fault):
    server.fault = lambda request: fault if request.operation == operation else None
    assert fault.code in failure(open_store(server.url, retry_s=0.02).write, "a/new", [DATA])
    assert "abort" in server.operations()
    assert not server.uploads and "kv/a/new" not in server.objects


def test_an_upload_reads_only_a_few_parts_ahead(server):
    numbers, parts_ahead = count(1), []

    def parts():
        for _ in range(30):
            parts_ahead.append(
                next(numbers) - sum(request.operation == "part" for request in server.requests)
            )
            yield bytes(PART_BYTES)

    server.fault = lambda request: Slow(0.005)
    open_store(server.url).write(PATH, parts())
    assert max(parts_ahead) <= 4


def test_permanent_errors_are_not_retried_and_the_same_cause_gives_the_same_message(server):
    store = open_store(server.url, on_retry=pytest.fail)
    store.list()
    secret = os.environ["AWS_SECRET_ACCESS_KEY"]
    server.fault = lambda request: Reject(
        403, "AccessDenied", f'{secret} may not\nuse "backup/{request.key}"'
    )
    reason = (
        f's3://backup/kv/a/* at {server.endpoint}: HTTP 403 AccessDenied: xxxxx may not use "backup/kv/a/*"'
    )
    assert (
        failure(store.write, "a/1", [b""]) == failure(store.write, "a/2", [DATA]) == f"cannot write {reason}"
    )
    assert failure(store.delete, "a/3") == f"cannot delete {reason}"
    assert "AccessDenied" in failure(read, store)
    assert "AccessDenied" in failure(store.list)


def test_a_missing_bucket_is_not_a_missing_file(server):
    store = open_store(server.url.replace("backup", "other"), on_retry=pytest.fail)
    for line in (failure(store.list), failure(read, store), failure(store.delete, PATH)):
        assert "HTTP 404 NoSuchBucket" in line


@pytest.mark.parametrize(
    "fault",
    [
        Reject(301, "PermanentRedirect"),
        Reject(400, "AuthorizationHeaderMalformed", "the region 'us-east-1' is wrong"),
    ],
)
def test_a_wrong_region_names_the_setting(server, fault):
    server.fault = lambda request: fault
    assert "set AWS_REGION" in failure(open_store(server.url, on_retry=pytest.fail).list)


@pytest.mark.parametrize("data", [b"small", DATA], ids=["small", "multipart"])
def test_object_lock_gets_checksums(server, data):
    def fault(request):
        if request.operation in ("put", "part") and "x-amz-checksum-sha256" not in request.headers:
            return Reject(400, "InvalidRequest", "Object Lock needs a Content-MD5 or x-amz-checksum- header")

    server.fault = fault
    store = open_store(server.url)
    if data is DATA:
        assert "the next attempt sends checksums" in failure(store.write, "a/new", [data])
    store.write("a/new", [data])
    assert server.objects["kv/a/new"] == data


@pytest.mark.parametrize(
    "odd",
    [
        "/x",
        "../x",
        "other//x",
        "other/\tx",
        "other/deep/\t/x",
        f"{HISTORY}//x",
        "",
        "a/",
        "a b",
        "b%/x/y",
        "cé",
    ],
)
def test_odd_foreign_keys_do_not_break_a_listing(server, odd):
    server.objects |= {f"kv/{odd}": b"", "kv2/a/b": b""}
    store = open_store(server.url)
    assert store.list() == store.list(HISTORY) == [(PATH, len(DATA))]


@pytest.mark.parametrize("honors_start_after", [True, False])
@pytest.mark.parametrize(
    "key_pattern", [f"{HISTORY}/1{{}}", f"{HISTORY[:-1]}{{}}/0"], ids=["files", "histories"]
)
def test_a_truncated_listing_is_an_error(server, key_pattern, honors_start_after):
    server.objects |= {f"kv/{key_pattern.format(number)}": b"" for number in range(4)}
    server.page_size, server.sends_tokens, server.honors_start_after = 3, False, honors_start_after
    assert "the listing is incomplete" in failure(open_store(server.url).list)


def test_a_listing_completes_while_files_are_added(server):
    numbers = count(100)
    server.fault = lambda request: server.objects.update({f"kv/{HISTORY}/{next(numbers)}": b""})
    assert len(open_store(server.url).list(HISTORY)) == 4


def test_an_unreadable_history_is_an_error(server):
    server.fault = lambda request: Reject(403, "AccessDenied") if HISTORY in request.key else None
    assert HISTORY in failure(open_store(server.url).list)


def test_an_endpoint_that_never_responded_fails_soon(server):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        store = open_store(
            f"s3://backup/kv?endpoint=http://127.0.0.1:{closed.getsockname()[1]}", retry_s=3600
        )
        assert failure(store.list).endswith(": Connection refused")
        assert failure(store.write, PATH, [DATA]).endswith(": Connection refused")


def test_missing_credentials_are_named(server):
    del os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]
    line = failure(open_store(f"{server.url}&metadata_endpoint={server.endpoint}").list)
    assert "AWS_ACCESS_KEY_ID is not set, and the request for role credentials failed: HTTP 404" in line


@pytest.mark.parametrize("variable", ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"])
def test_the_endpoint_comes_from_the_url_or_else_the_environment(server, variable):
    with FakeS3() as other:
        os.environ[variable] = f"{other.endpoint}/\n"
        assert open_store("s3://backup/kv").list() == []
        assert open_store(server.url).list() == [(PATH, len(DATA))]


def test_credentials_are_stripped_and_may_be_in_the_url(server):
    os.environ |= {"AWS_ACCESS_KEY_ID": "one\n", "AWS_SESSION_TOKEN": "t\r\n"}
    open_store(server.url).list("a")
    open_store(f"{server.url}&AWS_ACCESS_KEY_ID=two&secret_access_key=s&token=a+b%2F==").list("a")
    sent = [
        (request.headers["Authorization"].split("=")[1][:3], request.headers["x-amz-security-token"])
        for request in server.requests
    ]
    assert sent == [("one", "t"), ("two", "a+b/==")]


@pytest.mark.parametrize(
    ("options", "variables", "expected"),
    [
        ("&secert=hunter2", {}, "unknown option 'secert'"),
        ("&region=eu+west", {}, "invalid region 'eu+west'"),
        ("&skip_signature=perhaps", {}, 'failed to parse "perhaps" as boolean'),
        ("&endpoint=ftp://me:hunter2@127.0.0.1", {}, "invalid endpoint 'ftp://xxxxx@127.0.0.1'"),
        ("&endpoint=http://127.0.0.1:99999", {}, "invalid endpoint"),
        ("&endpoint=http://127.0.0.1%20:1", {}, "invalid endpoint"),
        ("&endpoint=http://127.0.0.999", {}, "invalid endpoint"),
        ("&endpoint=http://[:::1]", {}, "invalid endpoint"),
        ("", {"AWS_SESSION_TOKEN": "hunter2\nhunter2"}, "AWS_SESSION_TOKEN contains a line break"),
        ("", {"AWS_CA_BUNDLE": "/missing"}, "cannot read AWS_CA_BUNDLE /missing: No such file"),
        ("", {"AWS_CA_BUNDLE": os.devnull}, "contains no certificate"),
    ],
)
def test_invalid_settings_are_named(server, capfd, options, variables, expected):
    os.environ |= variables
    line = failure(lambda: open_store(server.url + options).list())
    assert expected in line and "hunter2" not in line
    assert capfd.readouterr().err == ""


@pytest.mark.parametrize("variable", ["AWS_CA_BUNDLE", "SSL_CERT_FILE"])
def test_a_private_ca_is_trusted_only_if_configured(server, tmp_path, variable):
    pair = Authority(tmp_path).issue("server", hosts=["127.0.0.1"])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pair.cert, pair.key)
    with FakeS3(context) as secure:
        line = failure(open_store(secure.url, on_retry=pytest.fail).list)
        assert "invalid certificate: UnknownIssuer; for a private CA, set AWS_CA_BUNDLE" in line
        os.environ[variable] = str(tmp_path / "ca.pem")
        assert open_store(secure.url.replace("https://", "")).list() == []
        assert "NotValidForName" in failure(open_store(secure.url.replace("127.0.0.1", "localhost")).list)


@pytest.mark.deep
@pytest.mark.parametrize("options", ["", "&checksum_algorithm=SHA256"])
def test_transfers_and_errors_with_a_real_s3_server(tmp_path, options):
    with running_bucket_server(tmp_path / "buckets") as url_of:
        url = url_of("backup/kv") + options
        store = open_store(url)
        files = {f"{HISTORY}/{size}": os.urandom(size) for size in (0, 1, 300_000, 2 * s3.PART_BYTES + 1)}
        for path, data in files.items():
            store.write(path, [data])
            assert read(store, path) == data
        assert sorted(store.list()) == sorted((path, len(data)) for path, data in files.items())
        for path in [*files, *files]:
            store.delete(path)
            with pytest.raises(NotFound):
                read(store, path)
        assert store.list(HISTORY) == []
        assert "SignatureDoesNotMatch" in failure(open_store(f"{url}&secret_access_key=wrong").list)
        assert "NoSuchBucket" in failure(read, open_store(url_of("missing/kv")))
        assert "start the endpoint with http://" in failure(open_store(url.replace("http://", "")).list)
