"""`dfs gc`, which inspects and controls garbage collection."""

from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from dfs.base.formatting import count, human_size, local_time
from dfs.cli.common.invocation import (
    JsonObject,
    cluster_file,
    cluster_option,
    echo_json,
    json_option,
    json_result,
    quorum_timeout,
    run_async,
    warn,
)
from dfs.cli.common.location import LOCATION, VolumeLocation, is_location
from dfs.cli.common.spellings import CommandGroup
from dfs.errors import InvalidArgument, NotFound

if TYPE_CHECKING:
    from dfs.admin.garbage_collection import ChunkExplanation, GcStatus
    from dfs.client.connect import Cluster
    from dfs.client.membership import SettingChanges


MAX_EXPLAINED = 50  # chunks of a file that are explained


class _Rate(click.ParamType):  # type: ignore[type-arg]  # no generic in click 8.1
    name = "rate"

    def convert(
        self, value: str | float, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        """Parse deletions per second; `unlimited` is 0."""
        if value == "unlimited":
            return 0.0
        try:
            found = float(value)
        except ValueError:
            found = 0.0
        if not 0 < found < float("inf"):
            self.fail(f"{value!r} is not a number of deletions per second, such as 500", param, ctx)
        return found


@click.group(cls=CommandGroup)
def gc() -> None:
    """Inspect and control garbage collection (GC).

    Garbage collection runs automatically, in cycles. It deletes data that no volume, snapshot
    or restore point references. That normally takes a few minutes, and less when disks fill up.
    """


@gc.command()
@cluster_option
@json_option
def status(cluster_path: str | None, as_json: bool) -> None:
    """Show the result of the last GC cycle and the next start."""
    from dfs.admin import garbage_collection

    found = run_async(_call, cluster_file(cluster_path), garbage_collection.status)
    if as_json:
        echo_json(found)
        return
    for line in _lines(found):
        click.echo(line)


def _lines(found: "GcStatus") -> list[str]:
    last = found["round"]
    lines = []
    if found["paused"]:
        lines.append(f"paused at {', '.join(found['paused'])}; run `dfs gc resume` to continue")
    if not last:
        lines.append(
            "no GC cycle has finished yet"
            if found["node"]
            else "no node is running garbage collection"
        )
    else:
        totals = last["totals"]
        live = found["live_bytes"]
        if live is not None:
            more = human_size(max(0, totals["chunk_bytes"] - live))
            lines.append(
                f"live      {human_size(live)} in files; snapshots and history keep {more} more"
            )
        lines += [
            f"in use    {human_size(totals['chunk_bytes'])} in {count(totals['chunks'], 'chunk')}",
            (
                f"garbage   {human_size(totals['waiting_bytes'])} in "
                f"{count(totals['waiting'], 'object')}, in the grace period or due for deletion"
            ),
            (
                f"history   {count(last['states'], 'restore point')} of "
                f"{count(last['volumes'], 'volume')}; {human_size(last.get('reclaimable', 0))} "
                "reclaimable"
            ),
            (
                f"last      cycle {last['round']} at {local_time(last['began'])}, "
                f"{last['took']:.1f} s: {human_size(last['deleted_bytes'])} deleted in "
                f"{count(last['deleted'], 'object')}"
            ),
            f"deleted   {human_size(found['deleted_bytes'])} since {found['node']} was started",
        ]
        if last.get("rate"):
            lines.append(f"rate      at most {last['rate']:g} deletions per second")
        if last["need"]:
            lines.append("a disk is filling up: garbage is deleted without delay")
        lines += [f"at risk   volume {name}: {what}" for name, what in last.get("at_risk", ())]
        lines += [f"ongoing   {work}" for work in last.get("unfinished", ())]
        lines += [f"held up   {why}" for why in last["held_up"]]
        lines += [f"closed    {why}" for why in last.get("closed", ())]
    if found["next_in"] is not None and not found["paused"]:
        lines.append(f"next      in {found['next_in']:.0f} s, at {found['node']}")
    if found["last_error"]:
        lines.append(f"error     {found['last_error']}")
    return [*lines, *(f"not asked {error}" for error in found["errors"])]


@gc.command()
@cluster_option
@json_result
@click.option("--dry-run", is_flag=True, help="Only count the garbage; delete nothing.")
def run(cluster_path: str | None, dry_run: bool) -> JsonObject:
    """Delete all garbage now.

    This includes unreferenced data that would otherwise be kept for a grace period of one day.
    Restore points are kept. The command returns at once; the work takes a few GC cycles, about
    a minute, and `dfs gc status` shows its progress. The command is refused while garbage
    collection is paused.
    """
    from dfs.admin import garbage_collection

    run_async(_call, cluster_file(cluster_path), partial(garbage_collection.run, dry=dry_run))
    click.echo("garbage collection has started; `dfs gc status` shows its progress")
    return {"dry_run": dry_run}


@gc.command()
@cluster_option
@json_result
def pause(cluster_path: str | None) -> JsonObject:
    """Pause garbage collection until `dfs gc resume`.

    Nothing is deleted, and no existing restore point expires, even if the disks fill up. New
    restore points are still made. The pause survives restarts, and `dfs health` warns of it.
    """
    return _control(cluster_path, "pause", "paused: nothing is deleted until `dfs gc resume`")


@gc.command()
@cluster_option
@json_result
def resume(cluster_path: str | None) -> JsonObject:
    """Resume garbage collection after `dfs gc pause`."""
    return _control(cluster_path, "resume", "garbage collection resumed")


@gc.command()
@cluster_option
@json_option
@click.argument("rate", type=_Rate(), metavar="[N|unlimited]", required=False)
def rate(cluster_path: str | None, as_json: bool, rate: float | None) -> None:
    """Limit deletions to N per second, or show the limit.

    The limit counts chunks and metadata tree nodes. It applies to the whole cluster, starting
    with the next GC cycle. It does not apply while a disk is filling up, or after `dfs gc run`.

    \b
    Examples:
      dfs gc rate 500
      dfs gc rate unlimited
    """
    from dfs.admin.membership.members import settings

    changes: SettingChanges = {} if rate is None else {"gc_rate": rate}
    found = run_async(
        partial(settings, cluster_file(cluster_path), quorum_timeout(), **changes)
    ).gc_rate
    if as_json:
        echo_json({"rate": found or None})
    else:
        click.echo(f"at most {found:g} deletions per second" if found else "unlimited")


def _control(cluster_path: str | None, action: str, done: str) -> JsonObject:
    from dfs.admin.garbage_collection import pause_or_resume

    unreachable = run_async(
        _call, cluster_file(cluster_path), partial(pause_or_resume, action=action, warn=warn)
    )
    for name in unreachable:
        click.echo(f"{name} does not answer: check `dfs gc status` when it is back", err=True)
    click.echo(done)
    return {"paused": action == "pause", "unreachable": unreachable}


@gc.command()
@cluster_option
@json_option
@click.argument("what", metavar="CHUNK|VOLUME:/PATH")
def why(cluster_path: str | None, as_json: bool, what: str) -> None:
    """Show what references a chunk, or the chunks of a file.

    The answer is as of the last GC cycle. CHUNK is the start of a chunk ID, at least 8 hex
    digits, as `dfs fsck` and the chunkserver logs print it.

    \b
    Examples:
      dfs gc why 8c16b0c6a545f193
      dfs gc why photos:/docs/report.pdf
    """
    file = cluster_file(cluster_path)
    if is_location(what):
        found = run_async(_why_of, file, LOCATION.convert(what, None, None))
    else:
        found = run_async(_why, file, [_prefix(what)])
    if as_json:
        echo_json(found)
        return
    if not found:
        raise NotFound(
            f"the garbage collector has no record of {what}: it was deleted, or is newer than the "
            "last GC cycle"
        )
    for row in found:
        users = f" of {' or '.join(row['volumes'])}" if row["volumes"] else ""
        if row["references"]:
            what = (
                f"referenced {count(row['references'], 'time')}, by "
                f"{row['path'] or 'a file' + users}"
            )
        elif row["since"]:
            what = f"unreferenced since {local_time(row['since'])}: it will be deleted after a day"
        else:
            what = f"garbage{users}: it will be deleted in the next GC cycles"
        click.echo(f"{row['id']}  {human_size(row['size'])}  {what}")


def _prefix(digits: str) -> bytes:
    try:
        prefix = bytes.fromhex(digits)
    except ValueError as e:
        raise InvalidArgument(
            f"{digits!r} is neither a chunk ID (an even number of hex digits) nor a file in a "
            "volume, such as photos:/docs/report.pdf"
        ) from e
    if len(prefix) < 4:
        raise InvalidArgument(f"{digits!r} is too short for a chunk ID: give at least 8 digits")
    return prefix


async def _call[T](file: Path, function: "Callable[[Cluster], Awaitable[T]]") -> T:
    from dfs.admin.nodes import reach

    async with reach(file) as cluster:
        return await function(cluster)


async def _why(file: Path, prefixes: list[bytes]) -> "list[ChunkExplanation]":
    from dfs.admin.garbage_collection import explain

    return await _call(file, partial(explain, prefixes=prefixes))


async def _why_of(file: Path, place: VolumeLocation) -> "list[ChunkExplanation]":
    from dfs.cli.common.client import volume
    from dfs.cli.common.lookup import prefix_errors, stat_location
    from dfs.client.locations import first_chunks

    async with volume(file, place.volume, mode="ro") as (fs, _):
        with prefix_errors(place):
            attr = await stat_location(fs, place)
        if attr.is_dir:
            raise InvalidArgument(f"{place} is a directory: name a file in it")
        chunks, total = await first_chunks(fs.session, attr.ino, MAX_EXPLAINED)
    if not chunks:
        raise NotFound(
            f"{place} has no chunks: it is empty, or so small that it is kept with the metadata"
        )
    if total > MAX_EXPLAINED:
        warn(f"{place} has {total} chunks: these are the first {MAX_EXPLAINED}")
    return await _why(file, chunks)
