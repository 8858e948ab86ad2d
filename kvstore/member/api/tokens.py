"""Tokens, which clients send instead of their password after logging in.

simple   Random letters plus the index of the log entry that granted the token on every member. Index 0 means that a
         member without a leader granted it locally. The token expires when it has not been used on this member for
         --auth-token-ttl, when the member restarts, or when the password changes.
jwt      Signed, so that members need not store it. It contains the user, the auth revision of the login and an expiry
         time. It expires at that time, or when the password changes.

Both kinds stand for an Identity (kvstore/member/state/auth/store.py). The replicated state decides whether the identity
is still valid.
"""

import json
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any, TypeGuard

lazy import jwt
lazy from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
lazy from cryptography.x509 import load_pem_x509_certificate

from kvstore import errors, log
from kvstore.member.state.auth.store import AuthStore, Identity
from kvstore.shared.durations import parse_duration

LETTERS = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ"
LETTER_COUNT = 16
SWEEP_EVERY_S = 1.0
VERIFIED_MAX = 10_000  # the size of the cache of verified JWTs
TTL_S = 300.0
LEEWAY_S = 60.0
"""How many seconds the clock of an application that issues its own tokens may be ahead."""
_FAMILIES = ("RS", "PS", "ES", "HS")
METHODS = (*(f"{family}{size}" for family in _FAMILIES for size in (256, 384, 512)), "EdDSA")


class TokenAhead(errors.InvalidAuthToken):
    """The token refers to a log index or auth revision that this member has not applied yet."""


class PasswordChanged(errors.InvalidAuthToken):
    """The user of an open stream has got a new password. A client that knows it can log in and resume."""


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

        etcd assumes that it issued any token with exactly one dot, and blocks the request until its log reaches the
        token's index. If clients were moved from this cluster to etcd (a cutover), etcd may never reach that index.
        etcd rejects a token with two dots immediately, so the client logs in again. All kvstore versions take the index
        from after the last dot, so they accept the extra dot."""
        letters = "".join(self.random.choice(LETTERS) for _ in range(LETTER_COUNT))
        return f"{letters[: LETTER_COUNT // 2]}.{letters[LETTER_COUNT // 2 :]}"

    def grant_locally(self, identity: Identity) -> str:
        """Returns a new token that only this member knows."""
        token = f"{self.new_letters()}.0"
        self.auth.tokens[token] = identity
        return token

    def identity(self, token: str) -> Identity:
        """Returns the token's identity and restarts its TTL. Raises InvalidAuthToken."""
        identity = self.auth.tokens.get(token)
        if identity is None:
            _, _, index = token.rpartition(".")
            # A log index has fewer than 20 digits, and int() rejects very long numbers.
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
        stale_tokens = [
            token for token, deadline in deadlines.items() if deadline <= now or token not in tokens
        ]
        for token in stale_tokens:
            tokens.pop(token, None)
            del deadlines[token]
        for token in tokens:
            deadlines.setdefault(token, now + self.ttl_s)


type Key = jwt.Key  # A dataclass evaluates the annotations of its fields, which would import PyJWT.


