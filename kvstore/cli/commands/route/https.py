"""The flags of `kvctl route builtin` that concern HTTPS and its saved state."""

import importlib.util
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from kvstore.cli.commands.route.shared import refuse
from kvstore.cli.failures import CommandFailed
from kvstore.cli.options import all_of, flag
lazy from kvstore.services.certificates import secret
lazy from kvstore.services.certificates.secret import create_secret, read_secret
lazy from kvstore.services.certificates.worker_process import AuthoritySettings
lazy from kvstore.services.proxy.startup.config import HttpsConfig

if TYPE_CHECKING:
    from kvstore.services.certificates.secret import Secret
    from kvstore.services.proxy.startup.config import Ports

LETS_ENCRYPT = "https://acme-v02.api.letsencrypt.org/directory"
SECRET_NAME = "proxy.secret"
ACME_OPTIONS = ("acme_email", "acme_directory", "acme_cacert", "acme_eab_kid", "acme_eab_key_file")

certificate_options = all_of(
    flag(
        "--acme-email ADDRESS",
        "Obtain and renew a certificate for every routed host, with this contact address. This accepts the terms of "
        "service of the CA.",
    ),
    flag("--acme-directory URL", "Directory of the ACME CA.  [default: Let's Encrypt]"),
    flag(
        "--acme-cacert FILE", "Verify the ACME server with this CA certificate.  [default: the public roots]"
    ),
    flag("--acme-eab-kid ID", "Key ID for external account binding (EAB), which some CAs require."),
    flag("--acme-eab-key-file FILE", "File with the HMAC key for --acme-eab-kid, in base64url."),
    flag(
        "--tls-cert FILE",
        "Serve this certificate chain (PEM). With --listen-https, it can be repeated, and is shared with the other "
        "proxies. Otherwise --listen serves HTTPS with it.",
        multiple=True,
    ),
    flag(
        "--tls-key FILE",
        "Private key of each --tls-cert. Both files are reloaded when they change, without a restart.",
        multiple=True,
    ),
)
"""The flags that say where certificates come from."""

state_options = all_of(
    flag(
        "--state-dir DIR",
        "Save the routes, instances and encrypted certificates here, so that the proxy can restart while the store "
        "is unavailable.",
    ),
    flag(
        "--secret-file FILE",
        "Encrypt private keys with the secret in this file, which must be the same on all proxies.  "
        f"[default: {SECRET_NAME} in --state-dir, created if it is missing]",
    ),
)


def key_pairs(options: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Returns each --tls-cert with its --tls-key. Raises click.UsageError."""
    certificates, keys = options["tls_cert"], options["tls_key"]
    if len(certificates) != len(keys):
        raise click.UsageError("--tls-cert and --tls-key must be used together: give both or neither")
    return [pair for pair in zip(certificates, keys, strict=True) if any(pair)]


def state_directory(options: Mapping[str, Any]) -> Path | None:
    """Returns --state-dir, after creating it. Raises click.BadParameter."""
    if not options["state_dir"]:
        return None
    path = Path(options["state_dir"])
    try:
        path.mkdir(0o700, parents=True, exist_ok=True)
    except OSError as error:
        refuse("--state-dir", f"cannot create {path}: {error.strerror}")
    if not os.access(path, os.W_OK | os.X_OK):
        refuse("--state-dir", f"{path} is not writable")
    return path


def authority_settings(options: Mapping[str, Any]) -> AuthoritySettings | None:
    """Returns the CA that the flags name, or None without --acme-email. Raises click.UsageError and CommandFailed."""
    email, url, ca_file = options["acme_email"], options["acme_directory"], options["acme_cacert"]
    key_id, key_file = options["acme_eab_kid"], options["acme_eab_key_file"]
    if bool(key_id) != bool(key_file):
        raise click.UsageError(
            "--acme-eab-kid and --acme-eab-key-file must be used together: give both or neither"
        )
    if key_id and not (email and url):
        raise click.UsageError("--acme-eab-kid needs --acme-email, and the --acme-directory of the key's CA")
    if not email:
        if url or ca_file:
            raise click.UsageError("--acme-directory and --acme-cacert need --acme-email")
        return None
    if not re.fullmatch(r"[^@\s,]+@[^@\s,]+", email):
        refuse("--acme-email", f"{email!r} is not an email address")
    if url and not re.match(r"https://[^/]", url):
        refuse("--acme-directory", f"{url!r} is not an https:// URL")
    if ca_file and not (os.path.isfile(ca_file) and os.access(ca_file, os.R_OK)):
        refuse("--acme-cacert", f"cannot read {ca_file}")
    if importlib.util.find_spec("acme") is None:
        raise CommandFailed(
            "--acme-email needs the package acme: pip install 'acme>=5', or kvctl's extra `acme`"
        )
    key = key_file and read_eab_key(key_file)
    return AuthoritySettings(url or LETS_ENCRYPT, email, ca_file and os.path.abspath(ca_file), key_id, key)


def read_eab_key(path: str) -> str:
    """Returns the HMAC key in a file as unpadded base64url. Raises click.BadParameter."""
    try:
        return secret.read_eab_key(path)
    except ValueError as error:
        refuse("--acme-eab-key-file", str(error))


def https_config(options: Mapping[str, Any], ports: Ports, state_dir: Path | None) -> HttpsConfig:
    """Returns the settings of a proxy with --listen-https. Raises click.UsageError and CommandFailed."""
    authority = authority_settings(options)
    if authority is not None and options["service"]:
        raise click.UsageError("--acme-email obtains certificates for routes, which --service ignores")
    return HttpsConfig(ports, _secret(options["secret_file"], state_dir), key_pairs(options), authority)


def _secret(path: str, state_dir: Path | None) -> Secret:
    try:
        if not path:
            if state_dir is None:
                raise click.UsageError(
                    "HTTPS needs a secret that encrypts private keys: pass --state-dir DIR, in which one is created, "
                    "or the --secret-file of the other proxies"
                )
            create_secret(path := str(state_dir / SECRET_NAME))
        return read_secret(path)
    except OSError as error:
        refuse("--secret-file", f"cannot open {path}: {error.strerror}")
    except ValueError as error:
        refuse("--secret-file", str(error))
