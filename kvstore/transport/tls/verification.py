"""TLS contexts that accept the same certificates as Go, and therefore as etcd and its clients.

Python's ssl module treats a certificate's common name as a host name if there is no subject alternative name. Go does
not, and RFC 9525 forbids it.

OpenSSL is stricter than Go in two ways:

  - If several trusted CAs have the same name, as during a CA rotation, it tries only the first. Go tries each.
  - It requires a key usage that suits TLS, and does not recognize anyExtendedKeyUsage. Go checks only the extended
    key usage (RFC 5280 4.2.1.12).

The ssl module cannot change either behavior, but OpenSSL has callbacks for both. This module sets the callbacks through
ctypes, in the library that the ssl module uses. In a Python with statically linked OpenSSL that library cannot be
reached, and OpenSSL's own rules apply.
"""

import atexit
import contextlib
import ctypes
import functools
import ssl
import threading
from collections.abc import Callable, Iterator
lazy import _ssl

_STORE_CLASS = 4  # CRYPTO_EX_INDEX_X509_STORE
_COMMON_NAME = 13  # NID_commonName
_OK, _INVALID_PURPOSE = 0, 26  # X509_V_OK, X509_V_ERR_INVALID_PURPOSE
_NO_EXTENDED_USAGE, _ANY_USAGE = 0xFFFF_FFFF, 0x100  # of X509_get_extended_key_usage
_USAGE = {ssl.PROTOCOL_TLS_SERVER: 0x2, ssl.PROTOCOL_TLS_CLIENT: 0x1}
"""The extended key usage that the other side's certificate needs, by our side's protocol: XKU_SSL_CLIENT for a server,
XKU_SSL_SERVER for a client."""

_pointer, _int = ctypes.c_void_p, ctypes.c_int
_StoreCreatedCallback = ctypes.CFUNCTYPE(None, _pointer, _pointer, _pointer, _int, ctypes.c_long, _pointer)
_CheckIssuedCallback = ctypes.CFUNCTYPE(_int, _pointer, _pointer, _pointer)
_VerifyCallback = ctypes.CFUNCTYPE(_int, _int, _pointer)


