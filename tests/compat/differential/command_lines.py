"""Generates valid and invalid command lines for etcdctl and kvctl, with their flags, arguments, environment variables
and standard input. The flags of each command are read from etcdctl's help."""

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
"""Maps each command that exits quickly to the kinds of its arguments, which are keys of VALUES. The generator sometimes
omits trailing arguments."""
FREQUENT_COMMANDS = ("get", "get", "put", "txn", "txn", "del")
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
SWITCHES = ("", "", "=true", "=false", "=1", "=F", "=x", "=")  # suffixes for boolean flags
# Valid and invalid input lines for `txn`.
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
REQUIRED_FLAGS = {
    "lease keep-alive": ["--once"],
    "user add": ["--interactive=false"],
    "user passwd": ["--interactive=false"],
}
"""Without these flags, the commands would run forever or prompt at a terminal."""


@dataclass(frozen=True)
class CommandLine:
    words: tuple[str, ...]
    stdin: str = ""
    variables: Mapping[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        assignments = "".join(f"{name}={value!r} " for name, value in self.variables.items())
        return f"{assignments}{' '.join(map(repr, self.words))}{f' <<< {self.stdin!r}' if self.stdin else ''}"


@cache
def flags(command: str) -> tuple[Mapping[str, bool], Mapping[str, bool]]:
    """Returns the flags of a command, and the global flags. Both map a name to whether the flag is boolean."""
    help_text = subprocess.run(
        [program_path("etcdctl"), *command.split(), "--help"], capture_output=True, text=True
    ).stdout
    command_flags, _, global_flags = help_text.partition("GLOBAL OPTIONS:")
    sections = (re.findall(r"--([\w-]+)(\[?)=", text) for text in (command_flags, global_flags))
    first, second = (
        {name: bool(switch) for name, switch in matches if name != "help"} for matches in sections
    )
    return first, second


def generate(random: Random, newest: int, *, users: bool, first: bool) -> CommandLine:
    """Returns a random command line.

    `newest` is the revision of the last put of the key "a". `users` is true if authentication is enabled. `first` is
    true if nothing has been written since that put, in which case the command is a watch.
    """
    command = "watch" if first else random.choice((*ARGUMENTS, *FREQUENT_COMMANDS * 4))
    command_flags, global_flags = flags(command)
    values = {**VALUES, "rev": (*VALUES["rev"], *(str(newest + offset) for offset in range(-3, 2)))}
    values["NUMBER"] = (*VALUES["NUMBER"], *values["rev"][-5:])
    if command == "watch":
        # The watch exits after the first event, because the program that it runs fails.
        arguments = random.choice((["a"], ["a", "b"], ["", "--prefix"], ["a", "--prefix"]))
        trailing_words = [f"--rev={newest}", "--", "false"]
        command_flags = {name: command_flags[name] for name in ("prev-kv", "progress-notify")}
    else:
        arguments = [random.choice(values[kind]) for kind in ARGUMENTS[command].split()]
        trailing_words = REQUIRED_FLAGS.get(command, [])
        if command != "lock" and random.random() < 0.5:
            arguments = arguments[: random.randint(0, len(arguments))]
        if random.random() < 0.04:
            arguments.append("more")
    chosen_flags = [
        _flag(random, name, command_flags[name], values)
        for name in command_flags
        if random.random() < 1.2 / len(command_flags)
    ]
    global_names = [name for name in global_flags if name in VALUES and name not in ("user", "password")]
    variables = {}
    if random.random() < 0.5:
        name = random.choice([*global_names, *["write-out"] * 5, *["hex"] * 2])
        if random.random() < 0.2 and not global_flags[name]:
            variables["ETCDCTL_" + name.upper().replace("-", "_")] = random.choice(VALUES[name])
        else:
            chosen_flags.append(_flag(random, name, global_flags[name], values))
    if users and command != "endpoint status":  # a login would change the status
        # etcdctl logs in before it reads a transaction, so txn gets only valid logins.
        logins = ("root:p", "u:p") if command == "txn" else ("root:p", *VALUES["user"])
        chosen_flags.append([f"--user={random.choice(logins)}"])
    if random.random() < 0.03 and not first:
        chosen_flags.append([random.choice(("--nosuch", "-x", "--nosuch=1", "--prefix", "--rev"))])
    words, start = [*command.split(), *arguments], len(command.split())
    position = random.randint(start, len(words))
    if command == "lock":
        position = start  # all words after the lock's name belong to the program
    elif any(word.startswith("-") for word in arguments) and command != "watch" and random.random() < 0.7:
        words.insert(start, "--")
        position = start
    words[position:position] = [word for flag in chosen_flags for word in flag]
    return CommandLine((*words, *trailing_words), _stdin(random, command), variables)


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
