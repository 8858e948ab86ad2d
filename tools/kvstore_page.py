"""Generates docs/generated/kvstore.md from the flags: python -m tools.kvstore_page > docs/generated/kvstore.md"""

import sys
from collections.abc import Iterator, Mapping

from kvstore.member.settings.flags import FLAGS, REFUSED, SECTIONS, WITHOUT_EFFECT, EtcdFlag, default_of

HEAD = """\
# Server flag reference

`kvstore` starts a member. It has the same flags and environment variables as etcd. `make docs` generates this page; \
`kvstore --help` prints the same flags.

```sh
kvstore --data-dir data.etcd --auto-compaction-retention 1h &
kvctl endpoint health
```

## How settings are read

| Topic | Rule |
|---|---|
| flags | Write `--data-dir DIR`, `--data-dir=DIR` or `-data-dir DIR`. A boolean flag needs no value. |
| environment variables | Every flag has two: `--data-dir` is `KVSTORE_DATA_DIR` and `ETCD_DATA_DIR`. |
| precedence | The flag comes first, then `KVSTORE_…`, then `ETCD_…`, then `KVSTORE_DEFAULT_…`, which is meant for \
container images. Unlike etcd, kvstore accepts a flag together with its variable. |
| `--config-file` | The file uses etcd's YAML format: `data-dir: DIR`. All other flags and variables are then ignored, \
and the log lists them. |
| durations | Write `500ms`, `5s`, `1h30m` or `7d`. A configuration file also accepts nanoseconds, as etcd requires. |
| misspelled names | An unknown flag is an error, and an unknown variable causes a warning. Both suggest the closest \
name. |
| first start only | `--initial-cluster`, `--initial-cluster-state`, `--initial-cluster-token` and `--discovery…` \
apply \
to the first start. Later starts read the membership from the data directory. |
| changing a name or address | Restart the member with the new value, and it notifies its peers. etcd requires \
`member update`. |
| moving the log | Stop the member, move `DATA_DIR/member/wal` to the other disk, and leave a symbolic link in its \
place. `--wal-dir` is for a new member. |

SIGTERM and SIGINT shut a member down cleanly. The exit status is 1 after a startup failure or a fatal error, and 2 \
for \
an unknown flag.
"""
TAIL = """\
## Other variables

| Variable | Description |
|---|---|
| `KVSTORE_HEALTH_URL` | The URL that the health check of the [container image](../tutorials/installation.md) \
requests. |
| `KVSTORE_COMPILE` | Whether `pip install` makes the [compiled \
build](../tutorials/installation.md#the-compiled-build). |

## Other commands

`kvstore gateway start --endpoints 10.0.0.1:2379,10.0.0.2:2379` forwards a local port (127.0.0.1:23790) to any member \
that accepts connections, for applications that accept only one address. `kvstore gateway start --help` lists its \
flags. \
`kvstore grpc-proxy start` runs the [gRPC proxy](../how-to/relay.md). `kvstore --version` prints the version.
"""


def page() -> str:
    lines = [HEAD]
    for title, flags in SECTIONS.items():
        lines += [f"## {title}", "", "| Flag | Variable | Default | Description |", "|---|---|---|---|"]
        lines += [
            f"| `--{name}` | `{_variable(name)}` | {_default(name)} | {_cell(FLAGS[name].help)} |"
            for name in flags
        ]
        lines.append("")
    lines += [
        "## Flags of etcd without an effect",
        "",
        "These flags are accepted. The member logs the reason, unless the value already matches kvstore's behavior.",
        "",
        *_reasons(WITHOUT_EFFECT),
        "",
        "This flag is rejected, because ignoring it would change the expected behavior:",
        "",
        *_reasons(REFUSED),
        "",
        "Flags that were `--experimental-NAME` in older releases of etcd have both names.",
        "",
        TAIL.rstrip(),
    ]
    return "\n".join(lines) + "\n"


def _reasons(flags: Mapping[str, EtcdFlag]) -> Iterator[str]:
    """Yields a table that groups the flags by reason."""
    flags_by_reason: dict[str, list[str]] = {}
    for name, flag in flags.items():
        flags_by_reason.setdefault(flag.reason, []).append(f"`--{name}`")
    yield from ("| Flag | Reason |", "|---|---|")
    yield from (f"| {', '.join(names)} | {_cell(reason)} |" for reason, names in flags_by_reason.items())


def _variable(name: str) -> str:
    return "KVSTORE_" + name.upper().replace("-", "_")


def _default(name: str) -> str:
    text = default_of(name)
    return f"`{text}`" if (text and " " not in text) or text.startswith("{") else text


def _cell(text: str) -> str:
    return text.replace("|", "\\|").replace("*", "\\*")


if __name__ == "__main__":
    sys.stdout.write(page())
