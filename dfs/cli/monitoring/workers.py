"""`dfs node workers`, which lists, runs, pauses and resumes the daemons' background workers."""

from pathlib import Path

import click

from dfs.admin.node_queries import WorkerLists, control_worker, list_workers
from dfs.base.formatting import human_size, printable
from dfs.cli.common.invocation import JsonObject, echo_json, run_async
from dfs.cli.display.tables import print_table
from dfs.daemon.datadir import PROGRAMS
from dfs.errors import DfsError


def show(file: Path, name: str | None, *, as_json: bool) -> bool:
    """Print the workers of one node or of all; returns False if a daemon did not respond."""
    cluster, found = run_async(list_workers, file, name)
    names = {node.number: node.name for node in cluster.nodes}
    if as_json:
        echo_json(
            [
                {"node": names[number], "role": PROGRAMS[role], "error": str(workers)}
                if isinstance(workers, DfsError)
                else {"node": names[number], "role": PROGRAMS[role], "workers": workers}
                for (number, role), workers in found.items()
            ]
        )
    else:
        _print(names, found)
    return not any(isinstance(workers, DfsError) for workers in found.values())


def control(file: Path, name: str, worker: str, action: str) -> list[JsonObject]:
    """Run, pause or resume a worker in each daemon of a node that has it."""
    done = run_async(control_worker, file, name, worker, action)
    for role, status in done:
        click.echo(f"{name} {PROGRAMS[role]}: {worker} is {status['state']}")
    return [{"node": name, "role": PROGRAMS[role], "workers": [status]} for role, status in done]


def _print(names: dict[int, str], found: WorkerLists) -> None:
    rows = [["node", "role", "worker", "state", "items/s", "bytes/s", "progress"]]
    errors = []
    for (number, role), workers in found.items():
        where = [names[number], PROGRAMS[role]]
        if isinstance(workers, DfsError):
            errors.append(f"{' '.join(where)}: {workers}")
            continue
        for w in workers:
            progress = printable(str(w["progress"]))
            if w["fraction"] is not None:
                progress = f"{100 * w['fraction']:.0f} % {progress}"
            speed = f"{w['items_per_s']:.1f}", human_size(w["bytes_per_s"])
            rows.append([*where, w["name"], w["state"], *speed, progress])
            if w["last_error"]:
                errors.append(f"{' '.join(where)} {w['name']}: {printable(w['last_error'])}")
    print_table(rows)
    if errors:
        click.echo()
    for line in errors:
        click.echo(line)
