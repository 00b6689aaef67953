"""The output of `dfs cluster node`, `dfs cluster plan` and `dfs cluster map`."""

import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TypedDict

import click
import trio

from dfs.admin.membership.members import (
    describe_transition,
    history_as_json,
    map_as_json,
    membership,
    usage,
)
from dfs.admin.membership.members import history as ask_history
from dfs.base.formatting import human_size, local_time
from dfs.base.hashing import PARTITIONS
from dfs.cli.common.invocation import JsonObject, echo_json, quorum_timeout
from dfs.cli.display.tables import print_table
from dfs.cluster.changes.change_plan import ChangePlan, spelling_after
from dfs.cluster.changes.edits import Edit, describe
from dfs.cluster.forks import GUIDE
from dfs.cluster.map import ROLES, ClusterMap
from dfs.daemon.datadir import PROGRAMS
from dfs.disk.sharedfile import replace_file
from dfs.errors import ConfigError, NoQuorum
from dfs.system.vfs import pathcheck
from dfs.wire.methods.map_rpc import MapHistoryEntry

MakeEdits = Callable[[ClusterMap, Sequence[Edit]], Sequence[Edit]]


class PlannedShareJson(TypedDict):
    """What a change means for one daemon."""

    name: str
    role: str
    weight: float
    partitions: int
    after: int
    receive: int
    move_bytes: int
    deviation: float


class PlannedRoleJson(TypedDict):
    """What a change means for the replicas of one role."""

    partitions_sharing_zone: int
    partitions_sharing_rack: int
    partitions_sharing_host: int
    moved: float
    least: float


class PlannedSchemeJson(TypedDict):
    """What a change means for the fragments of one scheme."""

    moved: float
    most_in_one: dict[str, int]  # by the kind of failure domain


class ChangePlanJson(TypedDict):
    """The output of `dfs cluster plan --json` for the staged changes."""

    epoch: int
    changes: list[str]
    nodes: list[PlannedShareJson]
    roles: dict[str, PlannedRoleJson]
    erasure: dict[str, PlannedSchemeJson]
    warnings: list[str]


async def stage(file: Path, make: MakeEdits) -> JsonObject:
    """Stage the edits that `make(newest map, staged edits)` returns, and print the next step."""
    async with membership(file, quorum_timeout()) as (cluster, members):
        try:
            before = await members.staged()
        except NoQuorum as e:
            raise NoQuorum(
                f"{e}. A membership change needs a majority of the metadata nodes: start "
                f"them, or see `dfs cluster recover` if they are permanently lost ({GUIDE})",
                *e.details,
            ) from e
        edits = make(await members.newest(), before.edits)
        staged = await members.stage(edits)
        epoch = cluster.get_map().epoch + 1
        for warning in spelling_after(cluster.get_map(), staged.edits):
            click.echo(f"WARNING: {warning}", err=True)
    return _report_staged(staged.edits, epoch)


async def show_staged(file: Path) -> JsonObject:
    """List the staged edits."""
    async with membership(file, quorum_timeout()) as (_, members):
        staged = await members.staged()
        return _report_staged(staged.edits, (await members.newest()).epoch + 1)


def _report_staged(edits: Sequence[Edit], epoch: int) -> JsonObject:
    if not edits:
        click.echo("no changes are staged")
        return {"changes": [], "epoch": None}
    changes = [describe(edit) for edit in edits]
    click.echo(f"staged: {'; '.join(changes)}")
    click.echo(f"review: dfs cluster plan      apply: dfs cluster apply --epoch {epoch}")
    return {"changes": changes, "epoch": epoch}


async def show_change(file: Path, *, as_json: bool) -> None:
    """Print what the staged edits would do."""
    async with membership(file, quorum_timeout()) as (cluster, members):
        staged = await members.staged()
        if not staged.edits:
            raise ConfigError(
                "no changes are staged: stage some with `dfs cluster node "
                "add|drain|remove|replace`, or plan a new cluster with `dfs cluster plan --nodes "
                "N`"
            )
        newest = await members.newest()
        found = await members.plan(*await usage(cluster, newest))
    epoch = found.map.epoch
    if as_json:
        echo_json(_as_json(found, staged.edits))
        return
    click.echo(f"epoch {newest.epoch} -> {epoch}: {'; '.join(map(describe, staged.edits))}")
    for role in ROLES:
        _print_role(found, role)
    for move in found.stripes:
        click.echo(
            f"  erasure coding {move.scheme}: moves {move.moved:.1%} of the fragments; a chunk has"
            f" at most {move.spread.zone} in one zone and {move.spread.host} on one host"
        )
    for warning in found.warnings:
        click.echo(f"WARNING: {warning}")
    click.echo(f"\napply: dfs cluster apply --epoch {epoch}")


