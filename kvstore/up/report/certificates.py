"""Adds the state of its certificate to a site. Pure."""

from kvstore.catalog.instance import format_time
from kvstore.catalog.routes import Route
from kvstore.services.certificates.status import error_lines, is_in_use, status_of
from kvstore.up.report.entries import NOT_SERVED, Entry, Problem
from kvstore.up.report.facts import Facts

EXPIRY_WARNING_MS = 14 * 86_400_000
"""The time before its expiry from which a supplied certificate, which is not renewed automatically, gets a warning."""


def add_certificate(site: Entry, route: Route, facts: Facts, now_ms: int) -> None:
    if (records := facts.certificates) is None:
        return
    if not (is_in_use(records) if facts.proxy.https is None else facts.proxy.https):
        return
    status = status_of(records, route.host, now_ms)
    day = format_time(status.not_after_ms)[:10]
    if status.source == "supplied" and now_ms < status.not_before_ms:
        site.fail(f"the certificate of --tls-cert is not valid before {format_time(status.not_before_ms)}")
    elif status.not_after_ms > now_ms:
        site.summary = "; ".join(filter(None, [site.summary, f"certificate until {day}"]))
        if status.source == "supplied" and status.not_after_ms - now_ms < EXPIRY_WARNING_MS:
            site.warnings.append("the certificate expires soon; renew the file of --tls-cert")
    elif status.source:
        site.fail(f"the certificate expired on {day}" + ("" if status.error else f"; {status.next_step}"))
    elif status.error:
        site.state = NOT_SERVED
    else:
        site.fail(f"there is no certificate yet; {status.next_step}")
    site.problems += map(Problem, error_lines({route.host: status}, now_ms))
