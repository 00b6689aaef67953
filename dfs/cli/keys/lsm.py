"""`dfs kv lsm`, which shows the storage engine statistics of the metadata nodes."""

from pathlib import Path

import click

from dfs.admin.node_queries import lsm_statistics
from dfs.base.formatting import count, human_size
from dfs.cli.common.invocation import echo_json, run_async
from dfs.cli.display.tables import print_table
from dfs.errors import DfsError
from dfs.wire.methods.lsm_rpc import LsmReport


def show_lsm(file: Path, name: str, *, as_json: bool) -> None:
    """Ask every metadata node, or the one of that name; raises `ConfigError` for no such node."""
    answers = run_async(lsm_statistics, file, name or None).items()
    if as_json:
        echo_json(
            {
                node: {"error": str(state)} if isinstance(state, DfsError) else state
                for node, state in answers
            }
        )
        return
    for i, (node, state) in enumerate(answers):
        if i:
            click.echo()
        if isinstance(state, DfsError):
            click.echo(f"{node}: {state}")
        else:
            _print(node, state)


def _print(node: str, state: LsmReport) -> None:
    filters = "filter passed", "stopped", "false positives"
    rows = [["level", "runs", "tables", "size", "entries", "deleted", "bits/key", *filters]]
    for level in state["levels"]:
        row = [
            str(level["level"]),
            str(level["runs"]),
            str(level["tables"]),
            human_size(level["bytes"]),
            str(level["entries"]),
            str(level["tombstones"]),
            f"{level['filter_bits_per_key']:.1f}",
            str(level["filter_hits"]),
            str(level["filter_negatives"]),
            str(level["filter_false_positives"]),
        ]
        rows.append(row)
    click.echo(node)
    print_table(rows, right=range(10))
    memory = state["memory"]
    log = state["log"]
    reserve = state["reserve"]
    click.echo(
        f"  amplification  write {state['write_amplification']:.2f}, "
        f"space at most {state['space_amplification']:.2f}"
    )
    click.echo(f"  block cache    hit rate {state['cache_hit_rate']:.1%}")
    click.echo(
        f"  memory         {human_size(memory['total'])} of at most "
        f"{human_size(memory['budget'])}: memtables {human_size(memory['memtables'])}, "
        f"blocks {human_size(memory['cache'])}, indexes and filters "
        f"{human_size(memory['indexes'])}, snapshots {human_size(memory['snapshots'])}"
    )
    click.echo(
        f"  log            {count(log['segments'], 'segment')}, {human_size(log['bytes'])}, "
        f"{human_size(log['unsynced_bytes'])} not synced yet"
    )
    click.echo(
        f"  work           {count(state['flushes'], 'flush')}, {count(state['merges'], 'merge')} "
        f"since the start, {count(state['frozen_memtables'], 'memtable')} and "
        f"{count(state['pending_merge'], 'run')} waiting"
    )
    if reserve["missing"]:
        click.echo("  FULL DISK      the reserve is in use: puts are refused, deletes are not")
    for name in state["quarantined"]:
        click.echo(f"  QUARANTINED    {name}")
    for first, last, table in state["lost"]:
        click.echo(
            f"  LOST           {first!r} to {last!r} of {table!s}: fetching from other replicas"
        )
