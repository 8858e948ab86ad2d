"""The certificates of routed hosts on the console's Services page."""

import json
import random
import time

import pytest

from kvstore.catalog import instance
from kvstore.catalog.routes import CLAIM_VALUE, claim_key, parse_route
from kvstore.client.sync import Client
from kvstore.services.certificates.records import (
    ROOT,
    Account,
    Certificate,
    Order,
    Preference,
    Records,
    encode,
    is_certifiable,
)
from kvstore.services.certificates.status import is_in_use, status_of
from tests.integration.console.browser import chromium
from tests.support.programs import run_kvctl
from tools.launcher.cluster import running_cluster

pytestmark = [pytest.mark.deep, pytest.mark.timeout(120)]

DAY_MS = 86_400_000
NAMES = ("a.example", "*.example", "b.a.example", "example", "nas.lan")
HOSTS = (
    *NAMES,
    "*.a.example",
    "localhost",
    "a.localhost",
    "10.0.0.1",
    "10.0.0.01",
    "10.0.0.256",
    "1.2.3.4.5",
)
INVALID_FIELDS = (
    {"not_after": "soon"},
    {"error": 1},
    {"chain": 1},
    {"updated": "2026-01-01T00:00:00"},
    {"outages": -1},
)
STATUSES_SCRIPT = """
const [cases, hosts] = arguments;
return import("/console/certificates.js").then(({ Certificates }) => cases.map(({ events, now }) => {
  const certificates = new Certificates();
  const bytes = (text) => new TextEncoder().encode(text ?? "");
  for (const [key, value] of events)
    certificates.take([{ deleted: value === null, kv: { key: bytes(key), value: bytes(value) } }]);
  const statuses = certificates.statuses(hosts, now);
  return statuses.map((one) => [one.host, one.source, one.expires, one.error, one.retry, one.step]);
}));
"""


def random_event(generator):
    """Returns a key and its value, which is None for a deletion. Few distinct times are used, so that ties are
    common."""
    pick = generator.choice
    name, authority, times = pick(NAMES), pick(("ca1", "ca2")), generator.choices(range(0, 4000, 1000), k=2)
    site_keys = [f"{kind}/{name}/{authority}" for kind in ("issued", "orders", "locks")]
    key = pick((f"supplied/{name}", f"accounts/{authority}", "authority", *site_keys * 3))
    failure = {
        "error": pick(("", "", "dns", "rateLimited", "rejectedIdentifier")),
        "cause": pick(("", "name", "account", "ca", "order", "configuration", "unknown")),
        "retry_ms": times[0],
    }
    if key.startswith("orders"):
        due = pick(({}, {"requested": True}, {"url": "u"}, {"renew_ms": 1000}))
        record = Order(**failure, **due, updated_ms=times[1], rejected_ms=(1,))
    elif key.startswith("accounts"):
        record = Account(**failure)
    elif key == "authority":
        record = Preference(authority)
    else:
        record = Certificate(
            pick(("", "c", "c")),
            not_before_ms=pick((0, 0, 1000)),
            not_after_ms=times[0],
            obtained_ms=times[1],
        )
    value = encode(record).decode()
    invalid = json.dumps(json.loads(value) | pick(INVALID_FIELDS))
    return ROOT + key, pick((*[value] * 5, invalid, pick(("{", "[]", "null", '{"chain":"c"}')), None))


def expected_statuses(events, now):
    records = Records()
    for key, value in sorted(dict(events).items()):
        try:
            if value is not None:
                records.put(key.encode(), value.encode(), 1)
        except ValueError:
            continue
    if not is_in_use(records):
        return []
    statuses = {host: status_of(records, host, now) for host in HOSTS if is_certifiable(host)}
    return [
        [host, status.source, status.not_after_ms, status.error, status.retry_ms, status.next_step]
        for host, status in statuses.items()
    ]


def test_the_console_follows_the_same_rules_as_kvctl():
    generator = random.Random(1)
    cases = [
        {
            "events": [random_event(generator) for _ in range(number % 40)],
            "now": generator.randrange(0, 4000, 100),
        }
        for number in range(1000)
    ]
    with running_cluster() as cluster, chromium() as browser:
        browser.open(f"http://{cluster.members[0].endpoint}/console")
        results = browser.run(STATUSES_SCRIPT, cases, HOSTS)
    for case, result in zip(cases, results, strict=True):
        assert result == expected_statuses(**case), case


def test_expiries_and_errors_are_shown_to_users_who_may_read_them(tmp_path):
    now = time.time_ns() // 1_000_000
    error = 'unauthorized: <img src="x"> ' + "long" * 80
    with running_cluster() as cluster, Client(cluster.members[0].endpoint) as client, chromium() as browser:
        endpoint = cluster.members[0].endpoint
        for route in ("shop.example", "shop.example/api", "old.example", "typo.example", "localhost"):
            client.put(claim_key("web", parse_route(route)), CLAIM_VALUE)
        browser.size(1280, 720)
        browser.open(f"http://{endpoint}/console#/services/web")
        browser.see("shop.example/api")
        assert "ertificate" not in browser.run("return document.body.innerText")

        for host, days in (("shop.example", 60.5), ("old.example", -1)):
            certificate = Certificate("CHAIN", "PRIVATE", not_after_ms=now + int(days * DAY_MS))
            client.put(f"{ROOT}issued/{host}/ca", encode(certificate))
        client.put(
            f"{ROOT}orders/typo.example/ca", encode(Order(key="PRIVATE", error=error, retry_ms=now + DAY_MS))
        )
        for text in (
            "(in 60 d)",
            "old.example: expired",
            "typo.example: no certificate",
            "Next attempt: ",
            "kvctl services renew typo.example",
            error,
        ):
            browser.see(text)
        browser.screenshot(tmp_path / "certificates.png")
        page = browser.run("return document.body.innerHTML")
        assert not [text for text in ("PRIVATE", "CHAIN", '<img src="x"', "localhost: ") if text in page]
        client.delete(f"{ROOT}orders/typo.example/ca")
        browser.until("!document.body.innerText.includes('Cannot obtain')")
        client.put(f"{ROOT}authority", encode(Preference("ca")))
        browser.see("typo.example has no valid certificate. Next step: the name is queued")
        plain = instance.Instance("web", "1", "127.0.0.1:1", routes=("typo.example",), plain_http=True)
        client.put(plain.key, instance.encode(plain))
        browser.until("!document.body.innerText.includes('ertificate')")
        client.delete(plain.key)
        browser.see("typo.example has no valid certificate")
        assert browser.complaints() == []

        for line in (
            *(
                "user add root:r",
                "user grant-role root root",
                "user add ada:a --preset router",
                "auth enable",
            ),
        ):
            assert run_kvctl([f"--endpoints={endpoint}", *line.split()])[0] == 0
        browser.open(f"http://{endpoint}/console/#/services/web")
        browser.fill("name", "ada")
        browser.fill("password", "a")
        browser.click("Log in", "dialog")
        browser.see("shop.example/api")
        assert "ertificate" not in browser.run("return document.body.innerText")
