"""Lists the conflicts of an active-active volume, and resolves them as `mv` and `rm` would.

When sites write one file concurrently, or give one name to different files, one version keeps the
name. The others get *conflict names*, which begin with the *stem* of that name
(`dfs.client.volumes.site_names`). The list comes from the shared state (`merge/records.py`), but a
resolution is an ordinary transaction on the volume.
"""

import os
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import NamedTuple

import trio

from dfs.base.codec import unpack
from dfs.base.formatting import printable
from dfs.base.ids import ROOT_INO
from dfs.client.connect import Cluster
from dfs.client.posix.namespace import Namespace
from dfs.client.session.session import Session
from dfs.client.volumes.site_names import parse_conflict, stem_of
from dfs.errors import Busy, InvalidArgument, NotFound
from dfs.geo.control import WRITE_BACK
from dfs.geo.merge.records import FileId, VersionVector, mtime_field
from dfs.geo.merge.state import SharedState, author_of
from dfs.geo.policy import BOTH, NEWEST
from dfs.geo.reports import ReportReader
from dfs.geo.storage import reader_of
from dfs.system.scratch import Scratch, ScratchSet, ScratchSorter
from dfs.volume.trees.nodecache import NodeCache
from dfs.volume.view import Txn
from dfs.wire.geo_report import GeoReport


class ConflictVersion(NamedTuple):
    """One of the files in a conflict."""

    name: bytes
    site: str
    mtime: int  # ns
    size: int
    is_dir: bool


class FileConflict(NamedTuple):
    """The files that compete for one name. The one that has the name comes first, if it exists."""

    directory: tuple[bytes, ...]
    name: bytes
    versions: list[ConflictVersion]

    def path(self, name: bytes = b"") -> str:
        """The absolute path of the contested name, or of another name beside it."""
        return os.fsdecode(b"/" + b"/".join((*self.directory, name or self.name)))

    def is_under(self, top: str) -> bool:
        """Whether one of its paths is `top` or lies below it."""
        prefix = os.path.normpath("/" + top.lstrip("/")).rstrip("/") + "/"
        names = (self.name, *(version.name for version in self.versions))
        return any((self.path(name) + "/").startswith(prefix) for name in names)


async def find_conflicts(
    cluster: Cluster,
    volume_id: bytes,
    timeout: float,
    top: str = "/",
    progress: Callable[[str, int], None] = lambda _what, _count: None,
) -> ScratchSorter[FileConflict]:
    """The conflicts at or below `top`, by path.

    It waits up to `timeout` seconds for the worker to see the present.
    """
    since = cluster.clock.elapsed_ns() + WRITE_BACK

    def is_current(report: GeoReport) -> bool:
        return (report.reached(report.site, report.site) or 0) >= since

    report = await ReportReader(cluster, volume_id).wait_for(is_current, timeout)
    if not is_current(report):
        why = report.errors.get(report.site, "it is busy with a large change")
        raise Busy(f"the geo-replication worker has not seen the latest changes ({why}): try again")
    state = SharedState(reader_of(cluster, NodeCache()).open(report.shared))
    seen = await state.vector()
    scratch = Scratch()
    done = 0
    found = ScratchSorter[FileConflict](scratch)
    listed = ScratchSet[bytes](scratch)
    async for location, _ in state.each_conflict():
        await trio.lowlevel.checkpoint()
        parent = location[0]
        stem = stem_of(location[1])
        # Several conflict names with one stem belong to one conflict, which is listed once.
        if (tag := scratch.tag(parent + stem)) in listed:
            continue
        listed.add(tag)
        files = await state.contenders(location)
        versions = [await _describe(state, seen, at[1], each) for at, each in files]
        name = stem if parse_conflict(versions[0].name) else versions[0].name
        conflict = FileConflict(tuple(await state.path(parent)), name, versions)
        if conflict.is_under(top):
            found.add(conflict)
        progress("conflicts", done := done + 1)
    return found


async def _describe(
    state: SharedState, seen: VersionVector, name: bytes, file_id: FileId
) -> ConflictVersion:
    file = await state.file(file_id)
    size, mtime = (file.version.size, file.version.mtime) if file.version else (0, 0)
    if value := file.value(mtime_field(file.version)):
        mtime = unpack(value)
    return ConflictVersion(name, author_of(seen, file_id, file), mtime, size, file.version is None)


async def resolve_conflict(
    session: Session, conflict: FileConflict, keep: str
) -> list[ConflictVersion]:
    """Keep a site's version, the newest or both, atomically. Returns them with their new names.

    Raises `Busy` if a version has changed since it was listed. No directory is ever deleted.
    """
    shown = printable(conflict.path())
    kept = conflict.versions
    if keep != BOTH:
        candidates = [version for version in kept if keep in (NEWEST, version.site)]
        if not candidates:
            sites = ", ".join(sorted({version.site for version in kept}))
            raise NotFound(f"{shown} has no version of {keep}: keep one of {sites}")
        kept = [max(candidates, key=lambda version: version.mtime)]
        if any(version.is_dir and version not in kept for version in conflict.versions):
            raise InvalidArgument(
                f"{shown}: a directory would be deleted; move its entries with `mv`, or keep both"
            )
    now = session.cluster.clock.time_ns()
    return await session.transact(partial(_resolve, conflict, kept, now))


def _resolve(
    conflict: FileConflict, kept: list[ConflictVersion], now: int, txn: Txn
) -> list[ConflictVersion]:
    names = Namespace(txn.view.salt)
    parent = ROOT_INO
    changed = Busy(f"{printable(conflict.path())} has changed meanwhile: list the conflicts again")
    for part in conflict.directory:
        if (entry := names.find(txn, parent, part)) is None:
            raise changed
        parent = entry[1]
    for version in conflict.versions:
        attr = names.lookup(txn, parent, version.name)
        if attr is None or not (attr.is_dir or (attr.mtime, attr.size) == version[2:4]):
            raise changed
        if version not in kept:
            # The lambda says that a program may have the file open.
            names.unlink(txn, parent, version.name, now, lambda _: True)
    renamed = []
    for version in kept:
        name = version.name
        if parse_conflict(name):
            choices = (_plain_name(conflict.name, version.site, attempt) for attempt in count())
            name = next(each for each in choices if names.find(txn, parent, each) is None)
            names.rename(txn, parent, version.name, parent, name, now, lambda _: True)
        renamed.append(version._replace(name=name))
    return renamed


def _plain_name(name: bytes, site: str, attempt: int) -> bytes:
    """`report.txt`, then `report.busan.txt`, then `report.busan-2.txt` and so on."""
    if not attempt:
        return name
    base, extension = os.path.splitext(stem_of(name))  # noqa: PTH122 - names are bytes
    return base + f".{site}{f'-{attempt}' if attempt > 1 else ''}".encode() + extension
