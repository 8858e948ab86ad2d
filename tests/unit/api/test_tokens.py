"""How long each kind of token is valid."""

import base64
import hmac
import json
import re
from random import Random

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)

from kvstore import errors
from kvstore.member.api.tokens import METHODS, SimpleTokens, TokenAhead, TokenOptions, open_jwt, parse_options
from kvstore.member.state.auth.store import AuthStore, Identity
from kvstore.pb.internal_pb2 import UserRecord
from tools.launcher.certificates import Authority

IDENTITY = Identity("u", 3)
SECRET = b"0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef"


class Clock:
    now = 1000.0

    def __call__(self):
        return self.now


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def auth():
    auth = AuthStore()
    auth.enabled, auth.revision = True, 5
    auth.users["u"] = UserRecord(changed_revision=3)
    return auth


# Simple tokens


@pytest.fixture
def simple(auth, clock):
    auth.tokens["abc.7"] = IDENTITY
    return SimpleTokens(auth, applied_index=lambda: 10, ttl_s=300, now=clock, random=Random(1))


@pytest.mark.parametrize("uses", [0, 5])
def test_token_expires_when_it_was_not_used_for_its_ttl(simple, auth, clock, uses):
    simple.tick()
    for _ in range(uses):
        clock.now += 299
        assert simple.identity("abc.7") == IDENTITY
        simple.tick()
    clock.now += 299
    simple.tick()
    assert auth.tokens
    clock.now += 1
    with pytest.raises(errors.InvalidAuthToken):
        simple.identity("abc.7")
    assert auth.tokens, "the token expires before tick() removes it"
    simple.tick()
    assert auth.tokens == {}


def test_token_ends_with_a_change_of_its_user_only(simple, auth):
    auth.revision += 1
    auth.users["v"] = UserRecord(changed_revision=6)
    assert simple.identity("abc.7") == IDENTITY
    auth.users["u"].changed_revision = 6
    with pytest.raises(errors.InvalidAuthToken):
        simple.identity("abc.7")


def test_malformed_tokens(simple):
    for text in ("", "abc", "abc.", "abc.10", ".", "abc.-1", "abc.99999999999999999999999", "abc.\u0663"):
        with pytest.raises(errors.InvalidAuthToken) as raised:
            simple.identity(text)
        assert not isinstance(raised.value, TokenAhead), text
    with pytest.raises(TokenAhead):
        simple.identity("abc.11")


def test_tokens_are_random_letters(simple):
    tokens = {simple.new_letters() for _ in range(100)}
    assert len(tokens) == 100
    assert all(re.fullmatch(r"[a-zA-Z]{8}\.[a-zA-Z]{8}", token) for token in tokens)
    with pytest.raises(TokenAhead):
        simple.identity(f"{tokens.pop()}.11")


# JWT


def write_keys(directory, method):
    if method.startswith("ES"):
        private = ec.generate_private_key(ec.SECP256R1())
    else:
        private = rsa.generate_private_key(65537, 2048)
    secret, public = directory / f"{method}.key", directory / f"{method}.pub"
    secret.write_bytes(private.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    public.write_bytes(private.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo))
    return TokenOptions("jwt", method, str(public), str(secret), 60)


@pytest.fixture
def options(tmp_path):
    (tmp_path / "secret").write_bytes(SECRET)
    return TokenOptions("jwt", "HS256", "", str(tmp_path / "secret"), 60)


def open_tokens(options, auth, clock):
    return open_jwt(options, auth, wall_s=clock)


@pytest.mark.parametrize("method", ["RS256", "PS256", "ES256"])
def test_jwt_is_verified_with_the_public_key(tmp_path, auth, clock, method):
    options = write_keys(tmp_path, method)
    signer = open_tokens(options, auth, clock)
    reader = open_tokens(TokenOptions("jwt", method, options.public_file), auth, clock)
    token = signer.sign(IDENTITY)
    assert signer.identity(token) == reader.identity(token) == IDENTITY
    assert signer.signs and not reader.signs
    claims = jwt.decode(token, options={"verify_signature": False})
    assert claims == {"username": "u", "revision": 3, "exp": 1060}


def test_jwt_ends_with_its_ttl_or_a_changed_password(options, auth, clock):
    tokens = open_tokens(options, auth, clock)
    token = tokens.sign(IDENTITY)
    assert tokens.identity(token) == IDENTITY
    auth.revision = 9
    assert tokens.identity(token) == IDENTITY, "a change to another user does not matter"
    auth.users["u"].changed_revision = 9
    with pytest.raises(errors.AuthStoreOld):
        tokens.identity(token)
    token = tokens.sign(Identity("u", 9))
    auth.min_valid_revision = 10
    with pytest.raises(errors.AuthStoreOld):
        tokens.identity(token)
    auth.min_valid_revision = 0
    assert tokens.identity(token)
    clock.now += 60
    for _ in range(2):
        with pytest.raises(errors.InvalidAuthToken):
            tokens.identity(token)
    with pytest.raises(TokenAhead):
        tokens.identity(tokens.sign(Identity("u", 10)))


