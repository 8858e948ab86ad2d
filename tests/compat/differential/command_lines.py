"""Generates command lines for etcdctl and kvctl, right and wrong ones: commands, flags, arguments, variables and
standard input. What flags a command has, etcdctl itself says.
"""

import re
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from random import Random

from tools.launcher.programs import program_path

WITHOUT_ARGUMENTS = (
    "alarm disarm, alarm list, auth disable, auth enable, auth status, defrag, endpoint hashkv, "
    "endpoint health, endpoint status, lease list, member list, role list, txn, user list"
)
ARGUMENTS = dict.fromkeys(WITHOUT_ARGUMENTS.split(", "), "") | {
    "compaction": "NUMBER",
    "del": "KEY END",
    "get": "KEY END",
    "lease grant": "NUMBER",
    "lease keep-alive": "LEASE",
    "lease revoke": "LEASE",
    "lease timetolive": "LEASE",
    "lock": "KEY PROGRAM",
    "put": "KEY VALUE",
    "role add": "ROLE",
    "role delete": "ROLE",
    "role get": "ROLE",
    "role grant-permission": "ROLE KIND KEY END",
    "role revoke-permission": "ROLE KEY END",
    "user add": "ACCOUNT",
    "user delete": "USER",
    "user get": "USER",
    "user grant-role": "USER ROLE",
    "user passwd": "USER",
    "user revoke-role": "USER ROLE",
}
"""The commands that end by themselves, and soon. After the last argument that a command needs, some are left out."""
OFTEN = ("get", "get", "put", "txn", "txn", "del")
VALUES = {
    "ACCOUNT": ("v:p", "v", "u:p", ":p", "w:p:q", ""),
    "KEY": ("a", "b", "ba", "c", "é", "", "none", "-a", "a b", "a\nb"),
    "END": ("b", "c", "a", "", "\x7f"),
    "KIND": ("read", "write", "READWRITE", "rw"),
    "LEASE": ("7b", "2ee6", "ffff", "0", "zz", "-7", "0x7b", "07B"),
    "NUMBER": ("1", "2", "3", "4", "5", "-1", "0", "999999", "x", "1.5", "9223372036854775808", "+3", " 3"),
    "PROGRAM": ("true", "false"),
    "ROLE": ("r", "s", "root", "none", ""),
    "USER": ("u", "v", "root", "none", ""),
    "VALUE": ("1", "2", "", "two words", "é\n", "\x01<&>", "-5", "\"'`", "\u2028\u00ad\x7f", "\U0001f600"),
    "command-timeout": ("9s", "1m", "5", "x", "", "8.5s"),
    "consistency": ("l", "s", "x", ""),
    "dial-timeout": ("3s", "x"),
    "lease": ("7b", "2ee6", "0", "ffff", "zz", "-7", ""),
    "limit": ("0", "1", "2", "-1", "x", "0x2", "1_0", ""),
    "new-user-password": ("p", ""),
    "order": ("ASCEND", "DESCEND", "descend", "", "x"),
    "password": ("p", "q", ""),
    "rev": ("0", "1", "3", "5", "-1", "999999", "x", "", "0x3", "010"),
    "sort-by": ("KEY", "VALUE", "CREATE", "MODIFY", "VERSION", "value", "", "x"),
    "ttl": ("10", "0", "-1", "x"),
    "user": ("root:p", "u:p", "u:q", "none:p"),
    "write-out": ("simple", "json", "fields", "table", "protobuf", "x", "JSON", ""),
}
SWITCHES = ("", "", "=true", "=false", "=1", "=F", "=x", "=")
COMPARES = (
    r"""value("a") = "1"|version("b") > "0"|mod("a") != "0x1"|create("none") = "0"|lease("a") = "7b"|"""
    r"""ver("a") < "9"|val(`a`) = `1`|c("a")="0"|value("a") = 1|value(a) = "1"|nosuch("a") = "1"|"""
    r"""version("a") > "x"|value("\x61") > "\t"|value("a" = "1"| value("a")  =  "1" |value|"""
    r"""value("a") == "1"|value("a") = "1" more|version("a") = ""|version("a") = "-1"|# none"""
).split("|")
OPERATIONS = (
    r"""get a|get a c|get "" --prefix|get a --keys-only|get a b --rev=2|get a --limit 1 --from-key|"""
    r"""put a 1|put b "two words"|put a 2 --prev-kv|put c 3 --lease=7b|put "a\tb" 1|del a|"""
    r"""del a c --prev-kv|del --prefix a|put a|get|nosuch a|put a 1 --nosuch|put a b c|"""
    r"""put a 1 --ignore-value|get a --order=x|put a "1|txn|PUT a 1|get a --count-only|"""
    r"""get a --print-value-only|get a -w json|put -- -a -b|put a --ignore-lease 1|  del b  |put a	7"""
).split("|")
ENDS = {
    "lease keep-alive": ["--once"],
    "user add": ["--interactive=false"],
    "user passwd": ["--interactive=false"],
}
"""Without these they would go on, or ask at a terminal."""


