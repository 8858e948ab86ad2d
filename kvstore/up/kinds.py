"""The four kinds of host, and what each gives its parts: the member's settings, the identities and the proxy's options.

identify() is the only function that infers a host's kind. DESIGN.md shows how one kind becomes another. The supervisor
imports this module, so it imports little.
"""

import os
lazy from typing import Any

from kvstore.up import layout

ANNOUNCER_USER, PROXY_USER, ROOT_USER = "announcer", "proxy", "root"
"""The roles in which a host connects. Each kind has its own identity for each of them."""
_ARCHIVE_PREFIXES = ("AWS_", "KVSTORE_ARCHIVE_")


class Given:
    """What a host's kind needs to know besides its files. It is decided at the start, and is plain data."""

    def __init__(self) -> None:
        # The value of --address, and the endpoints with which the parts start.
        self.address = self.endpoints = ""
        # The connection settings of the command line, if it names a cluster.
        self.connection: dict[str, str] = {}
        # The settings of an unmanaged host's member.
        self.member: dict[str, str] = {}
        # The proxy's ACME flags, and the same flags and --archive as a managed cluster would store them.
        self.acme_options: dict[str, str] = {}
        self.settings: dict[str, Any] = {}
        self.archive: dict[str, Any] = {}


class Host:
    """A host of any kind, as its files were when the object was created."""

    runs_agent = True
    needs_https = False
    """Whether the cluster's settings call for HTTPS."""

    def __init__(self, directory: str, given: Given) -> None:
        self.directory, self.given = directory, given

    def path(self, *names: str) -> str:
        return os.path.join(self.directory, *names)

    def member_settings(self) -> dict[str, str]:
        """Returns the variables of the member that must run, including ETCD_CERTS_DIR, or {} if there is none."""
        raise NotImplementedError

    def with_archive(self, environment: dict[str, str]) -> dict[str, str]:
        """Returns the member's environment with the archive settings that apply to it."""
        return environment

    def identity(self, user: str) -> str:
        """Returns the certificate directory with which the host connects in a role. It may not exist."""
        raise NotImplementedError

    def operator_identity(self) -> str:
        """Returns the host's most privileged certificate directory."""
        root = self.identity(ROOT_USER)
        return root if os.path.exists(root) else self.identity(ANNOUNCER_USER)

    def connection(self, user: str) -> dict[str, str]:
        """Returns the context with which a part connects in a role."""
        return {"endpoints": self.given.endpoints, "certs-dir": self.identity(user)}

    def proxy_options(self) -> dict[str, str]:
        """Returns the values of the proxy's flags for certificates. They name the secret with which all proxies
        encrypt the sites' keys, because the others could not decrypt the keys of a proxy that created its own."""
        raise NotImplementedError

    def read_at_start(self, part: str) -> object:
        """Returns what a part reads from the directory only when it starts, so that a change must restart it."""
        return None

    def warnings(self) -> list[str]:
        return []


class Unenrolled(Host):
    """The base of the kinds that have no identity from a managed cluster. Their certificates, if any, are in certs/."""

    @property
    def has_certs(self) -> bool:
        return os.path.exists(self.path(layout.CERTS))

    def member_settings(self) -> dict[str, str]:
        return self.given.member

    def identity(self, user: str) -> str:
        return self.path(layout.CERTS, "clients", user)

    def proxy_options(self) -> dict[str, str]:
        secret = self.path(layout.CERTS, layout.PROXY_SECRET) if self.has_certs else ""
        return self.given.acme_options | {"secret_file": secret}


class Unmanaged(Unenrolled):
    """A host of a cluster without host records, as in 0.2.0, or an empty directory. Only this kind founds a cluster."""


class Joining(Unenrolled):
    """A host that belongs to a managed cluster, but has not been enrolled yet. It never founds a cluster. If it was
    unmanaged before, it runs with its old certificates meanwhile."""


class External(Unenrolled):
    """A host without a member that uses the operator's endpoints. Its parts do not follow the members, which may be
    behind a gateway."""

    runs_agent = False

    @property
    def uses_own_certs(self) -> bool:
        return self.has_certs and self.given.connection.keys() == {"endpoints"}

    def connection(self, user: str) -> dict[str, str]:
        return super().connection(user) if self.uses_own_certs else self.given.connection


