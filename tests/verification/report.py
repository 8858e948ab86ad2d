"""Records the sums of verification runs in docs/measurements/verification.json. They are published in
docs/explanation/verification.md, and the result for each seeded bug in tests/simulation/mutants/FOUND.md.

`python -m tests.verification.report` rewrites the table, which is needed after a change of the version."""

import datetime
import json
import statistics
import subprocess
from collections import Counter
from pathlib import Path

from kvstore.version import VERSION

DOCS = Path(__file__).parent.parent.parent / "docs"
RECORD = DOCS / "measurements/verification.json"
PAGE = DOCS / "explanation/verification.md"
SEEDED = DOCS.parent / "tests" / "simulation" / "mutants" / "FOUND.md"
BEGIN, END = "<!-- figures: written by python -m tests.verification --record -->", "<!-- end of figures -->"
ALL_TIME_COUNTS = ("violations", "mended", "false_alarms")
YEAR_S = 365.25 * 86_400


def _git(*arguments):
    done = subprocess.run(["git", *arguments], capture_output=True, text=True, check=True, cwd=DOCS.parent)
    return done.stdout.strip()


def recorded():
    return json.loads(RECORD.read_text()) if RECORD.exists() else []


def next_seed(check):
    """Returns the seed after the last recorded one, so that no seed is counted twice."""
    return max((run["first_seed"] + run["count"] for run in recorded() if run["check"] == check), default=1)


def record(check, first_seed, count, seconds, counts, *, failed):
    """Adds a run to the record, and writes the two pages. `count` is the number of seeds or power failures."""
    run = {
        "check": check,
        "version": VERSION,
        "commit": _git("rev-parse", "--short", "HEAD"),
        "date": datetime.date.today().isoformat(),
        "first_seed": first_seed,
        "count": count,
        "seconds": round(seconds),
        "failed": failed,
        "counts": counts,
    }
    runs = summed([*recorded(), run])
    RECORD.write_text(json.dumps(runs, indent=1) + "\n")
    publish(runs)
    mutants = [run["counts"] for run in runs if run["check"] == "mutants" and run["counts"]]
    if mutants:
        SEEDED.write_text(_seeded_bugs(mutants[-1]["schedules"]))


def summed(runs):
    """Returns one entry for each check: the sum of its runs with the version that was tested last. The entry has the
    commit and date of the last run, and the violations of all versions."""
    entries = []
    for check in dict.fromkeys(run["check"] for run in runs):
        check_runs = [run for run in runs if run["check"] == check]
        last = check_runs[-1]
        current = [run for run in check_runs if run["version"] == last["version"]]
        counts, all_time = _total(current), _total(check_runs)
        count = counts.pop("seeds")
        kept = {name: all_time[name] for name in ALL_TIME_COUNTS if name in all_time}
        end = max(run["first_seed"] + run["count"] for run in check_runs)  # so that next_seed() is unchanged
        entries.append(
            last
            | {"first_seed": end - count, "count": count, "counts": {**last["counts"], **counts, **kept}}
            | {"seconds": sum(run["seconds"] for run in current)}
        )
    return entries


def publish(runs):
    """Replaces the table of counts on the page."""
    before, _, rest = PAGE.read_text().partition(BEGIN)
    PAGE.write_text(f"{before}{BEGIN}\n\n{figures(runs)}\n\n{END}{rest.partition(END)[2]}")


def figures(runs):
    """Returns the table of counts, in which a row adds up a check's runs with one version: the last one tested."""
    rows = ["| Check | Version | Volume | Unfixed violations |", "|---|---|---|---|"]
    for name, (title, summarize) in ROWS.items():
        check_runs = [run for run in runs if run["check"] == name and run["counts"]]
        if check_runs:
            version = check_runs[-1]["version"]
            volume = summarize([run for run in check_runs if run["version"] == version])
            total = _total(check_runs)  # A new version does not clear an earlier violation.
            unfixed = total["violations"] - total["mended"]
            label = version if version == VERSION else f"{version} (older)"
            rows.append(f"| {title} | {label} | {volume} | {unfixed} |")
    return "\n".join(rows)


