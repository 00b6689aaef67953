"""Path lookup, directory traversal and whole-file copies on top of `FileSystem`.

Paths are bytes. Symbolic links are followed inside the volume, and an absolute target starts at the
volume's root. A function that needs several file system operations is not atomic.
"""

import errno
import io
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Protocol

from dfs.base.ids import ROOT_INO
from dfs.client.data.inode_paths import PathSearch
from dfs.client.filesystem import ROOT, FileSystem
from dfs.client.lookups import PathWalk, read_current
from dfs.client.posix.attributes import Attr, fs_error
from dfs.client.posix.namespace import Caller
from dfs.env import Buffer
from dfs.errors import FsError
from dfs.system.scheduling.pacing import Paced
from dfs.system.scratch import Scratch, ScratchSet, ScratchSorter
from dfs.system.scratch_list import ScratchList
from dfs.system.umask import current_umask
from dfs.volume import items
from dfs.volume.trees.node import Missing
from dfs.volume.view import Txn

MAX_LINKS = 40
BLOCK = 1 << 20
LARGE_DIRECTORY = 8192  # entries, whose inodes may not fit into the cache of tree nodes together
PAGE = 512  # entries or inodes that are read at once

OnError = Callable[[bytes, FsError], None]  # gets the path and its error


def split(path: bytes) -> list[bytes]:
    """Return the names in a path."""
    return [name for name in path.split(b"/") if name]


class Tree(Protocol):
    """The methods that path lookup needs. `FileSystem` has them."""

    async def getattr(self, ino: int) -> Attr:
        """Attributes of an inode."""

    async def lookup(self, parent: int, name: bytes) -> Attr:
        """The inode of a name; raises ENOENT, ENOTDIR."""

    async def readlink(self, ino: int) -> bytes:
        """The target of a symbolic link."""


async def resolve(
    fs: FileSystem, path: bytes, *, follow: bool = True, start: int = ROOT_INO
) -> Attr:
    """Return the attributes of a path. Raises ENOENT, ENOTDIR or ELOOP.

    `follow=False` does not follow a symbolic link at the end of the path.
    """
    with (walk := PathWalk(passing=True)):
        attr, names = await _resolve(fs, path, follow=follow, start=start)
        current = names and attr.ino not in (walk.passed or ())
        walk.passed = None
        return attr if current or not attr.is_dir else await fs.lookup(attr.ino, b".")


async def real_path(fs: Tree, path: bytes) -> bytes:
    """Return the path without symbolic links and `..`. Raises as `resolve` does."""
    with PathWalk(passing=True):
        _, names = await _resolve(fs, path, follow=True, start=ROOT_INO)
    return b"/" + b"/".join(names)


async def _resolve(fs: Tree, path: bytes, *, follow: bool, start: int) -> tuple[Attr, list[bytes]]:
    """Return the attributes, and the names that lead to them from the root or from `start`."""
    left = split(path)[::-1]  # a stack
    attr = await fs.getattr(ROOT_INO if path.startswith(b"/") else start)
    names: list[bytes] = []
    links = 0
    while left:
        name = left.pop()
        parent = attr
        if not parent.is_dir:
            raise fs_error(errno.ENOTDIR, repr(path))
        if name == b".":
            continue
        attr = await fs.lookup(parent.ino, name)
        if attr.is_symlink and (left or follow):
            links += 1
            if links > MAX_LINKS:
                raise fs_error(errno.ELOOP, repr(path))
            target = await fs.readlink(attr.ino)
            left += split(target)[::-1]
            attr = parent
            if target.startswith(b"/"):
                attr = await fs.getattr(ROOT_INO)
                names = []
        elif name == b"..":
            del names[-1:]
        else:
            names.append(name)
    return attr, names


async def resolve_parent(fs: FileSystem, path: bytes) -> tuple[int, bytes]:
    """(directory, last name) of a path; raises EINVAL for the root or a path that ends in `..`."""
    names = split(path)
    if not names or names[-1] in (b".", b".."):
        raise FsError(f"{path!r}: the path does not name a directory entry", errno.EINVAL)
    with PathWalk(passing=True):
        above, _ = await _resolve(fs, b"/".join(names[:-1]), follow=True, start=ROOT_INO)
    if not above.is_dir:
        raise fs_error(errno.ENOTDIR, repr(path))
    return above.ino, names[-1]


async def exists(fs: FileSystem, path: bytes) -> bool:
    """Whether a path exists. A symbolic link at its end is not followed."""
    try:
        await resolve(fs, path, follow=False)
    except FsError as e:
        if e.errno in (errno.ENOENT, errno.ENOTDIR):
            return False
        raise
    return True


