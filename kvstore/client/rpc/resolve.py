"""Turns a client's `context` and `certs_dir` arguments into endpoints, TLS settings and a login."""

import importlib
import os
from dataclasses import replace

from kvstore.client import contexts
from kvstore.client.rpc.settings import DefaultEndpoint, Settings
from kvstore.client.rpc.sources import context_source, followed
from kvstore.client.tls import Tls, from_directory
from kvstore.shared.context_file import CURRENT, FIELDS, location


def resolve(settings: Settings) -> Settings:
    """Returns equivalent settings without `context` and `certs_dir`. Raises ValueError."""
    if settings.context is not None:
        settings = _with_context(settings, settings.context)
    if settings.certs_dir:
        settings = replace(settings, tls=from_directory(settings.certs_dir), certs_dir=None)
    return settings


def _with_context(settings: Settings, name: str) -> Settings:
    if not name:
        raise ValueError(f'context is empty: give the name of a context, or "{CURRENT}"')
    given: dict[str, str] = {}
    if name == CURRENT:
        name = _variable("context")
        given = {key: value for key in FIELDS if (value := _variable(key))}
    # An empty value only records that an argument overrides the setting.
    if not isinstance(settings.endpoints, DefaultEndpoint):
        given["endpoints"] = ""
    if settings.tls is not None or settings.certs_dir:
        given |= dict.fromkeys(contexts.PATHS, "")
    if settings.user or settings.token:
        given |= {"user": settings.user, "password": ""} if settings.token else {"user": settings.user}
    name, selected = contexts.select(name, given, os.environ)
    if not settings.user:
        selected = contexts.split_login(selected)
    files = [selected.get(key, "") for key in contexts.TLS_FILES]
    user, password = selected.get("user", ""), settings.password or selected.get("password", "")
    if user and not password:
        raise ValueError(f'no password for user "{user}": pass password=, or store it in the context')
    endpoints = selected.get("endpoints") or settings.endpoints
    if source := context_source(location(os.environ), name, given):
        # The file is reread in the background, where an import would break a process that is forked meanwhile.
        importlib.import_module("kvstore.shared.yaml_loader")
        endpoints = followed([selected["endpoints"]], source)
    return replace(
        settings,
        context=None,
        endpoints=endpoints,
        certs_dir=selected.get("certs-dir") or settings.certs_dir,
        tls=Tls(files[0], files[1], files[2]) if any(files) else settings.tls,
        user=user,
        password=password,
    )


def _variable(key: str) -> str:
    """Returns the value of the environment variable for one of kvctl's flags, or "" if it is not set."""
    name = key.upper().replace("-", "_")
    return os.environ.get(f"KVCTL_{name}") or os.environ.get(f"ETCDCTL_{name}", "")
