"""Tokens, which clients send instead of their password after logging in.

simple   random letters and the index of the log entry that granted it to every member; 0: a member without a leader
         granted it, for itself. Expires when it has not been used on this member for --auth-token-ttl, when the member
         restarts, or when the password changes.
jwt      signed, so that members need not store it. Has the user, the auth revision of the login, and an expiry time.
         Expires then, or when the password changes.

Both stand for an Identity (kvstore/member/state/auth/store.py). The replicated state decides whether that is still
valid.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import TYPE_CHECKING, Any, TypeGuard

from kvstore import errors, log
from kvstore.member.state.auth.store import AuthStore, Identity
from kvstore.shared.durations import parse_duration

if TYPE_CHECKING:
    from jwt import PyJWS

LETTERS = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ"
LETTER_COUNT = 16
SWEEP_EVERY_S = 1.0
VERIFIED_MAX = 10_000
TTL_S = 300.0
LEEWAY_S = 60.0
"""So far may the clock of a program that makes its own tokens be ahead."""
_FAMILIES = ("RS", "PS", "ES", "HS")
METHODS = (*(f"{family}{size}" for family in _FAMILIES for size in (256, 384, 512)), "EdDSA")


class TokenAhead(errors.InvalidAuthToken):
    """The token is newer than what this member has applied."""


@dataclass(eq=False, repr=False)
class SimpleTokens:
    """Finds the users of the tokens in AuthStore.tokens, and lets unused tokens expire."""

    auth: AuthStore
    applied_index: Callable[[], int]
    ttl_s: float
    now: Callable[[], float]
    random: Random  # unpredictable, except in simulations
    _deadlines: dict[str, float] = field(default_factory=dict)
    _sweep_at: float = 0.0

    def new_letters(self) -> str:
        """Returns the random part of a new token, which has a dot in the middle.

        etcd takes a token with exactly one dot for its own, and blocks the request until its log reaches the token's
        index. After a cutover, that may never happen. It rejects a token with two dots immediately, so the client logs
        in again. Members of every version read the index after the last dot."""
        letters = "".join(self.random.choice(LETTERS) for _ in range(LETTER_COUNT))
        return f"{letters[: LETTER_COUNT // 2]}.{letters[LETTER_COUNT // 2 :]}"

    def grant_here(self, identity: Identity) -> str:
        """Returns a new token that only this member knows."""
        token = f"{self.new_letters()}.0"
        self.auth.tokens[token] = identity
        return token

    def identity(self, token: str) -> Identity:
        """The token's user. Restarts its time to live. Raises InvalidAuthToken."""
        identity = self.auth.tokens.get(token)
        if identity is None:
            _, _, index = token.rpartition(".")
            if index.isdecimal() and len(index) < 20 and int(index) > self.applied_index():
                raise TokenAhead
            raise errors.InvalidAuthToken
        now = self.now()
        if self._deadlines.get(token, now + 1) <= now or not self.auth.holds(identity):
            raise errors.InvalidAuthToken
        self._deadlines[token] = now + self.ttl_s
        return identity

    def tick(self) -> None:
        """Starts the time to live of new tokens, and removes expired ones."""
        now, tokens, deadlines = self.now(), self.auth.tokens, self._deadlines
        if now < self._sweep_at:
            return
        self._sweep_at = now + SWEEP_EVERY_S
        for token in [each for each, deadline in deadlines.items() if deadline <= now or each not in tokens]:
            tokens.pop(token, None)
            del deadlines[token]
        for token in tokens:
            deadlines.setdefault(token, now + self.ttl_s)


@dataclass(eq=False, repr=False)
class JwtTokens:
    """sign_key None: this member verifies tokens but cannot create them. wall_s: returns seconds since 1970."""

    auth: AuthStore
    method: str
    signatures: PyJWS
    verify_key: Any
    sign_key: Any
    ttl_s: float
    wall_s: Callable[[], float]
    _verified: dict[str, tuple[Identity, float]] = field(default_factory=dict)

    @property
    def signs(self) -> bool:
        return self.sign_key is not None

    def sign(self, identity: Identity) -> str:
        """Takes a millisecond with a long RSA key, so call it in a thread."""
        claims = {
            "username": identity.user,
            "revision": identity.revision,
            "exp": int(self.wall_s() + self.ttl_s),
        }
        return self.signatures.encode(json.dumps(claims).encode(), self.sign_key, self.method)

    def identity(self, token: str) -> Identity:
        """The token's user. Raises InvalidAuthToken, or AuthStoreOld if the user has changed since."""
        known = self._verified.get(token)
        if known is None:
            known = self._verify(token)
            if len(self._verified) >= VERIFIED_MAX:
                self._verified.clear()
            self._verified[token] = known
        identity, ends_at = known
        if ends_at <= self.wall_s():
            del self._verified[token]
            raise errors.InvalidAuthToken
        if identity.revision > self.auth.revision:
            raise TokenAhead
        if not self.auth.holds(identity):
            raise errors.AuthStoreOld
        return identity

    def _verify(self, token: str) -> tuple[Identity, float]:
        """(identity, expiry). Accepts the same claims as etcd: username and revision are required, exp and nbf are
        checked if they are there, and other claims, such as the audience, are ignored. iat says when the token was
        made, not from when on it is valid (RFC 7519, 4.1.6)."""
        import jwt

        try:
            claims = json.loads(self.signatures.decode(token, self.verify_key, [self.method]))
        except (jwt.PyJWTError, ValueError, RecursionError):
            raise errors.InvalidAuthToken from None
        if not isinstance(claims, dict):
            raise errors.InvalidAuthToken
        user, revision = claims.get("username"), claims.get("revision")
        if not isinstance(user, str) or not _is_number(revision) or revision < 0:
            raise errors.InvalidAuthToken
        times = {name: claims[name] for name in ("exp", "nbf") if claims.get(name) is not None}
        if not all(map(_is_number, times.values())):
            raise errors.InvalidAuthToken
        if times.get("nbf", 0) > self.wall_s() + LEEWAY_S:
            raise errors.InvalidAuthToken
        return Identity(user, int(revision)), float(times.get("exp", "inf"))

    def tick(self) -> None:
        """Nothing expires here: each token has its expiry time."""