@dataclass(frozen=True)
class CommandLine:
    words: tuple[str, ...]
    stdin: str = ""
    variables: Mapping[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        set_ = "".join(f"{name}={value!r} " for name, value in self.variables.items())
        return f"{set_}{' '.join(map(repr, self.words))}{f' <<< {self.stdin!r}' if self.stdin else ''}"


@cache
def flags(command: str) -> tuple[Mapping[str, bool], Mapping[str, bool]]:
    """The flags of a command, and those of all commands: whether each takes no value."""
    told = subprocess.run(
        [program_path("etcdctl"), *command.split(), "--help"], capture_output=True, text=True
    ).stdout
    own, _, common = told.partition("GLOBAL OPTIONS:")
    both = (re.findall(r"--([\w-]+)(\[?)=", text) for text in (own, common))
    first, second = ({name: bool(switch) for name, switch in found if name != "help"} for found in both)
    return first, second


def generate(random: Random, newest: int, *, users: bool, first: bool) -> CommandLine:
    """newest: the revision of the last put of the key "a". users: authentication is on. first: nothing has been written
    since that put."""
    command = "watch" if first else random.choice((*ARGUMENTS, *OFTEN * 4))
    own, common = flags(command)
    values = {**VALUES, "rev": (*VALUES["rev"], *(str(newest + more) for more in range(-3, 2)))}
    values["NUMBER"] = (*VALUES["NUMBER"], *values["rev"][-5:])
    if command == "watch":
        # It ends with its command: after the first event.
        arguments = random.choice((["a"], ["a", "b"], ["", "--prefix"], ["a", "--prefix"]))
        last = [f"--rev={newest}", "--", "false"]
        own = {name: own[name] for name in ("prev-kv", "progress-notify")}
    else:
        arguments = [random.choice(values[kind]) for kind in ARGUMENTS[command].split()]
        last = ENDS.get(command, [])
        if command != "lock" and random.random() < 0.5:
            arguments = arguments[: random.randint(0, len(arguments))]
        if random.random() < 0.04:
            arguments.append("more")
    given = [_flag(random, name, own[name], values) for name in own if random.random() < 1.2 / len(own)]
    known = [name for name in common if name in VALUES and name not in ("user", "password")]
    variables = {}
    if random.random() < 0.5:
        name = random.choice([*known, *["write-out"] * 5, *["hex"] * 2])
        if random.random() < 0.2 and not common[name]:
            variables["ETCDCTL_" + name.upper().replace("-", "_")] = random.choice(VALUES[name])
        else:
            given.append(_flag(random, name, common[name], values))
    if users and command != "endpoint status":  # a login counts there
        # For txn, etcdctl logs in, and then reads.
        by = ("root:p", "u:p") if command == "txn" else ("root:p", *VALUES["user"])
        given.append([f"--user={random.choice(by)}"])
    if random.random() < 0.03 and not first:
        given.append([random.choice(("--nosuch", "-x", "--nosuch=1", "--prefix", "--rev"))])
    words, start = [*command.split(), *arguments], len(command.split())
    at = random.randint(start, len(words))
    if command == "lock":
        at = start  # all after the name is the program's
    elif any(word.startswith("-") for word in arguments) and command != "watch" and random.random() < 0.7:
        words.insert(start, "--")
        at = start
    words[at:at] = [word for flag in given for word in flag]
    return CommandLine((*words, *last), _stdin(random, command), variables)


def _flag(random: Random, name: str, is_switch: bool, values: Mapping[str, Sequence[str]]) -> list[str]:
    if is_switch:
        return [f"--{name}{random.choice(SWITCHES)}"]
    value = random.choice(values.get(name, ("",)))
    if name == "write-out" and random.random() < 0.5:
        return random.choice((["-w", value], [f"-w={value}"], [f"-w{value or 'json'}"]))
    return [f"--{name}={value}"] if random.random() < 0.5 else [f"--{name}", value]


def _stdin(random: Random, command: str) -> str:
    if command == "put":
        return random.choice(("", "piped", "piped\n", "\n"))
    if command.startswith("user "):
        return random.choice(("p\n", "p", "p\nq\n"))
    if command != "txn":
        return ""
    blocks = [
        random.choices(COMPARES, k=random.choice((0, 0, 1, 2))),
        random.choices(OPERATIONS, k=random.choice((0, 1, 1, 2, 3))),
        random.choices(OPERATIONS, k=random.choice((0, 0, 1, 2))),
    ]
    text = "".join("".join(f"{line}\n" for line in block) + "\n" for block in blocks)
    return text if random.random() < 0.9 else text[: random.randint(0, len(text))]
