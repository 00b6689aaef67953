"""The file browser: directories, restore points, versions, downloads and restores."""

import os
import posixpath
from dataclasses import replace
from datetime import UTC, datetime

from starlette.responses import Response
from starlette.types import ASGIApp

from dfs.client.history.restore_points import reference
from dfs.client.paths import exists, split
from dfs.client.states import State, until
from dfs.dashboard.download import FileDownload
from dfs.dashboard.files import BrowsedVolume, describe, read_part
from dfs.dashboard.urls import decode_path
from dfs.dashboard.visit import PageVisit, TablePage
from dfs.errors import DfsError, InvalidArgument
from dfs.volume import items

_RESTORE_MODES = ("missing", "copy", "replace")


async def directory(visit: PageVisit) -> Response:
    """One page of a directory."""
    volume, path = await _locate(visit)
    async with volume.open() as fs:
        attr = await volume.stat(fs, path)
        if not attr.is_dir:
            raise InvalidArgument(f"the path {volume.location(path)} is not a directory")
        part = await read_part(fs, attr.ino, visit.number("after"), visit.text("q"))
        page = visit.paginate(part.names)
        rows = await describe(fs, attr.ino, [*page.rows])
        described = TablePage(rows, page.number, page.pages, page.total)
        encrypted = await volume.is_encrypted(fs.session)
    return _render(
        visit,
        "files",
        volume,
        path,
        rest=part.rest,
        entries=attr.size,
        page=described,
        encrypted=encrypted,
    )


async def download(visit: PageVisit) -> ASGIApp:
    """The content of a file."""
    return FileDownload(visit, *await _locate(visit))


async def snapshots(visit: PageVisit) -> Response:
    """The snapshots, and then the automatic restore points, each newest first."""
    volume, path = await _locate(visit, history=True)
    points = [state for state in volume.points.by_time() if until(state.name) is None]
    points.sort(key=lambda state: (not state.name, -state.time))
    return _render(visit, "snapshots", volume, path, page=visit.paginate(points))


async def versions(visit: PageVisit) -> Response:
    """The versions of a file or directory, which may have been deleted."""
    volume, path = await _locate(visit, history=True)
    history, current, encrypted = await volume.history(path)
    return _render(
        visit,
        "versions",
        volume,
        path,
        page=visit.paginate(history.versions),
        history=history,
        current=current,
        encrypted=encrypted,
        kinds={items.REG: "file", items.DIR: "directory"},
    )


async def confirm_restore(visit: PageVisit) -> Response:
    """Show what a restore would do, and ask what happens to the current version."""
    volume, path = await _locate(visit, history=True)
    volume.require_restore_right()
    copy = _copy_name(path, _restore_point(volume, path))
    async with volume.open() as past:
        await volume.refuse_encrypted(past, "restore")
        attr = await volume.stat(past, path, follow=False)
    async with replace(volume, state=None).open() as live:
        taken = await exists(live, path)
    return _render(visit, "restore", volume, path, attr=attr, taken=taken, copy=copy)


async def restore(visit: PageVisit) -> Response:
    """Restore a path. The restore continues if the browser disconnects."""
    mode = (await visit.form()).get("mode")
    if mode not in _RESTORE_MODES:
        raise InvalidArgument(f"the mode must be one of {', '.join(_RESTORE_MODES)}")
    volume, path = await _locate(visit, history=True)
    state = _restore_point(volume, path)
    parent, name = posixpath.split(path)
    name = _copy_name(path, state) if mode == "copy" else name
    what = f"{volume.location(path)} from {reference(state)} as {os.fsdecode(name)} (mode {mode})"
    try:
        done, other_copies = await volume.restore(path, name, replace=mode == "replace")
    except DfsError as e:
        visit.record(volume.user, "failed to restore %s: %s", what, str(e))
        raise
    visit.record(volume.user, "restored %s", what)
    target = posixpath.join(parent, name)
    return _render(visit, "restored", volume, target, done=done, other_copies=other_copies)


async def _locate(visit: PageVisit, *, history: bool = False) -> tuple[BrowsedVolume, bytes]:
    name = visit.request.path_params["volume"]
    path = decode_path(visit.text("path"))
    user = visit.user()
    at = visit.text("at")
    return await BrowsedVolume.find(visit.cluster, user, name, at, history=history), path


def _restore_point(volume: BrowsedVolume, path: bytes) -> State:
    if volume.state is None:
        raise InvalidArgument("no restore point is chosen: choose a version of the file first")
    if path == b"/":
        raise InvalidArgument(
            "to restore a whole volume, use `dfs snapshot rollback`, or at a site `dfs sync --at"
            " NAME --delete VOLUME:/ VOLUME:/`"
        )
    return volume.state


def _copy_name(path: bytes, state: State) -> bytes:
    """The name for a restored copy, such as `report.20261224T180000Z.pdf`."""
    stem, extension = posixpath.splitext(posixpath.basename(path))
    stamp = f".{datetime.fromtimestamp(state.time // 10**9, UTC):%Y%m%dT%H%M%SZ}".encode()
    if len(name := stem + stamp + extension) <= items.MAX_NAME:
        return name
    return stem[: items.MAX_NAME - len(stamp)].decode(errors="ignore").encode() + stamp


def _render(
    visit: PageVisit, template: str, volume: BrowsedVolume, path: bytes, **values: object
) -> Response:
    return visit.render(
        template,
        http_status=200,
        name=volume.info.name,
        state=volume.state,
        may_read_history=volume.user.may_read_history(volume.info.volume_id),
        may_restore=volume.user.may_restore(volume.info.volume_id),
        at=reference(volume.state) if volume.state else "",
        path=path,
        names=split(path),
        path_of=lambda names: b"/" + b"/".join(names),
        **values,
    )