def _print_role(found: ChangePlan, role: str) -> None:
    rows = [["node", "weight", "partitions", "after", "to receive", "bytes to move", "from ideal"]]
    for share in found.shares:
        if share.role == role:
            row = [
                share.name,
                f"{share.weight:g}",
                str(share.before),
                str(share.after),
                str(share.receive),
                human_size(share.move_bytes),
                f"{share.deviation:+.1%}" if share.weight else "-",
            ]
            rows.append(row)
    click.echo(f"\n{role} role")
    print_table(rows, right=range(1, 7))
    spread = next(s for s in found.spreads if s.role == role)
    click.echo(
        f"  moves {spread.moved:.1%} of the copies (the new shares alone need {spread.ideal:.1%})"
    )
    shared = [
        f"{number} in one {what}"
        for what, number in (("zone", spread.shared_zone), ("host", spread.shared_host))
        if number
    ]
    if shared:
        click.echo(
            f"  partitions with two copies in one failure domain, of {PARTITIONS}: "
            f"{', '.join(shared)}"
        )
    else:
        click.echo("  every partition's copies are in different zones and on different hosts")


def _as_json(found: ChangePlan, edits: Sequence[Edit]) -> ChangePlanJson:
    return {
        "epoch": found.map.epoch,
        "changes": [describe(edit) for edit in edits],
        "nodes": [
            {
                "name": share.name,
                "role": share.role,
                "weight": share.weight,
                "partitions": share.before,
                "after": share.after,
                "receive": share.receive,
                "move_bytes": share.move_bytes,
                "deviation": round(share.deviation, 4),
            }
            for share in found.shares
        ],
        "roles": {
            spread.role: {
                "partitions_sharing_zone": spread.shared_zone,
                "partitions_sharing_rack": spread.shared_rack,
                "partitions_sharing_host": spread.shared_host,
                "moved": round(spread.moved, 4),
                "least": round(spread.ideal, 4),
            }
            for spread in found.spreads
        },
        "erasure": {
            str(move.scheme): {"moved": round(move.moved, 4), "most_in_one": move.spread._asdict()}
            for move in found.stripes
        },
        "warnings": list(found.warnings),
    }


async def show_map(file: Path, output: Path | None, *, history: bool, as_json: bool) -> None:
    """Print the map, or its history; or write it to a file."""
    async with membership(file, quorum_timeout()) as (cluster, members):
        newest = await members.newest()
        if output is not None:
            write = output.write_bytes if _is_special(output) else partial(replace_file, output)
            await trio.to_thread.run_sync(write, newest.encode())
            message = f"wrote the map of epoch {newest.epoch} to {output}"
            stream = sys.stderr if _is_special(output) else None  # the map may go to stdout
            if as_json:
                echo_json({"epoch": newest.epoch}, stream)
            else:
                click.echo(message, stream)
            return
        if history:
            _print_history(await ask_history(cluster, newest), as_json=as_json)
            return
    _print_map(newest, as_json=as_json)


async def show_nodes(file: Path, as_json: bool) -> None:
    """Print the members of the cluster."""
    async with membership(file, quorum_timeout()) as (_, members):
        found = await members.newest()
    if as_json:
        echo_json(map_as_json(found)["nodes"])
        return
    rows = [
        [node.name, node.zone, node.host, *(node.address(role) or "-" for role in PROGRAMS)]
        for node in found.nodes
    ]
    print_table([["node", "zone", "host", *PROGRAMS.values()], *rows])


def _is_special(path: Path) -> bool:
    """Whether it is a pipe or a device, which is written into and not replaced."""
    return pathcheck.exists(path) and not pathcheck.is_file(path)


def _print_history(entries: Sequence[MapHistoryEntry], *, as_json: bool) -> None:

    if as_json:
        echo_json(history_as_json(entries))
        return
    for entry in entries:
        when = local_time(entry.stamp_ns) if entry.stamp_ns else "-"
        note = entry.note or "next phase"
        click.echo(f"{entry.epoch:6}  {entry.digest.hex()[:16]}  {when:>16}  {note}")


def _print_map(found: ClusterMap, *, as_json: bool) -> None:
    if as_json:
        echo_json(map_as_json(found))
        return
    click.echo(f"epoch {found.epoch}, digest {found.digest.hex()[:16]}")
    click.echo(f"voters: {', '.join(found.node(n).name for n in found.voters)}")
    if found.transition is not None:
        click.echo(f"under way: {describe_transition(found)}")
    for node in found.nodes:
        shares = ", ".join(
            f"{sum(node.number in row for row in found.tables[i])} {role} partitions"
            + " (out)" * (node.number in found.out(role))
            for i, role in enumerate(ROLES)
            if node.address(role)
        )
        click.echo(f"  {node.number:4}  {node.name}  zone {node.zone}: {shares}")
    if found.removed:
        click.echo(
            f"removed permanently: {', '.join((str(number) for number, _ in found.removed))}"
        )