class Managed(Host):
    """An enrolled host, which takes its identities and settings from its cluster. The constructor raises OSError."""

    def __init__(self, directory: str, given: Given, state: dict[str, Any]) -> None:
        super().__init__(directory, given)
        self._state = state
        self._settings = layout.read_object(directory, layout.SETTINGS)
        self._archive = layout.read_object(directory, layout.ARCHIVE)
        self._proxy_secret = layout.read_text(directory, layout.PROXY_SECRET)
        self._is_half_recovered = os.path.exists(self.path(layout.RECOVERY_MARKER))
        self.needs_https = bool(self._settings.get("acme_email") or self._settings.get("https"))

    def member_settings(self) -> dict[str, str]:
        if not self._state["member"] or self._is_half_recovered:
            return {}
        return dict(self._state["member"]) | {
            "ETCD_CERTS_DIR": self.path(layout.IDENTITY, "member"),
            "_KVSTORE_REGISTRAR_SOCKET": self.path(layout.REGISTRAR),
        }

    def with_archive(self, environment: dict[str, str]) -> dict[str, str]:
        archive = self._archive
        if not archive:
            return environment
        replaced = ("_ARCHIVE_URL", "_ARCHIVE_KEY_FILE")
        variables = {name: value for name, value in environment.items() if not name.endswith(replaced)}
        if archive.get("url"):
            variables |= {
                name: value for name, value in archive.items() if name.startswith(_ARCHIVE_PREFIXES)
            }
            variables["KVSTORE_ARCHIVE_URL"] = archive["url"]
            if archive.get("key") != "none":
                variables["KVSTORE_ARCHIVE_KEY_FILE"] = self.path(layout.ARCHIVE_KEY)
        return variables

    def identity(self, user: str) -> str:
        names = {ANNOUNCER_USER: "host", PROXY_USER: "proxy", ROOT_USER: "admin"}
        return self.path(layout.IDENTITY, names[user])

    def proxy_options(self) -> dict[str, str]:
        settings, options = self._settings, {"secret_file": self.path(layout.PROXY_SECRET)}
        if settings.get("acme_email"):
            options |= {name: settings.get(name, "") for name in ("acme_email", "acme_directory")}
            if settings.get("acme_cacert"):
                options["acme_cacert"] = self.path(layout.ACME_CA)
            # Without the key, the proxy must still start and serve its certificates.
            if settings.get("acme_eab_kid") and os.path.exists(self.path(layout.ACME_EAB_KEY)):
                options["acme_eab_kid"] = settings["acme_eab_kid"]
                options["acme_eab_key_file"] = self.path(layout.ACME_EAB_KEY)
        return options

    def read_at_start(self, part: str) -> object:
        return {
            "member": self._archive,
            "announcer": (self._state["name"], self._state["address"]),
            "proxy": (
                self._settings.get("acme_cacert"),
                self._settings.get("acme_eab_key"),
                self._proxy_secret,
            ),
        }[part]

    def warnings(self) -> list[str]:
        archive = self._state["member"] and self.given.archive.get("url")
        given = self.given.settings | {"archive": archive, "https": "", "acme_eab_key_file": ""}
        actual = self._settings | {"archive": self._archive.get("url")}
        warnings = [
            f"this host's --{name.replace('_', '-')} differs from the cluster's setting, which takes precedence: "
            "remove it, or change the setting with `kvctl host settings`"
            for name, value in given.items()
            if value and value != actual.get(name)
        ]
        if self._is_half_recovered:
            warnings.append(
                "the member does not run, because a recovery has not finished: repeat `kvctl host recover`"
            )
        return warnings


def identify(path: str | os.PathLike[str], given: Given | None = None) -> Host:
    """Returns the host whose directory is `path`. Raises OSError."""
    directory, given = os.fspath(path), given or Given()
    state = layout.read_object(directory, layout.STATE)
    if state.get("id"):
        return Managed(directory, given, state)
    names = os.listdir(directory) if os.path.isdir(directory) else []
    if state or (layout.IDENTITY in names and layout.SETUP_MARKER not in names):
        return Joining(directory, given)
    return External(directory, given) if given.connection else Unmanaged(directory, given)