def test_forged_jwts_are_refused(options, auth, clock):
    tokens = open_tokens(options, auth, clock)
    claims = {"username": "u", "revision": 4, "exp": 2000}
    head, body, signature = tokens.sign(IDENTITY).split(".")
    other_body = jwt.encode({**claims, "username": "root"}, jwt.Key.from_secret(SECRET, "HS256")).split(".")[
        1
    ]
    forged = [
        jwt.encode(claims, jwt.Key.from_secret(b"another" * 10, "HS256")),
        jwt.encode(claims, jwt.Key.from_secret(SECRET, "HS512")),
        jwt.encode(claims, None, "none"),
        f"{head}.{other_body}.{signature}",
        f"{head}.{body}.",
        "no token",
    ]
    for wrong in ({"username": 7}, {"username": None}, {"revision": "4"}, {"revision": None}, {"nbf": 1061}):
        forged.append(jwt.encode({**claims, **wrong}, jwt.Key.from_secret(SECRET, "HS256")))
    forged.append(jwt.encode({**claims, "exp": "never"}, jwt.Key.from_secret(SECRET, "HS256")))
    assert tokens.identity(jwt.encode(claims, jwt.Key.from_secret(SECRET, "HS256"))) == Identity("u", 4)
    del claims["exp"]  # "exp" is optional, and other claims are ignored (RFC 7519, 4)
    claims |= {"aud": "etcd", "iss": "ci", "sub": 7, "jti": 8, "iat": 9000, "nbf": 1050}
    token = jwt.PyJWS().encode(json.dumps(claims).encode(), jwt.Key.from_secret(SECRET, "HS256"))
    assert tokens.identity(token) == Identity("u", 4)
    for token in forged:
        with pytest.raises(errors.InvalidAuthToken):
            tokens.identity(token)


# --auth-token


def test_options():
    assert parse_options("simple") == TokenOptions("simple")
    text = "jwt,pub-key=/p,priv-key=/k,sign-method=ES384,ttl=10m"
    assert parse_options(text) == TokenOptions("jwt", "ES384", "/p", "/k", 600)
    assert parse_options("jwt,priv-key=/k,sign-method=HS256").ttl_s == 300
    assert "EdDSA" in METHODS and len(METHODS) == 13


@pytest.mark.parametrize(
    "text",
    [
        "",
        "none",
        "simple,ttl=5m",
        "jwt",
        "jwt,sign-method=none,priv-key=/k",
        "jwt,sign-method=RS256",
        "jwt,sign-method=HS256,pub-key=/p",
        "jwt,sign-method=RS256,pub-key=/p,pub-key=/q",
        "jwt,sign-method=RS256,pub-key=/p,colour=red",
        "jwt,sign-method=RS256,pub-key=/p,ttl=soon",
        "jwt,sign-method=RS256,pub-key=/p,ttl=0",
    ],
)
def test_invalid_options(text):
    with pytest.raises(ValueError):
        parse_options(text)


def test_wrong_key_files(tmp_path, auth, clock):
    (tmp_path / "other").mkdir()
    rsa_keys, other_rsa_keys = write_keys(tmp_path, "RS256"), write_keys(tmp_path / "other", "RS256")
    ec_keys = write_keys(tmp_path, "ES256")
    (tmp_path / "junk").write_text("junk")
    mixed = TokenOptions("jwt", "RS256", rsa_keys.public_file, other_rsa_keys.private_file)
    for options in (
        mixed,
        TokenOptions("jwt", "RS256", ec_keys.public_file, ec_keys.private_file),
        TokenOptions("jwt", "RS256", str(tmp_path / "junk")),
        TokenOptions("jwt", "ES256", rsa_keys.public_file),
    ):
        with pytest.raises(ValueError, match=options.method):
            open_tokens(options, auth, clock)
    with pytest.raises(OSError, match="nowhere"):
        open_tokens(TokenOptions("jwt", "RS256", str(tmp_path / "nowhere")), auth, clock)


def test_certificate_as_public_key(tmp_path, auth, clock):
    pair = Authority(tmp_path).issue("tokens")
    tokens = open_tokens(TokenOptions("jwt", "ES256", str(pair.cert), str(pair.key)), auth, clock)
    assert tokens.identity(tokens.sign(IDENTITY)) == IDENTITY


@pytest.mark.parametrize("secret", [b"short\n", b"-----BEGIN PRIVATE KEY-----\n", b'{"k": "secret"}'])
def test_hmac_with_any_secret(tmp_path, auth, clock, secret):
    (tmp_path / "secret").write_bytes(secret)
    tokens = open_tokens(TokenOptions("jwt", "HS256", "", str(tmp_path / "secret")), auth, clock)
    assert tokens.identity(tokens.sign(IDENTITY)) == IDENTITY
    signed, _, signature = tokens.sign(IDENTITY).encode().rpartition(b".")
    assert base64.urlsafe_b64decode(signature) == hmac.digest(secret, signed, "sha256")
    (tmp_path / "secret").write_bytes(b"")
    with pytest.raises(ValueError, match="empty"):
        open_tokens(TokenOptions("jwt", "HS256", "", str(tmp_path / "secret")), auth, clock)