def _is_number(value: object) -> TypeGuard[float]:
    return isinstance(value, int | float) and math.isfinite(value)


Tokens = SimpleTokens | JwtTokens


@dataclass(frozen=True)
class TokenOptions:
    """The parsed --auth-token: "simple", or "jwt,sign-method=…,pub-key=FILE,priv-key=FILE,ttl=DURATION"."""

    kind: str
    method: str = ""
    public_file: str = ""
    private_file: str = ""
    ttl_s: float = TTL_S


def parse_options(text: str) -> TokenOptions:
    """Raises ValueError with the reason."""
    kind, *rest = text.split(",")
    given: dict[str, str] = {}
    for part in rest:
        name, equals, value = part.partition("=")
        if not equals or name in given or name not in ("sign-method", "pub-key", "priv-key", "ttl"):
            raise ValueError(f"invalid token option {part!r}")
        given[name] = value
    if kind == "simple":
        if given:
            raise ValueError("simple takes no options; --auth-token-ttl says how long a token lasts")
        return TokenOptions("simple")
    if kind != "jwt":
        raise ValueError("must be simple, or jwt with its options")
    method = given.get("sign-method", "")
    if method not in METHODS:
        raise ValueError(f"sign-method must be one of {', '.join(METHODS)}")
    public_file, private_file = given.get("pub-key", ""), given.get("priv-key", "")
    if not private_file and (method.startswith("HS") or not public_file):
        raise ValueError(
            "priv-key is missing" if method.startswith("HS") else "pub-key or priv-key is missing"
        )
    ttl_s = parse_duration(given["ttl"]) if "ttl" in given else TTL_S
    if ttl_s <= 0:
        raise ValueError("ttl must be positive")
    return TokenOptions("jwt", method, public_file, private_file, ttl_s)


def open_jwt(options: TokenOptions, auth: AuthStore, *, wall_s: Callable[[], float]) -> JwtTokens:
    """Reads the keys. Raises OSError, and ValueError for keys that do not fit. Imports PyJWT only here, because it
    loads all of `cryptography`."""
    import jwt

    public, private = _content(options.public_file), _content(options.private_file)
    sign_key: Any
    verify_key: Any
    if options.method.startswith("HS"):
        signatures = _hmac_signatures(options.method)
        sign_key = verify_key = private
        bytes_wanted = int(options.method[2:]) // 8
        if not private:
            raise ValueError(f"{options.method} with {options.private_file}: the file is empty")
        if len(private) < bytes_wanted:
            log.warn(
                "the secret that signs tokens is short: whoever guesses it can log in as anybody",
                file=options.private_file,
                bytes=len(private),
                recommended_bytes=bytes_wanted,
            )
    else:
        signatures = jwt.PyJWS([options.method])
        algorithm = jwt.get_algorithm_by_name(options.method)
        try:
            sign_key = algorithm.prepare_key(private) if private else None
            verify_key = algorithm.prepare_key(_bare_key(public)) if public else sign_key.public_key()
            if sign_key is not None:
                probe = algorithm.sign(b"probe", sign_key)
                if not algorithm.verify(b"probe", verify_key, probe):
                    raise ValueError("pub-key and priv-key do not belong together")
        except (jwt.PyJWTError, AttributeError, TypeError, ValueError) as error:
            files = ", ".join(each for each in (options.public_file, options.private_file) if each)
            raise ValueError(f"{options.method} with {files}: {error}") from None
    return JwtTokens(
        auth,
        method=options.method,
        signatures=signatures,
        verify_key=verify_key,
        sign_key=sign_key,
        ttl_s=options.ttl_s,
        wall_s=wall_s,
    )


def _hmac_signatures(method: str) -> PyJWS:
    """HMAC signatures with any secret, as in Go. PyJWT refuses secrets that look like a key file or JSON, which is a
    risk only if the token's header may choose the method; here --auth-token decides."""
    import jwt
    from jwt.algorithms import HMACAlgorithm

    class AnySecret(HMACAlgorithm):
        def prepare_key(self, key: str | bytes) -> bytes:
            return key.encode() if isinstance(key, str) else key

        def check_key_length(self, key: bytes) -> str | None:
            return None

    signatures = jwt.PyJWS([method])
    signatures.unregister_algorithm(method)
    signatures.register_algorithm(method, AnySecret(getattr(HMACAlgorithm, f"SHA{method[2:]}")))
    return signatures


def _bare_key(pem: bytes) -> bytes:
    """The public key of a certificate; other PEM data unchanged. Raises ValueError."""
    if b"-----BEGIN CERTIFICATE-----" not in pem:
        return pem
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
    from cryptography.x509 import load_pem_x509_certificate

    key = load_pem_x509_certificate(pem).public_key()
    return key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)


def _content(path: str) -> bytes:
    if not path:
        return b""
    with open(path, "rb") as file:
        return file.read()
