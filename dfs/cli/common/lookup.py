"""Looking up the `VOLUME:/PATH` operands of commands, and naming them in error messages."""

import contextlib
import errno
import os
import re
import shlex
from collections.abc import Iterator, Sequence

from dfs.base.formatting import local_time
from dfs.cli.common.location import VolumeLocation
from dfs.client.filesystem import FileSystem
from dfs.client.paths import resolve
from dfs.client.posix.attributes import Attr, fs_error
from dfs.client.session.view.fixed import FixedSession
from dfs.client.transfer.globs import glob_matches, has_wildcards
from dfs.client.transfer.operands import entry_name, new_entry
from dfs.errors import DiskFull, FsError, InvalidArgument, caused_by
from dfs.system.scheduling.pacing import Paced
from dfs.system.scratch_list import ScratchList

_REASON = re.compile(f": {re.escape(os.strerror(errno.ENOSPC))}$")
# A file name as the client library quotes it in messages.
_REPR = re.compile(r"""b(?P<q>['"]).*?(?P=q)(?:\.\.\.)?: (?=[^:]+$)""")


async def expand_locations(fs: FileSystem, *places: VolumeLocation) -> Sequence[VolumeLocation]:
    """Return the matches of patterns. A path that exists or matches nothing stands for itself."""
    found = ScratchList[VolumeLocation]()
    for place in places:
        before = len(found)
        with prefix_errors(place):
            if has_wildcards(place.path) and not await find_location(fs, place, follow=False):
                async for path, attr in Paced(await glob_matches(fs, place.path)):
                    if attr.is_dir or not place.directory:
                        found.append(place._replace(path=path))
        if len(found) == before:
            found.append(place)
    return found


async def stat_location(fs: FileSystem, place: VolumeLocation, *, follow: bool = True) -> Attr:
    """Return the attributes at a location; a trailing slash requires a directory (ENOTDIR)."""
    return await _resolve(fs, place, follow=follow or place.directory)


async def find_location(
    fs: FileSystem, place: VolumeLocation, *, follow: bool = True
) -> Attr | None:
    """Return the attributes at a path whatever its ending, or None if it leads nowhere."""
    try:
        return await resolve(fs, place.path, follow=follow)
    except FsError as e:
        if e.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG):
            raise
        return None


async def _resolve(fs: FileSystem, place: VolumeLocation, *, follow: bool) -> Attr:
    try:
        attr = await resolve(fs, place.path, follow=follow)
    except FsError as e:
        from dfs.client.history.browsing import NAME as PAST  # slow to import

        then = time_of(fs)
        if e.errno == errno.ENOENT and place.path.split(b"/")[1] == PAST:
            raise FsError(
                f"{place}: the .snapshots directory exists only in mounts with --snapshots; list "
                f"restore points with `dfs history list {place.volume}` or "
                f"`dfs snapshot list {place.volume}`, and read them with --at",
                e.errno,
            ) from e
        if e.errno != errno.ENOENT or not then:
            raise
        raise FsError(
            f"{place} does not exist in the restore point of {local_time(then)}: `dfs log "
            f"{shlex.quote(str(place))}` shows when it existed",
            e.errno,
        ) from e
    if place.directory and not attr.is_dir:
        raise fs_error(errno.ENOTDIR)
    return attr


def time_of(fs: FileSystem) -> int:
    """Return the time in ns of the restore point that `fs` shows, or 0 for the live volume."""
    return fs.session.time if isinstance(fs.session, FixedSession) else 0


async def lstat_location(fs: FileSystem, place: VolumeLocation) -> Attr:
    """Like `stat_location`, but never follow a final link, even before a slash."""
    return await _resolve(fs, place, follow=False)


async def stat_entry(fs: FileSystem, place: VolumeLocation) -> Attr:
    """Return the attributes of the directory entry that is to be moved or removed.

    Raises `InvalidArgument` for `dir/.`, `dir/..` and `link/`, which lead to a directory but are
    not its entry.
    """
    attr = await stat_location(fs, place, follow=False)
    if not entry_name(place.spelling):
        raise InvalidArgument(
            f"{place}{'/.' if place.dot else ''} ends in `.` or `..`: name the directory itself,"
            " or its entries"
        )
    if place.directory and (await resolve(fs, place.path, follow=False)).is_symlink:
        raise InvalidArgument(
            f"{place} is a symbolic link: omit the slash, or name the directory that it leads to"
        )
    return attr


async def final_target(
    fs: FileSystem, moved: Attr, name: bytes, target: VolumeLocation
) -> VolumeLocation:
    """Return `target`, or `target/name` if the target is a directory.

    Raises ENOTDIR if `target` ends in a slash and neither it nor `moved` is a directory.
    """
    into = await find_location(fs, target)
    if into is None:  # a new name, or a dangling link
        new_entry(target.spelling, is_dir=moved.is_dir)
    elif into.is_dir:
        return target / name
    elif target.directory:
        raise fs_error(errno.ENOTDIR)
    return target


@contextlib.contextmanager
def prefix_errors(what: object, *, always: bool = False) -> Iterator[None]:
    """Prefix the block's file system errors with the name of `what`.

    A message that contains the name stays as it is, unless `always` is set.
    """
    try:
        yield
    except FsError as e:
        text = _REPR.sub("", str(e))
        if e.errno == errno.ENOSPC and caused_by(e, DiskFull):  # it lists every server's answer
            text = (
                "no space left: too few chunkservers have free space for a replica; delete data "
                "or add capacity, `dfs cluster status` shows the disks"
            )
        elif e.errno == errno.ENOSPC and _REASON.search(text):
            text = f"no space left: {_REASON.sub('', text)}"
        if not always and str(what) in text:
            raise
        raise FsError(f"{what}: {text}", e.errno) from e
