"""Describes the public interface as data: names, parameters, flags, commands, RPCs and HTTP paths.

surface.json is this module's output at the newest release, and includes the interface of all earlier releases:
python -m tests.compat.released.surface > tests/compat/released/surface.json
"""

import importlib
import inspect
import json
import pkgutil
from enum import Enum

import click

from kvstore.cli.main import root
from kvstore.client.moved import MOVED
from kvstore.member.http.paths import table
from kvstore.member.settings.flags import FLAGS, WITHOUT_EFFECT

MODULES = (
    *("kvstore.client", "kvstore.client.errors", "kvstore.client.sync", "kvstore.discovery"),
    *("kvstore.testing", "kvstore.rpc", "kvstore.client.concurrency"),
)
PACKAGES = ("client", "discovery", "testing", "pb")
"""Programs may import any module in these packages of kvstore, so none may disappear."""
MADE_BY_CLIENT = {"Watch", "LeaseSession"}
"""The constructors of these classes are not public, because only the client calls them."""


def describe_module(name):
    """Returns a module's public names, with the parameters of its functions and of its classes' public methods."""
    module = importlib.import_module(name)
    names = getattr(module, "__all__", None) or [
        attribute
        for attribute, value in vars(module).items()
        if not attribute.startswith("_")
        and getattr(value, "__module__", name) == name
        and not inspect.ismodule(value)
    ]
    return {attribute: describe_object(getattr(module, attribute)) for attribute in sorted(names)}


def modules():
    """Returns the names of the public modules. They are imported, so a module that exists but is broken raises an
    error.
    """
    names = ["kvstore.rpc", "kvstore.demo.webserver"]
    for package in (importlib.import_module(f"kvstore.{name}") for name in PACKAGES):
        names += [package.__name__]
        names += [module.name for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}.")]
    return sorted(name for name in (*names, *MOVED) if importlib.import_module(name))


def describe_object(value):
    if inspect.isclass(value):
        methods = {
            name: parameters(getattr(value, name))
            for name in dir(value)
            if (not name.startswith("_") or name == "__init__")
            and callable(getattr(value, name, None))
            and not inspect.isclass(getattr(value, name))
            and not (name == "__init__" and (value.__name__ in MADE_BY_CLIENT or issubclass(value, Enum)))
        }
        fields = [*getattr(value, "__dataclass_fields__", ()), *getattr(value, "__members__", ())]
        return {"methods": {k: v for k, v in methods.items() if v is not None}, "fields": sorted(fields)}
    return parameters(value) if callable(value) else None


def parameters(function):
    try:
        signature_parameters = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return None
    return [parameter.name for parameter in signature_parameters if parameter.name not in ("self", "cls")]


def describe_command(command, context):
    description = {
        "options": sorted(
            option for parameter in command.params for option in (*parameter.opts, *parameter.secondary_opts)
        )
    }
    if isinstance(command, click.Group):
        commands = {}
        for name in command.list_commands(context):
            subcommand = command.get_command(context, name)
            commands[name] = describe_command(
                subcommand, click.Context(subcommand, parent=context, info_name=name)
            )
        description["commands"] = commands
    return description


def surface():
    return {
        "python": {name: describe_module(name) for name in MODULES},
        "modules": modules(),
        "kvstore": sorted({*FLAGS, *WITHOUT_EFFECT}),
        "kvctl": describe_command(root, click.Context(root)),
        "calls": calls(),
        "paths": sorted(table()),
    }


def calls():
    paths = []
    for name in "etcdserverpb v3lockpb v3electionpb health readiness quota changes".split():
        descriptor = importlib.import_module(f"kvstore.pb.{name}_pb2").DESCRIPTOR
        for service in descriptor.services_by_name.values():
            paths += [f"/{service.full_name}/{method.name}" for method in service.methods]
    return sorted(paths)


if __name__ == "__main__":
    # one line per part, so that a diff shows which part changed
    for part, value in sorted(surface().items()):
        print("{" if part == "calls" else ",", json.dumps(part), ":", json.dumps(value, sort_keys=True))
    print("}")
