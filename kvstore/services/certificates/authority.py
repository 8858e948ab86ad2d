"""Sends ACME requests (RFC 8555 and RFC 9773) with certbot's `acme` library. This module runs only in the worker
process.

Each method is one short step that returns JSON values and never waits for the CA to finish. The issuer stores the
progress between steps, so that another proxy can continue an order.
"""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Iterator
from dataclasses import asdict
from datetime import datetime
from email.utils import parsedate_to_datetime
from typing import Any
from urllib.parse import urlsplit

import requests
from acme import challenges, client, errors, messages
from josepy import json_util, jwa, jwk

from kvstore.services.certificates import keys
from kvstore.services.certificates.secret import Secret
from kvstore.services.certificates.worker_process import AuthorityError, AuthoritySettings, Progress
from kvstore.version import VERSION

TIMEOUT_S = 20
MAX_ERROR_LENGTH = 500
_TEMPORARY_CODES = ("accountDoesNotExist", "badNonce", "rateLimited", "serverInternal")


class _Renewal(messages.NewOrder):
    """An order that names the certificate to be replaced. Such an order is exempt from Let's Encrypt's rate limits."""

    replaces: str = json_util.field("replaces", omitempty=True)


class Authority:
    """A connection to a CA, for use by one thread. `account` is always the encrypted key of the ACME account."""

    def __init__(self, settings: AuthoritySettings, secret: Secret) -> None:
        self._settings = settings
        self._secret = secret
        self._network = client.ClientNetwork(
            alg=jwa.ES256,
            verify_ssl=settings.ca_file or True,  # type: ignore[arg-type]  # requests also accepts a path
            user_agent=f"kvstore/{VERSION}",
            timeout=TIMEOUT_S,
        )
        self._network.session.hooks["response"].append(self._record_response)
        self._directory: messages.Directory | None = None
        self._logged_in_account = ""  # the account that is logged in
        self._status = 0  # the HTTP status of the last response
        self._retry_after_ms = 0  # the Retry-After header of the last response

    def new_key(self) -> str:
        return keys.new_key(self._secret)

    def new_order(self, account: str, name: str, replaces: str) -> str:
        """Returns the URL of a new order. `replaces` is the renewal ID of the current certificate, or ""."""
        identifiers = [messages.Identifier(typ=messages.IDENTIFIER_FQDN, value=name)]
        url = self._url("newOrder")
        if replaces and self._url("renewalInfo"):
            try:
                renewal = _Renewal(identifiers=identifiers, replaces=replaces)
                return self._post(account, url, renewal).headers["Location"]
            except (errors.ConflictError, messages.Error):
                # An earlier order has replaced the certificate, or the certificate belongs to another account.
                if self._status not in (400, 403, 404, 409):
                    raise
        return self._post(account, url, messages.NewOrder(identifiers=identifiers)).headers["Location"]

    def progress(self, account: str, url: str) -> Progress:
        """Returns the state of an order. Raises AuthorityError with the CA's reason if the order has failed."""
        order = self._order(account, url)
        status = order.status.name
        if status in ("pending", "invalid"):
            authorization = self._post(account, order.authorizations[0]).json()
            http_challenges = [
                offer for offer in authorization.get("challenges", ()) if offer["type"] == "http-01"
            ]
            if status == "invalid" or authorization["status"] not in ("pending", "valid"):
                problems = [
                    messages.Error.from_json(offer["error"]) for offer in http_challenges if "error" in offer
                ]
                problem = problems[0] if problems else order.error
                raise AuthorityError(
                    _describe(problem) if problem else "the order has expired", is_final=True
                )
            if authorization["status"] == "pending":
                if not http_challenges:
                    raise AuthorityError("the CA offers no HTTP challenge for this name", is_final=True)
                if http_challenges[0]["status"] == "pending":
                    challenge = challenges.HTTP01.from_json(http_challenges[0])
                    response = challenge.validation(self._network.key)
                    return Progress("challenged", http_challenges[0]["url"], response, self._retry_after_ms)
        return Progress(status, "", "", self._retry_after_ms)

    def answer(self, account: str, challenge_url: str) -> None:
        """Asks the CA to validate a challenge."""
        self._post(account, challenge_url, challenges.HTTP01Response())

    def finalize(self, account: str, url: str, name: str, key: str) -> None:
        request = keys.signing_request(name, keys.decrypt(key, self._secret))
        self._post(account, self._order(account, url).finalize, messages.CertificateRequest(csr=request))

    def download(self, account: str, url: str, key: str) -> dict[str, Any]:
        """Downloads the certificate of a valid order, and returns the fields of its Certificate record."""
        chain = self._post(account, self._order(account, url).certificate).content
        try:
            now_ms = time.time_ns() // 10**6
            _, certificate = keys.describe(chain, keys.decrypt(key, self._secret), self._secret, now_ms)
            return asdict(certificate)
        except ValueError as error:
            raise AuthorityError(f"the CA's certificate is unusable: {error}", is_final=True) from None

    def renewal_window(self, renewal_id: str) -> tuple[list[int], int]:
        """Returns the suggested renewal window, and the milliseconds to wait before asking again. The window is [start,
        end] in milliseconds of Unix time, or [] if the CA has no renewal information.
        """
        if not (url := self._url("renewalInfo")):
            return [], 0
        window = self._network.get(f"{url.rstrip('/')}/{renewal_id}").json()["suggestedWindow"]
        times = [int(datetime.fromisoformat(window[name]).timestamp() * 1000) for name in ("start", "end")]
        return times, self._retry_after_ms

    @contextlib.contextmanager
    def errors(self) -> Iterator[None]:
        """Converts every failure of a step to AuthorityError."""
        self._status = self._retry_after_ms = 0
        host = urlsplit(self._settings.directory_url).netloc
        try:
            yield
        except AuthorityError:
            raise
        except messages.Error as error:
            self._logged_in_account = ""
            is_final = error.code not in _TEMPORARY_CODES and self._status < 500 and self._status != 429
            raise AuthorityError(_describe(error), is_final, self._retry_after_ms) from None
        except Exception as error:
            # The library reports network failures and malformed responses with many types of exception.
            if isinstance(error, requests.Timeout):
                reason = f"{host} did not respond within {TIMEOUT_S} s"
            elif isinstance(error, requests.RequestException) and not isinstance(error, ValueError):
                reason = f"cannot connect to {host}: {_root_cause(error)}"
            elif self._status >= 400:
                reason = f"{host} responded with HTTP status {self._status}"
            else:
                reason = f"unexpected response from {host}: {error}"
            is_gone = self._status in (404, 410) and self._directory is not None
            raise AuthorityError(_printable(reason), is_gone, self._retry_after_ms) from None

    def _url(self, name: str) -> str:
        """Returns a URL from the CA's directory, or "" if the directory lacks it."""
        if self._directory is None:
            self._directory = client.ClientV2.get_directory(self._settings.directory_url, self._network)
        return str(getattr(self._directory, name, ""))

    def _order(self, account: str, url: str) -> Any:
        return messages.Order.from_json(self._post(account, url).json())

    def _post(self, account: str, url: str, payload: Any = None) -> requests.Response:
        if account != self._logged_in_account:
            self._log_in(account)
        return self._network.post(url, payload, new_nonce_url=self._url("newNonce"))

    def _log_in(self, account: str) -> None:
        """Creates the account, or finds it if the CA already knows its key."""
        network = self._network
        network.key, network.account = jwk.JWKEC(key=keys.decrypt(account, self._secret)), None
        request = messages.NewRegistration.from_data(email=self._settings.email, terms_of_service_agreed=True)
        response = network.post(self._url("newAccount"), request, new_nonce_url=self._url("newNonce"))
        uri = response.headers["Location"]
        network.account = messages.RegistrationResource(body=messages.Registration(), uri=uri)
        self._logged_in_account = account

    def _record_response(self, response: requests.Response, **_: object) -> None:
        """Records the status and the Retry-After header, which the library's exceptions omit."""
        self._status, self._retry_after_ms = response.status_code, 0
        value = response.headers.get("Retry-After", "")
        with contextlib.suppress(ValueError):
            seconds = (
                int(value) if value.isdigit() else parsedate_to_datetime(value).timestamp() - time.time()
            )
            self._retry_after_ms = max(int(seconds * 1000), 0)


def _describe(problem: Any) -> str:
    """Returns an ACME problem in one line, such as "dns: no valid A records found for shop.example"."""
    detail = problem.subproblems[0].detail if problem.subproblems else problem.detail
    return _printable(
        f"{problem.typ.rpartition(':')[2]}: {detail or problem.description or 'no reason given'}"
    )


def _root_cause(error: BaseException) -> str:
    while (cause := error.__cause__ or error.__context__) is not None:
        error = cause
    return getattr(error, "verify_message", "") or getattr(error, "strerror", "") or str(error)


def _printable(text: str) -> str:
    """Removes control characters, because a CA's error quotes whatever the validated host has responded."""
    return re.sub(r"[^ -~]+", " ", text)[:MAX_ERROR_LENGTH]
