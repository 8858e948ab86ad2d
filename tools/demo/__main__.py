"""The command line of the demo: python -m tools.demo. Exits with status 0 if all checks passed."""

import asyncio
import signal
import sys
import tempfile
import time
from pathlib import Path

import click
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from kvstore.client import Client
from tools.demo.hops import HOPS
from tools.demo.scenario import SECOND_SITE, Demo
from tools.launcher.cluster import new_cluster
from tools.launcher.process import ProgramFailed, Programs
from tools.launcher.programs import MissingRequirement, program_path


class EventPrinter:
    """Prints each event with the milliseconds since the start."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._started = time.monotonic()

    def __call__(self, text: str) -> None:
        since_ms = (time.monotonic() - self._started) * 1e3
        self._console.print(f"[dim]{since_ms:7.0f} ms[/dim]  {text}", highlight=False, soft_wrap=True)


@click.command()
@click.option("--keep", is_flag=True, help="Keep everything running, and print commands to try.")
@click.option("--server", default="kvstore", show_default=True, help="Server program; `etcd` to compare.")
def main(keep: bool, server: str) -> None:
    """Start three members, a proxy and four web servers on loopback, kill a web server and the leader, and check that
    nothing is lost."""
    console = Console(width=None if sys.stdout.isatty() else 110)
    try:
        status = asyncio.run(_main(console, keep, program_path(server)))
    except KeyboardInterrupt:
        status = 130
    except (ProgramFailed, MissingRequirement) as problem:
        console.print(f"[red]the demo failed:[/red] {escape(str(problem))}", highlight=False, soft_wrap=True)
        status = 1
    sys.exit(status)


async def _main(console: Console, keep: bool, server: str) -> int:
    report = EventPrinter(console)
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    with tempfile.TemporaryDirectory(prefix="kvstore-demo-") as folder:
        async with Programs() as programs:
            cluster = await new_cluster(Path(folder), server=server).start(programs)
            report(f"three members of {Path(server).name} serve on {', '.join(cluster.endpoints)}")
            async with Client(cluster.endpoints) as client:
                demo = Demo(cluster, Path(folder), programs, client, report)
                await demo.run()
                has_passed = _print_tables(console, demo)
                if keep:
                    _print_commands(console, demo)
                    await asyncio.Event().wait()
    return 0 if has_passed else 1


def _print_tables(console: Console, demo: Demo) -> bool:
    """Prints the results, and returns whether all checks passed."""
    hops = Table(title=f"from ready to the first response, median of {len(demo.instances)}")
    for name in ("proxy", *HOPS):
        hops.add_column(name)
    for proxy_row in demo.hops.rows():
        hops.add_row(*proxy_row)
    console.print(hops)
    table = Table(title="results")
    for name in ("check", "result", "passed"):
        table.add_column(name)
    marks = {None: "", True: "[green]yes[/green]", False: "[red]NO[/red]"}
    for row in demo.rows:
        table.add_row(row.label, row.figure, marks[row.passed])
    console.print(table)
    return all(row.passed is not False for row in demo.rows)


def _print_commands(console: Console, demo: Demo) -> None:
    endpoints = ",".join(demo.cluster.endpoints)
    lines = [
        "The demo runs until Ctrl-C. In another terminal:",
        f"  curl {demo.url}",
        f"  curl -H 'Host: {SECOND_SITE}' {demo.url}",
        f"  export KVCTL_ENDPOINTS={endpoints}",
        "  kvctl endpoint status -w table",
        "  kvctl get --prefix /kvstore/services/demo/",
        "  kvctl watch --prefix /kvstore/services/demo/",
        f"  kill -9 {demo.instances[0].pid}    # {demo.instances[0].name}; the watch shows how it is removed",
    ]
    console.print("\n".join(lines), highlight=False, soft_wrap=True, markup=False)


if __name__ == "__main__":
    main()
