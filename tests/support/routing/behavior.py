"""The expected behavior of a site behind any proxy, and the known exceptions. sites.py covers route matching.

tests/integration/routing/behavior/ runs the table against the real proxies, and behavior_page.py renders it.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from tests.support.routing.application import INSTANCES
from tests.support.routing.visitor import UPLOAD_SIZE, Visitor


@dataclass(frozen=True)
class Difference:
    """What a probe returns behind one proxy instead of the expected result."""

    result: object
    summary: str  # for the table's cell
    reason: str
    only_without_tls: bool = False


@dataclass(frozen=True)
class Behavior:
    """A row of the table. `probe` is a method of Visitor that returns `expected`, except behind the proxies in
    `differences`."""

    name: str
    description: str
    probe: Callable
    expected: object
    differences: Mapping[str, Difference] = field(default_factory=dict)

    def result(self, proxy, has_tls):
        difference = self.differences.get(proxy)
        if difference is None or (difference.only_without_tls and has_tls):
            return self.expected
        return difference.result


GRPC = Behavior(
    "gRPC",
    "A bidirectional stream and its trailers reach an instance with the protocol `grpc`.",
    Visitor.grpc_stream,
    [b"one", b"two", "127.0.0.1"],
    {
        "builtin": Difference("fails", "no", "The built-in proxy sends only HTTP/1.1 to instances."),
        "nginx": Difference(
            "fails",
            "with TLS",
            "Before version 1.25.1, nginx cannot accept both HTTP/1.1 and HTTP/2 on a port without TLS, so the "
            "template enables HTTP/2 only with HTTPS.",
            only_without_tls=True,
        ),
    },
)
BEHAVIORS = [
    Behavior(
        "Forwarding headers",
        "`Host` is unchanged. `X-Forwarded-For`, `X-Forwarded-Host` and `X-Forwarded-Proto` describe the client.",
        Visitor.wrong_forwarding_headers,
        {},
    ),
    Behavior(
        "Forged headers",
        "A client's own values of those headers never arrive, nor those of {untrusted_headers}.",
        Visitor.forged_headers,
        {},
    ),
    Behavior(
        "Large uploads",
        "An upload of 8 MB arrives, with `Content-Length` or chunked.",
        Visitor.large_uploads,
        [UPLOAD_SIZE, UPLOAD_SIZE],
    ),
    Behavior("Large cookies", "12 kB of cookies pass in each direction.", Visitor.large_cookies, [3, 3]),
    Behavior(
        "Streaming",
        "The client gets each part of a response as soon as the instance sends it.",
        Visitor.streamed_response,
        ["first", "last"],
    ),
    Behavior("WebSockets", "Messages pass in both directions.", Visitor.websocket, "hello"),
    GRPC,
    Behavior(
        "Upgrade offers",
        "A request with `Upgrade: h2c` or `Upgrade: TLS/1.2` gets the instance's ordinary response.",
        Visitor.upgrade_offers,
        ["GET", "GET"],
    ),
    Behavior(
        "Early responses",
        "The client gets a response, such as 413, that the instance sends during an upload.",
        Visitor.early_response,
        413,
    ),
    Behavior(
        "Unknown methods", "A method such as `LIST` reaches the instance.", Visitor.unknown_method, "LIST"
    ),
    Behavior(
        "Failed request",
        "A request on which the instances close the connection gets 502.",
        Visitor.failed_request,
        502,
    ),
    Behavior(
        "After a failed request",
        "All instances keep receiving requests.",
        Visitor.requests_after_a_failure,
        set(INSTANCES),
    ),
]


async def check_behavior(visitor, proxy, behaviors=BEHAVIORS):
    """Runs the probes once each, and fails with all results that differ from the table."""
    results = {}
    for behavior in behaviors:
        try:
            results[behavior.name] = await behavior.probe(visitor)
        except Exception as error:  # reported with the other results
            results[behavior.name] = error
    expected = {
        behavior.name: behavior.result(proxy, visitor.url.startswith("https:")) for behavior in behaviors
    }
    mismatches = [
        f"{name}: {result!r}, not {expected[name]!r}"
        for name, result in results.items()
        if result != expected[name]
    ]
    assert not mismatches, "\n".join(mismatches)
