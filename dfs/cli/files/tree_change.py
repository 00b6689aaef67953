"""Changes the attributes of files for `dfs chmod` and `dfs chown`."""

import errno
from collections.abc import Awaitable, Callable

import trio

from dfs.cli.common.location import VolumeLocation
from dfs.cli.display.problems import ErrorReporter
from dfs.cli.display.progress_line import ProgressLine
from dfs.client.filesystem import FileSystem
from dfs.client.paths import walk
from dfs.client.posix.attributes import Attr, get_attr, set_attr
from dfs.client.posix.mode_change import ModeChange
from dfs.client.transfer.workers import for_each
from dfs.errors import FsError
from dfs.system.scratch import Scratch, ScratchSorter
from dfs.volume.view import Txn


async def change_mode(fs: FileSystem, ino: int, change: ModeChange) -> None:
    """Change the mode of anything but a symbolic link. `fs` must have no uncommitted writes.

    The transaction itself reads the old mode. With the mode from an earlier listing, `u+x` would
    bring back the permissions that another client has removed since.
    """
    now = fs.session.cluster.clock.time_ns()

    def apply(txn: Txn) -> None:
        attr = get_attr(txn, ino)
        if not attr.is_symlink:
            set_attr(txn, ino, now, mode=change.apply(attr.mode, is_dir=attr.is_dir))

    await fs.session.transact(apply)


async def change_tree(
    fs: FileSystem,
    top: VolumeLocation,
    attr: Attr,
    change: Callable[[int], Awaitable[None]],
    problems: ErrorReporter,
) -> None:
    """Call `change` with each inode at and below `top`. Files that are deleted meanwhile pass.

    The changes run in the order of the inodes. In the order of the names, each change in a large
    directory would fetch and rewrite a tree leaf of its own.
    """
    found = ScratchSorter[tuple[int, bytes]](Scratch())
    done = 0

    def failed(path: bytes, error: FsError) -> None:
        if error.errno not in (errno.ENOENT, errno.ESTALE):
            problems.below(top)(path, error)

    async def change_one(entry: tuple[int, bytes]) -> None:
        nonlocal done
        ino, path = entry
        try:
            await change(ino)
        except FsError as e:
            failed(path, e)
        else:
            problems.note_progress()
        done += 1
        line.update("files", done, len(found))
        await trio.lowlevel.checkpoint()  # Under a lease, a change never waits.

    with ProgressLine(f"changing {top}") as line:
        async for path, below in walk(fs, top.path, attr, failed):
            found.add((below.ino, path))
            line.update("names", len(found))
        await for_each(found, change_one)