async def list_directory(fs: FileSystem, ino: int) -> AsyncGenerator[tuple[bytes, Attr]]:
    """Entries of a directory in the order of their cookies."""
    handle = await fs.opendir(ino)
    cookie = 0
    try:
        while entries := await fs.readdir(handle, cookie):
            for name, cookie, attr in entries:
                fs.returned(handle, name, cookie)
                yield name, attr
    finally:
        await fs.releasedir(handle)


async def visit_directory(
    fs: FileSystem, ino: int, size: int, visit: Callable[[tuple[bytes, Attr]], None]
) -> None:
    """Call `visit` with each (name, attributes) of a directory of about `size` entries.

    A large directory is read in the order of its inodes. In the order of its names, each entry
    would fetch a tree node again. What can be listed before an error is still visited.
    """
    if size <= LARGE_DIRECTORY:
        async with aclosing(list_directory(fs, ino)) as entries:
            async for entry in entries:
                visit(entry)
        return
    names = ScratchSorter[tuple[int, bytes]](Scratch())
    error = None
    handle = await fs.opendir(ino)
    cookie = 0
    try:
        while page := await fs.readdir_names(handle, cookie, PAGE):
            async for name, _, child, _ in Paced(page):
                names.add((child, name))
            cookie = page[-1][1]
    except FsError as e:
        error = e
    finally:
        await fs.releasedir(handle)
    left = iter(names)
    while batch := [*islice(left, PAGE)]:
        found = await read_current(fs.session, partial(_attributes, [child for child, _ in batch]))
        async for child, name in Paced(batch):
            if (attr := found.get(child)) and attr.nlink:
                visit((name, fs.files.overlay(attr)))
            elif attr := await fs.find(ino, name):  # Another file has replaced it.
                visit((name, attr))
    if error is not None:
        raise error


def _attributes(inos: list[int], txn: Txn) -> dict[int, Attr]:
    """Read those of the inodes that exist. Raises one `Missing` for all of them."""
    found = {}
    absent: list[bytes] = []
    for ino in inos:
        try:
            if (value := txn.get(items.inode_key(ino))) is not None:
                found[ino] = Attr.decode(ino, value)
        except Missing as e:
            absent += e.hashes[:1]  # The others are a read-ahead.
    if absent:
        raise Missing(*dict.fromkeys(absent))
    return found


async def walk(
    fs: FileSystem,
    path: bytes,
    attr: Attr,
    on_error: OnError | None = None,
    *,
    max_depth: int | None = None,
) -> AsyncGenerator[tuple[bytes, Attr]]:
    """Yield everything at and below a path, with sorted names and parents first.

    If a directory cannot be listed, the walk calls `on_error` and continues, or raises without it.
    `max_depth` limits the number of levels below the path.
    """
    # Each directory on the way has the length of its part of `prefix`, and its remaining entries.
    prefix = b""
    levels = [(0, Paced([(path, attr)]))]
    while levels:
        length, entries = levels[-1]
        if (entry := await anext(entries, None)) is None:
            levels.pop()
            continue
        place = prefix[:length] + entry[0]
        found = entry[1]
        yield place, found
        if found.is_dir and len(levels) - 1 != max_depth:
            below = ScratchSorter[tuple[bytes, Attr]](Scratch())
            try:
                await visit_directory(fs, found.ino, found.size, below.add)
            except FsError as e:
                if on_error is None:
                    raise
                on_error(place, e)
            prefix = place if place.endswith(b"/") or not place else place + b"/"
            levels.append((len(prefix), Paced(below)))


async def make_directories(
    fs: FileSystem, path: bytes, mode: int | None = None, caller: Caller = ROOT
) -> Attr:
    """mkdir -p; returns the directory. Without `mode`, the umask or a default ACL decides."""
    mode, umask = _mode_and_umask(mode, 0o777)
    at = await fs.getattr(ROOT_INO)
    for name in split(path):
        try:
            at = await fs.mkdir(at.ino, name, mode, caller, umask=umask)
        except FsError as e:
            if e.errno != errno.EEXIST:
                raise
            at = await resolve(fs, name, start=at.ino)
            if not at.is_dir:
                raise fs_error(errno.ENOTDIR, repr(path)) from None
    return at


def _mode_and_umask(mode: int | None, default: int) -> tuple[int, int]:
    return (default, current_umask()) if mode is None else (mode, 0)


