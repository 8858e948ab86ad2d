"""Writes docs/generated/python-reference.md out of the docstrings: python -m tools.python_page

Every public method of the client belongs to one section below and has a docstring; without either, this fails. The
synchronous client is shown, since its examples are shorter.
"""

from __future__ import annotations

import dataclasses
import inspect
import re
import subprocess
import sys
import textwrap
from collections.abc import Iterator, Sequence
from typing import Any

from kvstore import client as public
from kvstore import discovery, testing
from kvstore.client import errors, recipes, sync

WIDTH = 100
HEAD = """# Python reference

Every name that a program needs, by job; [python.md](../tutorials/python.md) is the introduction. This page is made from the
docstrings by `make docs`.

The methods are shown as those of `kvstore.client.sync.Client`. `kvstore.client.Client` has the same ones for asyncio:
put `await`, `async with` and `async for` in front. `Key` is `str | bytes`. What a call may raise is under
[Errors](#errors).

    from kvstore.client import Compare, Op
    from kvstore.client.sync import Client

    client = Client("127.0.0.1:2379")
"""
ERRORS = """All are in `kvstore.client`, and are a `ClientError`. Where a request certainly had no effect,
`error.definite` is true, and it may be sent again."""


@dataclasses.dataclass(frozen=True)
class Section:
    """methods: names of Client's. others: classes and functions that belong to the same job."""

    title: str
    text: str
    methods: Sequence[str]
    others: Sequence[Any] = ()


SECTIONS = [
    Section(
        "Connecting",
        "",
        ["close", "endpoints"],
        [sync.Client, public.Tls, public.srv_endpoints, public.OutgoingCall],
    ),
    Section(
        "Values",
        "Keys in results are `str`, values are `bytes`.",
        [
            *("value", "values", "scan", "pages", "get_json", "put_json"),
            *("swap", "pop", "create", "compare_and_swap", "update"),
        ],
    ),
    Section(
        "etcd's operations",
        "With revisions, versions and leases. `Op.get`, `Op.put` and `Op.delete` take the same arguments.",
        ["get", "put", "delete", "txn", "compact"],
        [public.Compare, public.Op],
    ),
    Section("Following changes", "", ["view", "watch"], [sync.View, sync.Watch]),
    Section(
        "Locks and elections",
        "ttl_s is how long a process that cannot reach the store keeps what it holds; then others take over. "
        "timeout_s is how long to wait for others, None for ever.",
        [*("lock", "read_lock", "write_lock", "semaphore"), *("leadership", "leader", "observe_leader")],
        [sync.Leased, sync.Leadership, recipes.Leader],
    ),
    Section(
        "Working together",
        "",
        ["queue", "priority_queue", "counter", "group", "barrier", "double_barrier"],
        [
            *(sync.Queue, sync.PriorityQueue, sync.Counter, sync.Group, sync.GroupMember),
            *(sync.Barrier, sync.DoubleBarrier),
        ],
    ),
    Section(
        "Leases",
        "",
        ["lease", "lease_grant", "lease_keep_alive_once", "lease_time_to_live", "leases", "lease_revoke"],
        [sync.LeaseSession],
    ),
    Section(
        "Announcing and finding services",
        "From `kvstore.discovery`. Both work with `with` and with `async with`.",
        [],
        [discovery.announce, discovery.Instances],
    ),
    Section("Tests", "From `kvstore.testing`.", [], [testing.running_member, testing.RunningMember]),
    Section(
        "The cluster",
        "",
        [
            *("members", "status", "prefer_leader"),
            *("member_add", "member_promote", "member_update", "member_remove"),
        ],
    ),
    Section("Maintenance", "", ["alarms", "alarm_disarm", "defragment", "save_snapshot"]),
    Section(
        "Users and roles",
        "",
        [
            *("auth_enable", "auth_disable", "auth_status", "authenticate"),
            *("users", "user_add", "user_get", "user_change_password", "user_delete"),
            *("user_grant_role", "user_revoke_role", "roles", "role_add", "role_get", "role_delete"),
            *("role_grant_permission", "role_revoke_permission"),
        ],
    ),
    Section("Quotas", "Only with kvstore as the server.", ["quota_set", "quota", "quotas", "quota_remove"]),
]
MADE = {sync.Client, discovery.announce, discovery.Instances}
"""Classes that programs call; the client's methods make the others."""
_LINKS = {"Leased": "#leased-objects", "OutgoingCall": "#outgoingcall", "srv_endpoints()": "#srv_endpoints"}
_LINKED = re.compile("|".join(map(re.escape, _LINKS)))
NOT_FOR_PROGRAMS = {"caller", "reconcile"}  # public for other parts of kvstore
RESULTS = [
    getattr(public, name)
    for name in (
        "KeyValue Entry RangeResult PutResult DeleteResult TxnResult WatchBatch Event Change Lease LeaseStatus "
        "Member MemberStatus Quota Alarm AuthState Permission Header"
    ).split()
]


def page() -> str:
    told = [name for section in SECTIONS for name in section.methods]
    has = [name for name in dir(sync.Client) if not name.startswith("_") and name not in NOT_FOR_PROGRAMS]
    if sorted(told) != sorted(has):
        raise SystemExit(f"in no section, or in several: {sorted(set(has) ^ set(told)) or told}")
    return "\n".join(
        [markdown(HEAD) + "\n", *(line for section in SECTIONS for line in of_section(section)), *ends()]
    )


