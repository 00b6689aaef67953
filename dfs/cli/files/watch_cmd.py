"""`dfs watch`, which prints the changes below a path as they happen."""

import errno
import json
from typing import TYPE_CHECKING

import click

from dfs.base.formatting import local_time, printable
from dfs.cli.common.invocation import (
    JsonObject,
    cluster_file,
    cluster_option,
    quorum_timeout,
    run_async,
    writing_stdout,
)
from dfs.cli.common.location import LOCATION, VolumeLocation
from dfs.cli.common.units import SecondsType
from dfs.cli.files.file_cmd import KINDS
from dfs.errors import FsError

if TYPE_CHECKING:
    from dfs.client.connect import Cluster
    from dfs.client.watch.events import WatchEvent


@click.command()
@cluster_option
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object on each line.")
@click.option(
    "--since", metavar="CURSOR", help="Continue after the event with this cursor (see --json)."
)
@click.option(
    "--settle",
    type=SecondsType(),
    default=0.0,
    help="Report a file only after it has not changed for this time, such as 2s.",
)
@click.option(
    "--list",
    "list_files",
    is_flag=True,
    help="Report all existing paths as created: at the start, and after each rescan.",
)
@click.argument("place", type=LOCATION, metavar="VOLUME:/PATH")
def watch(
    cluster_path: str | None,
    as_json: bool,
    since: str | None,
    settle: float,
    list_files: bool,
    place: VolumeLocation,
) -> None:
    """Print the changes below a path as they happen.

    Each line shows whether a path was created, changed, renamed or removed, or only its
    attributes changed, and by which user and host. The line "ready" marks the start, and
    "rescan" means that changes were missed. The command runs until it is interrupted.

    It reports net changes, so it can miss a short-lived file. It is not an audit log.

    The command watches a name. It follows symbolic links only in a path that contains `..` or ends
    in a slash, and only when it starts.

    \b
    Examples:
      dfs watch photos:/inbox
      dfs watch photos:/inbox --json --settle 2s
    """
    from contextlib import aclosing

    from dfs.client.diagnosis import reached
    from dfs.client.opening import find_volume
    from dfs.client.watch.events import READY
    from dfs.client.watch.stream import watch_path

    async def work() -> None:
        async with reached(cluster_file(cluster_path)) as cluster:
            info, _ = await find_volume(cluster, place.volume, timeout=quorum_timeout())
            events = watch_path(
                cluster,
                info.volume_id,
                await _watched_path(cluster, info.volume_id, place, resumes=since is not None),
                since=since,
                settle=settle,
                list_files=list_files,
                deadline=quorum_timeout(),
            )
            is_ready = False
            async with aclosing(events):
                async for event in events:
                    if event.attr is None:
                        was_ready, is_ready = is_ready, event.what == READY
                        if was_ready and is_ready and not as_json:
                            continue  # It only renews the cursor, which a line does not show.
                    with writing_stdout():
                        click.echo(json.dumps(_as_dict(event)) if as_json else _line(event))

    run_async(work)


async def _watched_path(
    cluster: "Cluster", volume: bytes, place: VolumeLocation, *, resumes: bool
) -> bytes:
    """Resolve `..` and a trailing slash. Other paths need no session, and stay as they are."""
    from dfs.cli.common.client import session_name
    from dfs.cli.common.lookup import prefix_errors
    from dfs.client.check.lock_paths import SessionTree
    from dfs.client.paths import real_path, split
    from dfs.client.session.session import open_session

    if not place.name or not (place.directory or b".." in split(place.path)):
        return place.path
    name = session_name(cluster)
    reading = open_session(cluster, volume, mode="ro", name=name, deadline=quorum_timeout())
    async with reading as session:
        try:
            with prefix_errors(place):
                return await real_path(SessionTree(session), place.lookup_path)
        except FsError as e:
            if not resumes or e.errno not in (errno.ENOENT, errno.ENOTDIR):
                raise
            return place.path  # Its removal is among the events after the cursor.


def _line(event: "WatchEvent") -> str:
    before = "" if event.old_path is None else f"{event.old_path} -> "
    user = "an operator" if event.user == "" else event.user
    who = (f"  by {user}" if user else "") + (f" on {event.host}" if event.host else "")
    return printable(f"{local_time(event.time_ns)}  {event.what:10}  {before}{event.path}{who}")


def _as_dict(event: "WatchEvent") -> JsonObject:
    fields = event._asdict()
    if (attr := fields.pop("attr")) is not None:
        fields |= {
            "type": KINDS.get(attr.kind, "special"),
            "size": attr.size,
            "mode": attr.mode,
            "uid": attr.uid,
            "gid": attr.gid,
            "mtime_ns": attr.mtime,
        }
    return fields