def outdated(runs):
    """Yields a line for each check whose last recorded run is older than the code that the check covers."""
    for name, subjects in SUBJECTS.items():
        last = next((run for run in reversed(runs) if run["check"] == name), None)
        changed = _git("rev-list", "-1", "HEAD", "--", *subjects.split())
        command = ["git", "merge-base", "--is-ancestor", changed, last["commit"] if last else ""]
        if subprocess.run(command, capture_output=True, cwd=DOCS.parent).returncode:
            counted = f"counted at {last['commit']}, {last['date']}" if last else "never counted"
            yield f"{ROWS[name][0]}: {counted}; {subjects} changed last at {changed[:8]}"


def _total(runs):
    total = Counter(seeds=sum(run["count"] for run in runs))
    for run in runs:
        total.update({name: count for name, count in run["counts"].items() if isinstance(count, int | float)})
    return total


def _counted(runs, names):
    total = _total(runs)
    return ", ".join(f"{total[name]:,} {text}" for name, text in names.items() if total[name])


def _simulation(runs):
    shown = {"seeds": "schedules", "events": "events", "leaderships": "leaderships"}
    return f"{_counted(runs, shown)}, {_total(runs)['simulated_s'] / 3600:,.0f} simulated cluster-hours"


def _long_life(runs):
    counted = _counted(runs, {"incidents": "periods of faults", "leaderships": "leaderships"})
    years = _total(runs)["simulated_s"] / YEAR_S
    return f"{years:.1f} simulated cluster-years, {counted}. Idle hours are skipped"


def _soak(runs):
    shown = {
        "seeds": "days",
        "incidents": "periods of faults",
        "operations": "operations",
        "starts": "starts",
    }
    return f"{_counted(runs, shown)}. Idle minutes are skipped"


def _mutants(runs):
    """Summarizes the mutants of the last run."""
    schedules = runs[-1]["counts"]["schedules"].values()
    found = [count for count in schedules if count]
    return (
        f"{len(found)} of {len(schedules)} seeded bugs found, median {statistics.median(found):g} schedules, "
        f"maximum {max(found):,}"
    )


def _chaos(runs):
    names = {"runs": "runs", "operations": "operations", "watch_events": "watch events", "faults": "faults"}
    names |= {"requests": "requests through HAProxy and Envoy"}
    return f"{_counted(runs, names)}; {_total(runs)['upgrades']:,} of the runs with upgrades"


ROWS = {
    "simulation": ("simulated consensus", _simulation),
    "long_life": ("simulated years of consensus", _long_life),
    "whole_member": (
        "simulated members",
        lambda runs: _counted(runs, {"seeds": "schedules", "operations": "operations", "crashes": "crashes"}),
    ),
    "soak": ("simulated days with one kind of fault", _soak),
    "mutants": ("seeded bugs", _mutants),
    "crash": ("power failures", lambda runs: _counted(runs, {"states": "crash states"})),
    "chaos": ("chaos tests", _chaos),
}


SUBJECTS = {
    "simulation": "raft/*.py",
    "long_life": "raft/*.py",
    "whole_member": "raft/*.py kvstore/member/*.py",
    "soak": "raft/*.py kvstore/member/*.py",
    "mutants": "raft/*.py kvstore/member/*.py",
    "crash": "kvstore/member/wal/*.py",
    "chaos": "raft/*.py kvstore/*.py",
}
"""The files that each check covers, as git pathspecs."""


def _seeded_bugs(schedules):
    from tests.simulation.mutants.catalogue import FAMILIES, FOUND_BY_TESTS

    lines = [
        "# Seeded bugs, and how many simulated schedules found each",
        "",
        "Written by `make verify-bugs RECORD=1`. Each row number refers to a catalogue of bugs in similar stores:",
        "elections 1-10, log 11-20, reads 21-25, membership and snapshots 26-34, storage 35-42, watches 43-57.",
        "If few schedules would trigger a bug, the named test must detect it.",
        "",
        "| seeded bug | row | schedules until found |",
        "|---|---|---|",
    ]
    for family, mutants in FAMILIES.items():
        lines.append(f"| **{family}** | | |")
        for mutant in mutants:
            row, _, description = (mutant.__doc__ or "").partition(": ")
            test = FOUND_BY_TESTS.get(mutant.__name__, "").partition("::")[2]
            found = f"`{test}`" if test else schedules.get(mutant.__name__) or "survives"
            lines.append(f"| {' '.join(description.split())} | {row} | {found} |")
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    publish(recorded())