def of_section(section: Section) -> Iterator[str]:
    yield f"## {section.title}\n"
    if section.text:
        yield f"{section.text}\n"
    if sync.Client in section.others:
        yield from of_object(sync.Client)
    for name in section.methods:
        value = getattr(sync.Client, name)
        yield f"### {name}\n"
        yield code(f"client.{name}{types(value)}")
        yield markdown(documentation(value)) + "\n"
    for each in section.others:
        if each is not sync.Client:
            yield from of_object(each)


def of_object(each: Any) -> Iterator[str]:
    """A class with what it has, or a function."""
    is_called = each in MADE or not inspect.isclass(each)
    if is_called or (dataclasses.is_dataclass(each) and each not in (public.Compare, public.Op)):
        yield f"### {each.__name__}\n"
        yield code(f"{each.__name__}{arguments(each)}")
    else:
        yield f"### {each.__name__} objects\n"
    yield markdown(documentation(each)) + "\n"
    if not inspect.isclass(each) or each is sync.Client:
        return
    own = [
        name
        for name, value in vars(each).items()
        if not name.startswith("_")
        and name not in NOT_FOR_PROGRAMS
        and (callable(value) or isinstance(value, property | staticmethod))
    ]
    for name in own:
        value = getattr(each, name)
        shown = types(value)
        if "\n" in shown:
            shown = "(…)"
        text = " ".join((inspect.getdoc(value) or "").split())
        yield f"- `{name}{shown}`{': ' if text else ''}{text}"
    if own:
        yield ""


def ends() -> Iterator[str]:
    yield "## Results\n"
    yield "| class | fields | |\n|---|---|---|"
    for kind in RESULTS:
        fields = ", ".join(f"`{each.name}`" for each in dataclasses.fields(kind))
        text = " ".join((kind.__doc__ or "").split())
        yield f"| `{kind.__name__}` | {fields} | {'' if text.startswith(kind.__name__) else cell(text)} |"
    yield "\n## Errors\n"
    yield markdown(ERRORS) + "\n"
    yield "| error | | had no effect |\n|---|---|---|"
    yield from of_errors(errors.ClientError, 0)


def of_errors(kind: type[errors.ClientError], depth: int) -> Iterator[str]:
    """The tree below it, in the order of their definition."""
    text = " ".join((inspect.cleandoc(vars(kind)["__doc__"] or "")).split())
    if not text:
        raise SystemExit(f"{kind.__name__} has no docstring")
    yield f"| {'· ' * depth}`{kind.__name__}` | {cell(text)} | {'yes' if kind.definite else 'unknown'} |"
    for each in kind.__subclasses__():
        if each.__module__ == errors.__name__:
            yield from of_errors(each, depth + 1)


def cell(text: str) -> str:
    return text.replace("|", "\\|")


def code(signature: str) -> str:
    return f"```py\n{signature}\n```\n"


def types(member: Any) -> str:
    """Of a property, or of a method's arguments and result."""
    return f": {returned(member.fget)}" if isinstance(member, property) else arguments(member)


def arguments(function: Any) -> str:
    """With types and defaults, in lines where it is long."""
    signature = inspect.signature(function)
    given, seen_star = [], False
    for each in signature.parameters.values():
        if each.name == "self":
            continue
        seen_star = seen_star or each.kind is each.VAR_POSITIONAL
        if each.kind is each.KEYWORD_ONLY and not seen_star:
            given.append("*")
            seen_star = True
        given.append(str(each).replace("'", "", 2) if isinstance(each.annotation, str) else str(each))
    returns = returned(function)
    end = f") -> {returns}" if returns and not inspect.isclass(function) else ")"
    line = f"({', '.join(given)}{end}"
    if len(line) <= WIDTH:
        return line
    return "(\n" + textwrap.indent(",\n".join(given), "    ") + f",\n{end}"


def returned(function: Any) -> str:
    found = inspect.signature(function).return_annotation
    return "" if found is inspect.Signature.empty else str(found)


def documentation(each: Any) -> str:
    text = inspect.getdoc(each)
    if not text:
        raise SystemExit(f"{getattr(each, '__qualname__', each)} has no docstring")
    return text


def _linked(text: str) -> str:
    return _LINKED.sub(lambda found: f"[{found[0]}]({_LINKS[found[0]]})", text)


def markdown(text: str) -> str:
    """Indented lines are examples, lines with a dash are lists, all others are paragraphs."""
    blocks: list[str] = []
    for part in textwrap.dedent(text).strip().split("\n\n"):
        if part.startswith("    "):
            example = textwrap.dedent(part)
            if blocks and blocks[-1].startswith("```python"):
                blocks[-1] = blocks[-1].removesuffix("\n```") + f"\n\n{example}\n```"
            else:
                blocks.append(f"```python\n{example}\n```")
        elif part.startswith("- "):
            items = part.replace("\n  ", " ")
            blocks.append(_linked(items))
        else:
            blocks.append(_linked(" ".join(part.split())))
    return "\n\n".join(blocks)


def formatted(text: str) -> str:
    """Its examples as ruff leaves them."""
    command = [
        sys.executable,
        "-m",
        "ruff",
        "format",
        "--stdin-filename",
        "docs/generated/python-reference.md",
        "-",
    ]
    return subprocess.run(command, input=text, capture_output=True, text=True, check=True).stdout


if __name__ == "__main__":
    sys.stdout.write(formatted(page()))
