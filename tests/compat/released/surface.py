"""The public interface as data: names, parameters, flags, commands, calls and paths.

surface.json was written by this file at the newest release, and holds all that earlier releases had:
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
"""Their constructors take parts of the client, and nobody else calls them."""


def of_module(name):
    """Public names, with the parameters of functions and of classes' public methods."""
    module = importlib.import_module(name)
    names = getattr(module, "__all__", None) or [
        each
        for each, value in vars(module).items()
        if not each.startswith("_")
        and getattr(value, "__module__", name) == name
        and not inspect.ismodule(value)
    ]
    return {each: of_object(getattr(module, each)) for each in sorted(names)}


def modules():
    """Returns the names of the public modules. They are imported, so a module that is there but broken fails too."""
    names = ["kvstore.rpc", "kvstore.demo.webserver"]
    for package in (importlib.import_module(f"kvstore.{name}") for name in PACKAGES):
        names += [package.__name__]
        names += [each.name for each in pkgutil.walk_packages(package.__path__, f"{package.__name__}.")]
    return sorted(name for name in (*names, *MOVED) if importlib.import_module(name))


def of_object(value):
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
        found = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return None
    return [one.name for one in found if one.name not in ("self", "cls")]


def of_command(command, context):
    told = {
        "options": sorted(option for one in command.params for option in (*one.opts, *one.secondary_opts))
    }
    if isinstance(command, click.Group):
        commands = {}
        for name in command.list_commands(context):
            found = command.get_command(context, name)
            commands[name] = of_command(found, click.Context(found, parent=context, info_name=name))
        told["commands"] = commands
    return told


def surface():
    return {
        "python": {name: of_module(name) for name in MODULES},
        "modules": modules(),
        "kvstore": sorted({*FLAGS, *WITHOUT_EFFECT}),
        "kvctl": of_command(root, click.Context(root)),
        "calls": calls(),
        "paths": sorted(table()),
    }


def calls():
    found = []
    for name in "etcdserverpb v3lockpb v3electionpb health readiness quota changes".split():
        descriptor = importlib.import_module(f"kvstore.pb.{name}_pb2").DESCRIPTOR
        for service in descriptor.services_by_name.values():
            found += [f"/{service.full_name}/{method.name}" for method in service.methods]
    return sorted(found)


if __name__ == "__main__":
    for part, found in sorted(surface().items()):  # a line for each, so that a diff shows which changed
        print("{" if part == "calls" else ",", json.dumps(part), ":", json.dumps(found, sort_keys=True))
    print("}")
