"""Generates docs/generated/kvstore.md from the flags: python -m tools.kvstore_page > docs/generated/kvstore.md"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping

from kvstore.member.settings.flags import FLAGS, REFUSED, SECTIONS, WITHOUT_EFFECT, EtcdFlag, default_of

HEAD = """\
# kvstore

`kvstore` starts a member. Flags, variables and their groups are etcd's. This page is generated from the flags \
(`make docs`); `kvstore --help` prints the same on a terminal.

```sh
kvstore --data-dir data.etcd --auto-compaction-retention 1h &
kvctl endpoint health
```

## How settings are read

| | |
|---|---|
| a flag | `--data-dir DIR`, `--data-dir=DIR` or `-data-dir DIR`; a switch needs no value |
| a variable | every flag has two: `--data-dir` is `KVSTORE_DATA_DIR` and `ETCD_DATA_DIR` |
| which one counts | the flag, then `KVSTORE_…`, then `ETCD_…`, then `KVSTORE_DEFAULT_…`, which an \
image sets. etcd refuses a flag beside its variable |
| `--config-file` | etcd's YAML: `data-dir: DIR`. Everything else is ignored, and the log names what |
| durations | `500ms`, `5s`, `1h30m`, `7d`. In a configuration file etcd wants nanoseconds; both are accepted |
| a misspelt name | a flag is refused, a variable gets a warning; both name the one that was probably meant |
| first start only | `--initial-cluster`, `--initial-cluster-state`, `--initial-cluster-token` and `--discovery…`. \
Later starts read the members from the data directory |
| a new name or address | start the member with it, and it tells the others. In etcd `member update` has to |
| moving the log | stop the member, move `DATA_DIR/member/wal` to the other disk, and link that name to it. \
`--wal-dir` is for a new member |

SIGTERM and SIGINT stop a member in order. Otherwise its exit status is 1 if it cannot start or has to stop, and 2 for \
an unknown flag.
"""
TAIL = """\
## Other variables

| variable | |
|---|---|
| `KVSTORE_HEALTH_URL` | what the container image's health check asks: [containers.md](../how-to/containers.md#the-image) |
| `KVSTORE_TRACE` | file for timestamps of each put, for `python -m benchmarks.cases.hops`; not for production |
| `KVSTORE_COMPILE` | with `pip install`. `0`: nothing is compiled; `1`: it is, or the installation fails; otherwise \
it is if there is a C compiler ([performance.md](../explanation/performance.md#make-it-faster)) |

## Other commands

`kvstore gateway start --endpoints 10.0.0.1:2379,10.0.0.2:2379` forwards a local port (127.0.0.1:23790) to any member \
that accepts connections, for programs that take only one address. `kvstore gateway start --help` lists its flags. \
`kvstore grpc-proxy start` is a relay between many clients and a cluster: [relay.md](../how-to/relay.md). \
`kvstore --version` prints the version.
"""


def page() -> str:
    lines = [HEAD]
    for title, flags in SECTIONS.items():
        lines += [f"## {title}", "", "| flag | variable | default | |", "|---|---|---|---|"]
        lines += [
            f"| `--{name}` | `{_variable(name)}` | {_default(name)} | {_cell(FLAGS[name].help)} |"
            for name in flags
        ]
        lines.append("")
    lines += [
        "## Flags of etcd without an effect",
        "",
        "They are accepted. The log gives the reason, unless their value asks for what kvstore does anyway.",
        "",
        *_reasons(WITHOUT_EFFECT),
        "",
        "This one is refused, because kvstore would do something else than asked for:",
        "",
        *_reasons(REFUSED),
        "",
        "Flags that were `--experimental-NAME` in older releases of etcd have both names.",
        "",
        TAIL.rstrip(),
    ]
    return "\n".join(lines) + "\n"


def _reasons(flags: Mapping[str, EtcdFlag]) -> Iterator[str]:
    """One row for each reason."""
    named: dict[str, list[str]] = {}
    for name, flag in flags.items():
        named.setdefault(flag.reason, []).append(f"`--{name}`")
    yield from ("| flag | |", "|---|---|")
    yield from (f"| {', '.join(names)} | {_cell(reason)} |" for reason, names in named.items())


def _variable(name: str) -> str:
    return "KVSTORE_" + name.upper().replace("-", "_")


def _default(name: str) -> str:
    text = default_of(name)
    return f"`{text}`" if (text and " " not in text) or text.startswith("{") else text


def _cell(text: str) -> str:
    return text.replace("|", "\\|").replace("*", "\\*")


if __name__ == "__main__":
    sys.stdout.write(page())
