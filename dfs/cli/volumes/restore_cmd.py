"""`dfs log`, `dfs diff` and `dfs restore`, which inspect and restore earlier versions of files."""

import os
from typing import TYPE_CHECKING, TypedDict, Unpack

import click

from dfs.base.formatting import count, human_size, local_time, printable
from dfs.cli.common.at import time_option
from dfs.cli.common.completion import volume_names
from dfs.cli.common.invocation import (
    cluster_file,
    cluster_option,
    echo_json,
    json_option,
    quorum_timeout,
    run_async,
    warn,
)
from dfs.cli.common.location import LOCATION, VolumeLocation
from dfs.cli.display.json_array import echo_json_items
from dfs.cli.display.progress_line import ProgressLine
from dfs.cli.files.file_cmd import KINDS
from dfs.cli.volumes.oldcopies import warn_of_old_copies
from dfs.errors import AlreadyExists, FsError, InvalidArgument, NotFound

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dfs.client.connect import Cluster
    from dfs.client.filesystem import FileSystem
    from dfs.client.history.changes import PathChange
    from dfs.client.history.restore_points import RestorePoints
    from dfs.client.history.tree_paths import Names
    from dfs.client.history.versions import PathHistory, PathVersion
    from dfs.client.posix.attributes import Attr
    from dfs.client.posix.permissions import FilePermissions
    from dfs.client.session.view.fixed import FixedSession
    from dfs.client.states import State
    from dfs.volume.items import Inode


_DiffMoments = TypedDict("_DiffMoments", {"from": str | None, "to": str | None})


class _InodeJson(TypedDict, total=False):
    """The attributes of a path. They are absent if it has no inode."""

    type: str
    size: int
    mode: int
    uid: int
    gid: int
    mtime_ns: int


class PathVersionJson(_InodeJson):
    """A row of `dfs log --json`."""

    time_ns: int
    kept: bool
    snapshot: str | None
    what: tuple[str, ...]
    path: str
    other_path: str | None
    writers: tuple[str, ...]


class PathChangeJson(_InodeJson):
    """A row of `dfs diff --json`."""

    what: str
    path: str
    old_path: str | None


async def open_history(cluster: "Cluster", volume: str) -> "tuple[RestorePoints, FixedSession]":
    """Return the restore points of a volume, and a session that can read any of them."""
    from dfs.client.opening import find_history
    from dfs.client.session.view.fixed import FixedSession

    info, past = await find_history(cluster, volume, timeout=quorum_timeout())
    session = FixedSession(cluster, info.volume_id, info.params, b"", 0, deadline=quorum_timeout())
    return past, session


@click.command()
@cluster_option
@json_option
@click.argument("place", type=LOCATION, metavar="VOLUME:/PATH")
def log(cluster_path: str | None, as_json: bool, place: VolumeLocation) -> None:
    """List the versions of a file or directory, newest first.

    The command prints one line for each restore point or snapshot in which the file changed. A
    line shows the time (which --at accepts), the size, the kind of change, and the clients that
    wrote to the volume since the previous restore point. A directory changes when entries are
    added or removed. Renames are followed.

    \b
    Example:
      dfs log photos:/docs/report.pdf
    """
    from dfs.cli.common.lookup import prefix_errors
    from dfs.client.diagnosis import reached
    from dfs.client.history.restore_points import current_state
    from dfs.client.history.tree_paths import names_of
    from dfs.client.history.versions import history_of
    from dfs.client.session.naming import summarize_sessions

    async def work() -> "tuple[PathHistory, State]":
        async with reached(cluster_file(cluster_path)) as cluster:
            past, session = await open_history(cluster, place.volume)
            now = await current_state(cluster, session.volume, deadline=quorum_timeout())
            states = [*past.by_time(), now]
            with prefix_errors(place):
                names = await names_of(session, place.lookup_path, reversed(states))
            found = await history_of(session, names, states)
            if not found.versions:
                raise NotFound(f"{place} does not exist, and no restore point contains it: {past}")
            return found, now

    with ProgressLine(f"searching the history of {place}"):
        found, now = run_async(work)
    if as_json:
        versions = [(version, version.state is not now) for version in found.versions]
        echo_json([_version_as_dict(place.volume, v, kept=kept) for v, kept in versions])
    else:
        for version in found.versions:
            when = "now" if version.state is now else local_time(version.state.time)
            by = printable(summarize_sessions(version.writers))
            what = _what(place.volume, version)
            click.echo(f"{when:19}  {_size(version.inode):>10}  {what}{f', by {by}' if by else ''}")
    if found.lost:
        warn(
            "the file was renamed from a directory that is too large to search, so earlier "
            "versions are not listed"
        )
    if found.unread:
        states = count(found.unread, "restore point")
        warn(
            f"skipped {states} in which this path cannot be read, because metadata tree nodes are "
            "lost"
        )


