"""Charges the error responses of a CA to their cause. Pure."""

import re

from kvstore.services.certificates.schedule import Cause

# ACME has one error type for all rate limits, so only Let's Encrypt's wording identifies the limits of a name.
_LIMIT_OF_NAME = re.compile(r"already issued|failed authorizations|requesting certificates for")
_CONFIGURATION_CODES = ("externalAccountRequired", "userActionRequired", "badSignatureAlgorithm")


def classify(step: str, status: int, code: str, detail: str) -> tuple[Cause, bool]:
    """Returns the cause of a failed request, and whether the failure is final.

    `step` is a method of Authority, or "directory". `status` is the HTTP status, or 0 if there was no response. `code`
    is the ACME error type without its prefix, or ""."""
    if code == "rateLimited" or status == 429:
        is_of_name = step != "register" and _LIMIT_OF_NAME.search(detail)
        return (Cause.NAME if is_of_name else Cause.CA if status >= 500 else Cause.ACCOUNT), False
    if not status or status >= 500 or code in ("badNonce", "serverInternal"):
        return Cause.CA, False
    if code == "accountDoesNotExist":
        return Cause.ACCOUNT, True
    if step in ("directory", "register") or code in _CONFIGURATION_CODES:
        return Cause.CONFIGURATION, False
    if step == "renewal_window":
        return Cause.CA, True
    if code and status not in (404, 410) and step in ("new_order", "answer", "finalize"):
        return Cause.NAME, True
    # A CA's replicas may not know an object that has just been created, so the order is kept.
    return (Cause.CA if step == "new_order" else Cause.ORDER), False