class _OpenSsl:
    """The OpenSSL library and our callbacks, which must stay alive because OpenSSL holds pointers to them. The
    constructor raises AttributeError or OSError if the library is not accessible."""

    def __init__(self) -> None:
        self._library = ctypes.CDLL(_ssl.__file__)  # also resolves symbols of the libraries that _ssl links
        self._x509_check_issued = self._function("X509_check_issued", _int, _pointer, _pointer)
        self._x509_verify = self._function("X509_verify", _int, _pointer, _pointer)
        self._public_key = self._function("X509_get0_pubkey", _pointer, _pointer)
        self._extended_usage = self._function("X509_get_extended_key_usage", ctypes.c_uint32, _pointer)
        self._error = self._function("X509_STORE_CTX_get_error", _int, _pointer)
        self._set_error = self._function("X509_STORE_CTX_set_error", None, _pointer, _int)
        self._certificate = self._function("X509_STORE_CTX_get_current_cert", _pointer, _pointer)
        self._leaf = self._function("X509_STORE_CTX_get0_cert", _pointer, _pointer)
        self._subject = self._function("X509_get_subject_name", _pointer, _pointer)
        self._name_text = self._function("X509_NAME_get_text_by_NID", _int, _pointer, _int, _pointer, _int)
        self._set_check_issued = self._function(
            "X509_STORE_set_check_issued", None, _pointer, _CheckIssuedCallback
        )
        self._set_verify_callback = self._function(
            "X509_STORE_set_verify_cb", None, _pointer, _VerifyCallback
        )
        self._mark_errors = self._function("ERR_set_mark", _int)
        self._drop_errors = self._function("ERR_pop_to_mark", _int)
        self._check_issued = _CheckIssuedCallback(self._has_issued)
        self._verify_callbacks = {
            protocol: _VerifyCallback(self._verifier(usage)) for protocol, usage in _USAGE.items()
        }
        self._thread_local = threading.local()
        self._store_created_callback = _StoreCreatedCallback(self._record_store)
        # The ssl module does not expose a context's certificate store. Registering an ex_data index makes OpenSSL call
        # back with the address of every store that it creates.
        register = self._function(
            "CRYPTO_get_ex_new_index",
            *(_int, _int, ctypes.c_long, _pointer, _StoreCreatedCallback, _pointer, _pointer),
        )
        unregister = self._function("CRYPTO_free_ex_index", _int, _int, _int)
        atexit.register(
            unregister,
            _STORE_CLASS,
            register(_STORE_CLASS, 0, None, self._store_created_callback, None, None),
        )

    def _function(self, name: str, result: object, *arguments: object) -> Callable[..., int]:
        function = self._library[name]
        function.restype, function.argtypes = result, arguments  # type: ignore[assignment]
        return function

    def context(self, protocol: ssl._SSLMethod) -> ssl.SSLContext:
        with self._collect_new_stores() as stores:
            context = ssl.SSLContext(protocol)
        assert len(stores) == 1, f"{len(stores)} certificate stores in a new context"
        self._set_check_issued(stores[0], self._check_issued)
        self._set_verify_callback(stores[0], self._verify_callbacks[protocol])
        return context

    @contextlib.contextmanager
    def _collect_new_stores(self) -> Iterator[list[int]]:
        """Collects the addresses of the certificate stores that this thread creates inside the `with` block."""
        self._thread_local.stores = stores = list[int]()
        try:
            yield stores
        finally:
            self._thread_local.stores = None

    def _record_store(self, store: int, *_: object) -> None:
        stores = getattr(self._thread_local, "stores", None)
        if stores is not None:
            stores.append(store)

    def _has_issued(self, verification: int, certificate: int, issuer: int) -> int:
        """Whether the issuer has signed the certificate. OpenSSL's default compares only names."""
        if self._x509_check_issued(issuer, certificate) != _OK:
            return 0
        self._mark_errors()
        has_signed = self._x509_verify(certificate, self._public_key(issuer)) == 1
        self._drop_errors()  # otherwise the ssl module would report them as a failed handshake
        return int(has_signed)

    def _verifier(self, required_usage: int) -> Callable[[int, int], int]:
        def verified(is_good: int, verification: int) -> int:
            """Called with the result for each certificate. Returns 1 to accept it."""
            if is_good:
                return is_good
            name = ctypes.create_string_buffer(256)
            self._name_text(self._subject(self._leaf(verification)), _COMMON_NAME, name, len(name))
            _rejected.name = name.value.decode(errors="replace")
            if self._error(verification) != _INVALID_PURPOSE:
                return 0
            usage = self._extended_usage(self._certificate(verification))
            if usage != _NO_EXTENDED_USAGE and not usage & (required_usage | _ANY_USAGE):
                return 0
            self._set_error(verification, _OK)
            return 1

        return verified


@functools.cache
def _openssl() -> _OpenSsl | None:
    try:
        return _OpenSsl()
    except AttributeError, ImportError, OSError:
        return None


_load_lock = threading.Lock()
_rejected = threading.local()


def take_rejected_name() -> str:
    """Returns the common name of the certificate that has just failed verification on this thread, or "" if it is
    unknown. The ssl module does not expose such a certificate. The name is unverified, so use it only in the log."""
    return str(vars(_rejected).pop("name", ""))


def new_context(protocol: ssl._SSLMethod) -> ssl.SSLContext:
    """Returns an ssl.SSLContext for PROTOCOL_TLS_SERVER or PROTOCOL_TLS_CLIENT. This function is thread-safe."""
    with _load_lock:  # a second _OpenSsl instance would be freed while OpenSSL still calls its callbacks
        openssl = _openssl()
    context = ssl.SSLContext(protocol) if openssl is None else openssl.context(protocol)
    context.hostname_checks_common_name = False
    return context


def https_context() -> ssl.SSLContext:
    """Returns a context for HTTP clients that trusts the system's CAs."""
    return with_rules_of_go(ssl.create_default_context())


def with_rules_of_go(context: ssl.SSLContext) -> ssl.SSLContext:
    """Applies Go's verification rules to a context from ssl.create_default_context(), and returns it. By default,
    that context rejects certificates that Go and curl accept, such as those without an authority key identifier."""
    context.hostname_checks_common_name = False
    context.verify_flags = context.verify_flags & ~ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
    return context
