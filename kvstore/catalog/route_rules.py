"""The access rules of a route, and the record in which the store keeps them. Pure.

Key:    /kvstore/routes/SERVICE/HOST/PATH/.rules
Value:  {"version":1,"lists":[["10.0.0.0/8"]],"passwords":["team:sha256-9f86..."],"plain_http":false}

The optional field "no_password", such as [["/webhooks","10.0.0.0/8"]], has the lists of exemptions.

The key has no lease, so the route stays private when its private instances and its claim are gone. It lies under the
claim's key, so whoever may claim the route may write it. candidates.py decides when the stored rules apply.
"""

import json
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kvstore.catalog.access import allow_problem, exemptions_problem, passwords_problem

if TYPE_CHECKING:
    from kvstore.catalog.instance import Instance

VERSION = 1


@dataclass(frozen=True, slots=True)
class RouteRules:
    """Who may visit a route. A visitor must be in every address list, and know one of the passwords, if it has any."""

    lists: tuple[tuple[str, ...], ...] = ()
    passwords: tuple[str, ...] = ()
    plain_http: bool = False  # whether a password may be sent without TLS
    # A request that is in each of these lists needs no password.
    no_password: tuple[tuple[str, ...], ...] = ()
    is_stored: bool = field(default=False, compare=False)  # whether they come from the store's record

    @property
    def kind(self) -> str:
        """The kinds of rule in words, such as "address list and password"."""
        kinds = {"address list": self.lists, "password": self.passwords}
        return " and ".join(kind for kind, entries in kinds.items() if entries)


UNREADABLE = RouteRules(lists=((),), is_stored=True)
"""Stands for a record that cannot be read. Its empty list admits no visitor."""


def combined_rules(instances: Iterable[Instance]) -> RouteRules | None:
    """Returns the rules of instances that share a route's requests, or None if none of them is private. Either of two
    passwords works, because a request can carry only one. A request is exempt only if each instance that has a
    password exempts it."""
    private = {(one.access, one.plain_http) for one in instances if one.access}
    if not private:
        return None
    logins = [allows_http for access, allows_http in private if access.passwords]
    exemptions = {access.no_password for access, _ in private if access.passwords}
    return RouteRules(
        tuple(sorted({access.allow for access, _ in private if access.allow})),
        tuple(sorted({entry for access, _ in private for entry in access.passwords})),
        bool(logins) and all(logins),
        tuple(sorted(exemptions)) if all(exemptions) else (),
    )


def encode_rules(rules: RouteRules) -> bytes:
    record = {
        "version": VERSION,
        "lists": rules.lists,
        "passwords": rules.passwords,
        "plain_http": rules.plain_http,
    }
    if rules.no_password:
        record["no_password"] = rules.no_password
    return json.dumps(record, separators=(",", ":")).encode()


def decode_rules(value: bytes) -> RouteRules:
    """Returns the rules in a record. An invalid record, or one with an unknown field, gives UNREADABLE, because
    ignoring a rule would open the route."""
    try:
        record = json.loads(value)
    except ValueError, RecursionError:
        return UNREADABLE
    exemptions = record.pop("no_password", []) if isinstance(record, dict) else None
    if not isinstance(exemptions, list) or not all(map(_is_text_list, exemptions)):
        return UNREADABLE
    match record:
        case {
            "version": 1,
            "lists": [*lists],
            "passwords": passwords,
            "plain_http": bool(plain_http),
            **unknown,
        } if not unknown and (lists or passwords) and all(map(_is_text_list, [*lists, passwords])):
            no_password = tuple(map(tuple, exemptions))
            rules = RouteRules(
                tuple(map(tuple, lists)), tuple(passwords), plain_http, no_password, is_stored=True
            )
            problems = [*map(allow_problem, rules.lists), *(passwords_problem((one,)) for one in passwords)]
            problems += map(exemptions_problem, no_password)
            return UNREADABLE if any(problems) else rules
    return UNREADABLE


def _is_text_list(value: object) -> bool:
    return isinstance(value, list) and all(isinstance(entry, str) for entry in value)
