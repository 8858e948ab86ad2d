"""Describes the state of a host's certificate to operators. Pure."""

from __future__ import annotations

from typing import NamedTuple

from kvstore.services.certificates.records import Certificate, Order, Records
from kvstore.shared.instance import format_time


class Status(NamedTuple):
    """The status of a host's certificate, as shown to operators. Times are in milliseconds of Unix time."""

    source: str  # "supplied", the name of the CA, or "" if the host has no certificate
    not_before_ms: int
    not_after_ms: int
    error: str  # the CA's last error; "" if a certificate has been obtained since
    retry_ms: int  # the time of the next attempt, if there is an error

    def to_json(self) -> dict[str, str | None]:
        """Returns the fields that kvctl and the built-in proxy's status page show."""
        return {
            "source": self.source or None,
            "expires": format_time(self.not_after_ms) if self.source else None,
            "error": self.error or None,
            "next_attempt": format_time(self.retry_ms) if self.error else None,
        }


def status_of(records: Records, host: str, now_ms: int) -> Status:
    """Returns the status of a route's host, which may be a wildcard."""
    source, best = next(iter(records.candidates(host, now_ms)), ("", Certificate()))
    orders = [stored.record for stored in records.orders.get(host, {}).values()]
    latest = max(orders, key=lambda order: order.updated_ms, default=Order())
    if not latest.error or (source == "supplied" and now_ms < best.not_after_ms):
        latest = Order()
    return Status(source, best.not_before_ms, best.not_after_ms, latest.error, latest.retry_ms)
