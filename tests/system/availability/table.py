"""Judges the results of the availability table, and prints them. As a program, it writes the published page:

    python -m tests.system.availability.table                           from the published results
    python -m tests.system.availability.table build/availability.json   from the last complete run that passed

A row's result is {"cells": {COLUMN: CELL}}, with "error" if its event did not happen as planned. A cell has the number
of "requests", the numbers of failed "gets" and "posts", "has_recovered", and the count of each of the "problems".
"""

import json
import sys
from pathlib import Path

from tests.system.availability.https import GUNICORN_WORKERS
from tests.system.availability.rows import CUT_S, ROUNDS, ROWS, Limit
from tests.system.availability.site import Column
from tests.system.availability.visitors import GET_VISITORS, PAGE_S, PATIENCE_S, POST_VISITORS

ROOT = Path(__file__).parents[3]
RECORD, PAGE = ROOT / "docs/measurements/availability.json", ROOT / "docs/generated/availability.md"
LAST_RUN = ROOT / "build/availability.json"
"""The results of the last complete run that was as expected, so that publishing them needs no second run."""
NO_FAILURES = Limit(0, 0, "")
INTRODUCTION = """\
# Availability during restarts and outages

<!-- written by `make docs` from ../measurements/availability.json -->

These tables count the requests that fail while containers restart, kvstore is upgraded, members fail, and hosts lose \
the network or their power. A cell gives the failed requests of all requests. A cell in which requests may fail has \
a limit, and a numbered note with the reason.
"""
METHOD = f"""\
## Method

`make verify-availability` runs all rows as root, and fails if a cell exceeds its limit or the site does not recover. \
`ROWS="restart-one cut-*"` selects rows, `RELEASE=COMMIT` runs another release, and `RECORD=1` updates this page.

- **Traffic.** Each column has its own {GET_VISITORS + POST_VISITORS} visitors with persistent connections: \
{GET_VISITORS} send GETs, and {POST_VISITORS} send POSTs. A request fails unless the right page arrives within \
{PATIENCE_S:g} s, and is not repeated. A DNS visitor picks one address for each request.
- **Application.** A Node.js server takes {PAGE_S:g} s for each page. On SIGTERM, it exits immediately.
- **Containers.** `kvctl up` and Traefik's Docker provider route to the same containers. Traefik has its default \
settings, without retries or health checks. It has no equivalent of a switch, so it uses both versions until one is \
stopped. Restarts, crashes and successful deployments happen {ROUNDS} times in a row.
- **HTTPS and HTTP/2** are two groups of visitors of the built-in proxy. As in a browser, an HTTP/2 request is sent \
again if the proxy refuses its stream unprocessed. gunicorn has {GUNICORN_WORKERS} workers for both groups. Hosts with \
systemd boot in `systemd-nspawn`, run the supplied unit, and have one replica each. They are \
[upgraded](../how-to/upgrade.md) with pip, and each visitor stays with one host, also while that host restarts. \
HAProxy forwards TCP without retries, and needs up to 12 s to notice that `/ready` fails.
- **`kvctl deploy`** applies the [tutorial's file](../tutorials/deploy.md#deploy-replicas-with-compose), unchanged \
except for its hosts. Traefik only observes it. The three hosts are network namespaces, each with a Docker engine and \
`kvctl up`, and a pipe replaces SSH. Each request goes to the proxy of a random host, except to one that is rebooting.
- **Fleets.** Hosts are network namespaces behind a router that drops packets. There are three members, and each host \
runs `kvctl announce` with its defaults. HAProxy uses the supplied `haproxy-sites.cfg`. A host that loses the store \
does so for {CUT_S} s unless stated, and the proxies still reach its application.

Each figure is from one run of the compiled wheel, {{source}}.
"""


def is_within(cell, limit):
    return cell["has_recovered"] and cell["gets"] <= limit.gets and cell["posts"] <= limit.posts


def violations(name, result):
    """Returns a sentence for each way in which a row's result differs from what is expected. Traefik is not judged."""
    row, found = ROWS[name], [result["error"]] if "error" in result else []
    for column, cell in result["cells"].items():
        limit = row.limits.get(column, NO_FAILURES)
        if column in row.known_faults:
            if is_within(cell, limit):
                found.append(f"{column} is within its limit: remove its known fault")
        elif column != Column.TRAEFIK and not is_within(cell, limit):
            found.append(
                f"{column} failed {describe(cell)}; the limit is {describe_limit(limit)}: {cell['problems']}"
            )
    return found


def describe(cell):
    """Returns a cell's text, such as "3 POSTs of 500"."""
    text = f"{describe_counts(cell['gets'], cell['posts'])} of {cell['requests']:,}"
    return text if cell["has_recovered"] else f"{text}, and stays down"


def describe_limit(limit):
    return describe_counts(limit.gets, limit.posts)


def describe_counts(gets, posts):
    counts = [
        f"{count:,} {kind}{'s' * (count > 1)}" for count, kind in ((gets, "GET"), (posts, "POST")) if count
    ]
    return " + ".join(counts) or "0"


def summary(name, result):
    """Returns a row's result as one line."""
    known_faults = ROWS[name].known_faults
    cells = [
        f"{column}: {describe(cell)}{' (known fault)' * (column in known_faults)}"
        for column, cell in result["cells"].items()
    ]
    return f"{name:30} {' | '.join(cells)}"


def page(record):
    """Returns the published page for the contents of RECORD."""
    parts, notes = [INTRODUCTION], {}
    for group in dict.fromkeys(row.group for row in ROWS.values()):
        results = {name: record["rows"][name] for name, row in ROWS.items() if row.group == group}
        columns = list(next(iter(results.values()))["cells"])
        lines = [
            f"## {group}\n",
            f"| Event | Row | {' | '.join(one[0].upper() + one[1:] for one in columns)} |",
        ]
        lines.append("|---" * (len(columns) + 2) + "|")
        for name, result in results.items():
            cells = [_cell_text(ROWS[name], column, result["cells"][column], notes) for column in columns]
            lines.append(f"| {ROWS[name].title} | `{name}` | {' | '.join(cells)} |")
        parts.append("\n".join(lines) + "\n")
    parts.append("## Notes\n\n" + "".join(f"{number}. {note}\n" for note, number in notes.items()))
    return "\n".join([*parts, METHOD.format(source=record["source"])])


def _cell_text(row, column, cell, notes):
    """Returns a cell with its limit and the number of its note, which is added to `notes` if it is new."""
    if column in row.known_faults:
        number = notes.setdefault(f"Known fault: {row.known_faults[column]}", len(notes) + 1)
        return f"**{describe(cell)}** (note {number})"
    if limit := row.limits.get(column):
        number = notes.setdefault(limit.reason, len(notes) + 1)
        return f"{describe(cell)} (limit: {limit.gets + limit.posts:,}; note {number})"
    return describe(cell)


def publish(file):
    """Writes RECORD and PAGE from a file of results."""
    text = file.read_text()
    PAGE.write_text(page(json.loads(text)))
    RECORD.write_text(text)


if __name__ == "__main__":
    publish(Path(sys.argv[1]) if sys.argv[1:] else RECORD)