def _what(volume: str, version: "PathVersion") -> str:
    from dfs.client.history.versions import OLDEST

    if version.inode is not None and OLDEST in version.what:
        return f"unchanged since {local_time(version.inode.mtime)}"
    what = " and ".join(version.what)
    if version.other is None:
        return what
    return f"{what} {'to' if version.inode is None else 'from'} {_place(volume, version.other)}"


def _size(inode: "Inode | None") -> str:
    if inode is None:
        return ""
    return (
        count(inode.size, "name")
        if KINDS.get(inode.kind) == "directory"
        else human_size(inode.size)
    )


def _place(volume: str, names: "Names") -> VolumeLocation:
    return VolumeLocation(volume, b"/" + b"/".join(names), directory=False)


def _version_as_dict(volume: str, version: "PathVersion", *, kept: bool) -> PathVersionJson:
    other = _place(volume, version.other).text if version.other else None
    return {
        "time_ns": version.state.time,
        "kept": kept,
        "snapshot": version.state.name or None,
        "what": version.what,
        "path": _place(volume, version.path).text,
        "other_path": other,
        "writers": version.writers,
        **_inode_as_dict(version.inode),
    }


def _inode_as_dict(inode: "Inode | None") -> _InodeJson:
    if inode is None:
        return {}
    return {
        "type": KINDS.get(inode.kind, "special"),
        "size": inode.size,
        "mode": inode.mode,
        "uid": inode.uid,
        "gid": inode.gid,
        "mtime_ns": inode.mtime,
    }


@click.command()
@cluster_option
@json_option
@time_option("--from", text="The earlier point in time.", required=True)
@time_option(
    "--to", text="The later point in time.", syntax="Same syntax as --from. [default: now]"
)
@click.argument("volume", shell_complete=volume_names)
def diff(
    cluster_path: str | None, as_json: bool, volume: str, **moments: Unpack[_DiffMoments]
) -> None:
    """List the paths that differ between two versions of VOLUME.

    Each line shows whether the path was created, changed, renamed or removed, or only its
    attributes changed. The contents of a renamed directory are not listed as changed. The
    command reads only the metadata that differs, and the directories above it.

    \b
    Examples:
      dfs diff photos --from yesterday
      dfs diff photos --from release --to "2026-12-23 14:30"
    """
    from dfs.client.cluster.agreed_time import cluster_now
    from dfs.client.diagnosis import reached
    from dfs.client.history.changes import pinned_changes

    async def work() -> "Sequence[PathChange]":
        async with reached(cluster_file(cluster_path)) as cluster:
            past, session = await open_history(cluster, volume)
            now = await cluster_now(cluster)
            old = past.find(moments["from"] or "", now)
            live = moments["to"] in (None, "now")  # the volume, not its last restore point
            new = None if live else past.find(moments["to"] or "", now)
            return await pinned_changes(session, volume, old, new, line.update)

    with ProgressLine(f"comparing the versions of {volume}") as line:
        found = run_async(work)
    if as_json:
        echo_json_items(map(_change_as_dict, found))
        return
    for change in found:
        before = f"{_path(change.before)} -> " if change.before is not None else ""
        click.echo(printable(f"{change.what:10}  {before}{_path(change.path)}"))


def _path(names: "Names") -> str:
    return "/" + os.fsdecode(b"/".join(names))


def _change_as_dict(change: "PathChange") -> PathChangeJson:
    return {
        "what": change.what,
        "path": _path(change.path),
        "old_path": None if change.before is None else _path(change.before),
        **_inode_as_dict(change.inode),
    }