async def disk_usage(
    fs: FileSystem,
    path: bytes,
    attr: Attr | None = None,
    on_error: OnError | None = None,
    progress: Callable[[int], None] | None = None,
) -> tuple[int, int, int]:
    """Return (bytes in regular files, non-directories, directories) at and below a path.

    A file with several names counts once. `attr` saves the lookup of `path`. See `walk` for
    `on_error`. `progress` receives the number of non-directories so far.
    """
    attr = attr or await resolve(fs, path, follow=False)
    return (await usage_by_directory(fs, path, attr, 0, on_error, progress))[path]


async def usage_by_directory(
    fs: FileSystem,
    path: bytes,
    attr: Attr,
    depth: int,
    on_error: OnError | None = None,
    progress: Callable[[int], None] | None = None,
) -> dict[bytes, tuple[int, int, int]]:
    """Return `directory_usages` as a dictionary, which must fit into memory."""
    return dict(await directory_usages(fs, path, attr, depth, on_error, progress))


async def directory_usages(
    fs: FileSystem,
    path: bytes,
    attr: Attr,
    depth: int,
    on_error: OnError | None = None,
    progress: Callable[[int], None] | None = None,
) -> ScratchList[tuple[bytes, tuple[int, int, int]]]:
    """Return the `disk_usage` of a path and of the directories up to `depth` levels below it.

    A directory comes after its subdirectories. A file counts where its first name is.
    """
    size = nodes = directories = 0
    seen = ScratchSet[int](Scratch())
    entered = [(path, 0, 0, 0)]  # one directory per level, with the totals before it
    usage = ScratchList[tuple[bytes, tuple[int, int, int]]]()

    def leave(level: int) -> None:
        while len(entered) > level:
            place, *before = entered.pop()
            usage.append((place, (size - before[0], nodes - before[1], directories - before[2])))

    async for place, found in walk(fs, path, attr, on_error):
        if depth and 0 < (level := len(split(place[len(path) :]))) <= depth:
            leave(level)
            if found.is_dir:
                entered.append((place, size, nodes, directories))
        if found.is_dir:
            directories += 1
            continue
        if found.nlink > 1:
            if found.ino in seen:
                continue
            seen.add(found.ino)
        nodes += 1
        if progress is not None:
            progress(nodes)
        size += found.size if found.is_file else 0
    leave(0)
    return usage


# -------------------------------------------------------------------------------- whole files


class Source(Protocol):
    """The input of `put_file`, such as an open binary file."""

    def read(self, size: int, /) -> bytes:
        """The next bytes, empty at the end."""


class Sink(Protocol):
    """The output of `get_file`, such as an open binary file."""

    def write(self, data: Buffer, /) -> object:
        """Write all of the bytes."""


async def put_file(fs: FileSystem, path: bytes, source: Source, mode: int | None = None) -> int:
    """Write a stream to a file, replacing what it held; returns the number of bytes."""
    parent, name = await resolve_parent(fs, path)
    mode, umask = _mode_and_umask(mode, 0o666)
    _, handle = await fs.create(parent, name, mode, exclusive=False, truncate=True, umask=umask)
    at = 0
    try:
        while data := source.read(BLOCK):
            await fs.write(handle, at, data)
            at += len(data)
        await fs.flush(handle)
    finally:
        await fs.release(handle)
    return at


async def get_file(fs: FileSystem, path: bytes, sink: Sink) -> int:
    """Write a file's content to a stream; returns the number of bytes."""
    attr = await resolve(fs, path)
    handle = await fs.open(attr.ino)
    at = 0
    try:
        while data := await fs.read(handle, at, BLOCK):
            sink.write(data)
            at += len(data)
    finally:
        await fs.release(handle)
    return at


async def read_path(fs: FileSystem, path: bytes) -> bytes:
    """Return the contents of a file."""
    sink = io.BytesIO()
    await get_file(fs, path, sink)
    return sink.getvalue()


async def write_path(fs: FileSystem, path: bytes, data: bytes, mode: int | None = None) -> None:
    """Create or overwrite a file with these bytes."""
    await put_file(fs, path, io.BytesIO(data), mode)


async def path_of(fs: FileSystem, ino: int) -> bytes | None:
    """Return a current path of an inode, or None if it has none."""
    names = await PathSearch(fs.session.read, PAGE).path_of(ino)
    return None if names is None else b"/" + b"/".join(names)


if TYPE_CHECKING:  # COMPAT(0.1): `dfs.compat` provides this name at run time.

    async def remove_tree(
        fs: FileSystem,
        path: bytes,
        on_error: OnError | None = None,
        progress: Callable[[int], None] | None = None,
    ) -> int:
        """See `dfs.client.treeremoval.remove_tree`."""