@dataclass(eq=False, repr=False)
class JwtTokens:
    """Signs and verifies JSON Web Tokens. If `sign_key` is None, this member can only verify. `wall_s` returns the Unix
    time in seconds."""

    auth: AuthStore
    verify_key: Key
    sign_key: Key | None
    ttl_s: float
    wall_s: Callable[[], float]
    _verified: dict[str, tuple[Identity, float]] = field(default_factory=dict)
    """A cache of the tokens whose signature is valid: token -> (identity, Unix time of expiry)."""

    @property
    def signs(self) -> bool:
        return self.sign_key is not None

    def sign(self, identity: Identity) -> str:
        """Returns a signed token. This takes a millisecond with a long RSA key, so call it in a thread."""
        claims = {
            "username": identity.user,
            "revision": identity.revision,
            "exp": int(self.wall_s() + self.ttl_s),
        }
        assert self.sign_key is not None, "the caller checks `signs`"
        return jwt.encode(claims, self.sign_key)

    def identity(self, token: str) -> Identity:
        """Returns the token's identity. Raises InvalidAuthToken, or AuthStoreOld if the user changed after login."""
        cache_entry = self._verified.get(token)
        if cache_entry is None:
            cache_entry = self._verify(token)
            if len(self._verified) >= VERIFIED_MAX:
                self._verified.clear()
            self._verified[token] = cache_entry
        identity, expires_at = cache_entry
        if expires_at <= self.wall_s():
            del self._verified[token]
            raise errors.InvalidAuthToken
        if identity.revision > self.auth.revision:
            raise TokenAhead
        if not self.auth.holds(identity):
            raise errors.AuthStoreOld
        return identity

    def _verify(self, token: str) -> tuple[Identity, float]:
        """Returns the identity and the expiry time. Accepts the same claims as etcd: username and revision are
        required, exp and nbf are checked if present, and other claims, such as the audience, are ignored. iat is the
        time of issue, not the start of validity (RFC 7519, 4.1.6)."""
        try:
            claims = json.loads(jwt.api_jws.decode(token, self.verify_key))
        except jwt.PyJWTError, ValueError, RecursionError:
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
        """Does nothing, because each token carries its own expiry time."""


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
    """Parses the value of --auth-token. Raises ValueError with the reason."""
    kind, *option_texts = text.split(",")
    options: dict[str, str] = {}
    for part in option_texts:
        name, equals, value = part.partition("=")
        if not equals or name in options or name not in ("sign-method", "pub-key", "priv-key", "ttl"):
            raise ValueError(f"invalid token option {part!r}")
        options[name] = value
    if kind == "simple":
        if options:
            raise ValueError("simple takes no options; --auth-token-ttl says how long a token lasts")
        return TokenOptions("simple")
    if kind != "jwt":
        raise ValueError("must be simple, or jwt with its options")
    method = options.get("sign-method", "")
    if method not in METHODS:
        raise ValueError(f"sign-method must be one of {', '.join(METHODS)}")
    public_file, private_file = options.get("pub-key", ""), options.get("priv-key", "")
    if not private_file and (method.startswith("HS") or not public_file):
        raise ValueError(
            "priv-key is missing" if method.startswith("HS") else "pub-key or priv-key is missing"
        )
    ttl_s = parse_duration(options["ttl"]) if "ttl" in options else TTL_S
    if ttl_s <= 0:
        raise ValueError("ttl must be positive")
    return TokenOptions("jwt", method, public_file, private_file, ttl_s)


def open_jwt(options: TokenOptions, auth: AuthStore, *, wall_s: Callable[[], float]) -> JwtTokens:
    """Reads the keys. Raises OSError, and ValueError for keys that do not match the method or each other."""
    public, private = _read_key_file(options.public_file), _read_key_file(options.private_file)
    sign_key: jwt.Key | None
    if options.method.startswith("HS"):
        recommended_bytes = int(options.method[2:]) // 8
        if not private:
            raise ValueError(f"{options.method} with {options.private_file}: the file is empty")
        if len(private) < recommended_bytes:
            log.warn(
                "the secret that signs tokens is short: anyone who guesses it can log in as any user",
                file=options.private_file,
                bytes=len(private),
                recommended_bytes=recommended_bytes,
            )
        # As in Go, a secret may look like a key file or JSON. That is safe, because the token cannot choose the method.
        # HMAC pads the secret with zeros itself. Doing it here keeps PyJWT from repeating the warning above.
        sign_key = verify_key = jwt.Key.from_secret(private.ljust(recommended_bytes, b"\0"), options.method)
    else:
        algorithm = jwt.get_algorithm_by_name(options.method)
        try:
            private_key: Any = algorithm.prepare_key(private) if private else None
            public_key = (
                algorithm.prepare_key(_public_key_pem(public)) if public else private_key.public_key()
            )
            if private_key is not None:
                probe = algorithm.sign(b"probe", private_key)
                if not algorithm.verify(b"probe", public_key, probe):
                    raise ValueError("pub-key does not match priv-key")
            sign_key = None if private_key is None else jwt.Key.load(private_key, options.method)
            verify_key = jwt.Key.load(public_key, options.method)
        except (jwt.PyJWTError, AttributeError, TypeError, ValueError) as error:
            files = ", ".join(path for path in (options.public_file, options.private_file) if path)
            raise ValueError(f"{options.method} with {files}: {error}") from None
    return JwtTokens(auth, verify_key=verify_key, sign_key=sign_key, ttl_s=options.ttl_s, wall_s=wall_s)


def _public_key_pem(pem: bytes) -> bytes:
    """Returns the public key of a certificate, or other PEM data unchanged. Raises ValueError."""
    if b"-----BEGIN CERTIFICATE-----" not in pem:
        return pem

    key = load_pem_x509_certificate(pem).public_key()
    return key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)


def _read_key_file(path: str) -> bytes:
    if not path:
        return b""
    with open(path, "rb") as file:
        return file.read()