@click.command()
@cluster_option
@json_option
@time_option("--at", text="Restore the version that existed at TIME.", required=True)
@click.option(
    "--to",
    "target",
    type=LOCATION,
    help="Restore to this path, or into this directory. [default: the original path]",
)
@click.option(
    "-f",
    "--force",
    is_flag=True,
    help="Replace an existing file, or an existing directory with all its contents.",
)
@click.option(
    "-p",
    "--preserve",
    is_flag=True,
    help="Restore the old permissions exactly, even if more users can then read.",
)
@click.argument("place", type=LOCATION, metavar="VOLUME:/PATH")
def restore(
    cluster_path: str | None,
    as_json: bool,
    at: str,
    target: VolumeLocation | None,
    force: bool,
    place: VolumeLocation,
    preserve: bool = False,
) -> None:
    """Restore a file or directory from a snapshot or a point in time.

    The path may have been deleted. The command restores contents, names, owners, modes,
    timestamps, links and extended attributes. It copies no file data, so the size of the files
    does not matter. Missing parent directories are recreated, without their other contents.

    A file whose data is lost is reported and skipped, and the exit status is 1. In that case -f
    replaces nothing. Unlike cp(1), the command never merges directories, so DIR/. cannot be
    restored into an existing directory with --to.

    \b
    Examples:
      dfs restore photos:/docs --at "yesterday 14:00"
      dfs restore photos:/docs/report.pdf --at release --to photos:/docs/old.pdf
    """
    from dfs.cli.common.client import volume
    from dfs.cli.common.lookup import prefix_errors, stat_location, time_of
    from dfs.cli.display.problems import ErrorReporter
    from dfs.client.history.restore import Restore, RestoreProgress
    from dfs.client.history.restored_permissions import RestoredEntry, without_new_readers

    if not place.name and (target is None or not target.name):
        raise _whole_volume(place, at)
    file = cluster_file(cluster_path)
    done = RestoreProgress()
    problems = ErrorReporter()
    seen = 0
    closed = 0  # paths that keep today's permissions
    narrowed = 0  # paths that get neither those nor their old ones

    def counting_rule(entry: RestoredEntry) -> "FilePermissions":
        nonlocal closed, narrowed
        wanted = without_new_readers(entry)
        closed += entry.original != wanted == entry.replaced
        narrowed += wanted not in (entry.original, entry.replaced)
        return wanted

    rule = None if preserve else counting_rule

    def restored() -> str:
        return f"{count(done.files, 'file')}, {human_size(done.bytes)}"

    def unreadable(path: bytes, error: FsError) -> None:
        nonlocal seen
        if done.files > seen:
            problems.note_progress()
        seen = done.files
        problems.below(place)(place.path.rstrip(b"/") + path, error)

    async def work() -> tuple[VolumeLocation, int]:
        async with volume(file, place.volume, at=at) as (past, _):
            with prefix_errors(place):
                source = await stat_location(past, place, follow=False)
                into = target or await _original_place(past, place, at)
            async with volume(file, into.volume, adds=True) as (fs, chunks):
                job = Restore(past, fs, chunks, done, unreadable=unreadable, rule=rule)
                if target is not None and place.name:
                    into = await _chosen_place(fs, source, place, target)
                try:
                    with prefix_errors(into), ProgressLine(f"restoring {into}", restored):
                        copies = await job.restore(
                            source, into.path, force=force, parents=target is None
                        )
                except AlreadyExists:
                    raise AlreadyExists(
                        f"{into} exists already: -f replaces it, --to restores to another place"
                    ) from None
                warn_of_old_copies(fs.session.cluster, into.volume, *copies)
        return into, time_of(past)

    into, then = run_async(work)
    if closed:
        warn(
            f"{count(closed, 'path')} kept today's owner, mode and ACL, because the old ones let"
            " more users read: -p restores them too"
        )
    if narrowed:
        warn(
            f"{count(narrowed, 'path')} got narrower permissions, because the old ones would"
            " give access to users who lack it: -p restores the old ones exactly"
        )
    if as_json:
        echo_json(
            {
                "path": into.text,
                "files": done.files,
                "directories": done.directories,
                "bytes": done.bytes,
                "time_ns": then,
            }
        )
        problems.finish()
        return
    what = count(done.files, "file")
    if done.directories:
        what += f" and {done.directories} director{'y' if done.directories == 1 else 'ies'}"
    click.echo(f"restored {into} as of {local_time(then)}: {what}, {human_size(done.bytes)}")
    problems.finish()


def _whole_volume(place: VolumeLocation, at: str) -> click.UsageError:
    from dfs.client.volumes.links import sync_command

    return click.UsageError(
        f"{place} is the whole volume: name a new directory with --to, or use `dfs snapshot "
        "rollback` to restore the volume in place; at a site, or while the volume is mounted, run "
        f"`{sync_command(place.volume, at)}`"
    )


async def _original_place(past: "FileSystem", place: VolumeLocation, at: str) -> VolumeLocation:
    """Return where the restored entry was, as a path without symbolic links and `..`."""
    from dfs.client.paths import real_path

    if not place.directory and place.name != b"..":
        above = place.path.rpartition(b"/")[0]
        return place._replace(path=await real_path(past, above)) / place.name
    directory = place._replace(path=await real_path(past, place.path))
    if not directory.name:
        raise _whole_volume(place, at)
    return directory


async def _chosen_place(
    fs: "FileSystem", source: "Attr", place: VolumeLocation, target: VolumeLocation
) -> VolumeLocation:
    """Return the path that the restored entry gets with `--to`."""
    from dfs.cli.common.lookup import final_target, prefix_errors
    from dfs.client.transfer.operands import entry_name

    with prefix_errors(target):
        into = await final_target(fs, source, place.name, target)
    if into != target and not entry_name(place.spelling):
        raise InvalidArgument(
            f"the contents of {place} cannot be merged into {target}: name a new directory, or"
            " use `dfs cp -r --at`"
        )
    return into
