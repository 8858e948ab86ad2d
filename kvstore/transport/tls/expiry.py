"""Finds out when the certificates of a member expire, and logs warnings before they do."""

import os
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Final, NamedTuple

from kvstore import log
from kvstore.transport.tls.der import first_to_expire
from kvstore.transport.tls.settings import TlsSettings

DAY_S: Final = 86400
WARNING_S: Final = 30 * DAY_S
"""How long before its expiry a certificate is reported. The shipped alert and the console use the same period."""


class Expiry(NamedTuple):
    """The certificate that expires first among those in one file."""

    side: str  # "client" or "peer"
    kind: str  # "certificate" for the member's own certificate and its chain, "ca" for the trusted CAs
    file: str
    common_name: str
    not_after_s: float  # Unix time


def read_expiries(settings: TlsSettings) -> tuple[Expiry, ...]:
    """Returns an Expiry for each certificate file of one side. This blocks. A file whose dates cannot be read is logged
    and left out, because OpenSSL alone decides whether a file is usable."""
    files = [
        ("certificate", settings.cert_file),
        ("certificate", settings.client_cert_file),
        ("ca", settings.trusted_ca_file),
    ]
    expiries = []
    for kind, path in dict.fromkeys(files):
        if not os.path.isfile(path):  # unset, or a pipe, which can be read only once
            continue
        try:
            with open(path, "rb") as file:
                not_after_s, common_name = first_to_expire(file.read())
        except (OSError, ValueError) as error:
            log.warn("cannot read the expiry date of a TLS certificate", file=path, error=str(error))
        else:
            name = os.fsencode(path).decode(errors="backslashreplace")  # metrics and protobuf need UTF-8
            expiries.append(Expiry(settings.side, kind, name, common_name, not_after_s))
    return tuple(expiries)


class ExpiryLog:
    """Logs a certificate when it enters the warning period, when it expires, and once a day until it is replaced."""

    def __init__(self, *, is_self_signed: bool) -> None:
        self._is_self_signed = is_self_signed
        self._logged_at: dict[tuple[Expiry, bool], float] = {}  # by (certificate, has expired)

    def check(self, expiries: Iterable[Expiry], now: float) -> None:
        """Logs each expiring or expired certificate that has not been logged in the last day. `now` is the Unix
        time."""
        self._logged_at = {
            key: logged_at for key, logged_at in self._logged_at.items() if 0 <= now - logged_at < DAY_S
        }
        for expiry in expiries:
            left_s = expiry.not_after_s - now
            if left_s < WARNING_S and (key := (expiry, left_s < 0)) not in self._logged_at:
                self._logged_at[key] = now
                self._log(expiry, left_s)

    def _log(self, expiry: Expiry, left_s: float) -> None:
        if expiry.kind == "ca":
            description, remedy = (
                "trusted CA certificate",
                "rotate the CA, or remove it from the file if it is unused",
            )
        elif self._is_self_signed:
            description, remedy = "self-signed TLS certificate", "delete the file and restart the member"
        else:
            description, remedy = "TLS certificate", "renew it; the new file is loaded without a restart"
        fields = {
            "side": expiry.side,
            "file": expiry.file,
            "common_name": expiry.common_name,
            "not_after": f"{datetime.fromtimestamp(expiry.not_after_s, UTC):%Y-%m-%dT%H:%M:%SZ}",
            "remedy": remedy,
        }
        if left_s < 0:
            log.error(f"{description} has expired", **fields)
        else:
            log.warn(f"{description} expires soon", days_left=int(left_s // DAY_S), **fields)
