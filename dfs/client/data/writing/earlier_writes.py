"""Keeping a rename behind the buffered writes of the files that it moves.

Programs publish a file, or a directory of files, by renaming it, and may close it afterwards. If
the rename were committed first, other clients would find the new name without the data. After a
crash, the name would stay without it, and the file that it replaced would be gone.
"""

from collections.abc import Awaitable, Callable, Collection, Sequence

from dfs.client.data.openfile import OpenFile
from dfs.client.data.writing.commits import FileCommitter
from dfs.client.data.writing.dirty import DirtyFiles
from dfs.client.data.writing.write_errors import WriteErrors
from dfs.client.posix.attributes import get_inode
from dfs.volume import items
from dfs.volume.grants.coverage import ancestry
from dfs.volume.view import Txn, View


class _MustCommitFirst(Exception):
    """Ends an attempt of a transaction without any effect."""

    def __init__(self, files: list[OpenFile]) -> None:
        self.files = files


class _HasLostWrites(Exception):
    """The same for files that must not be published."""

    def __init__(self, inos: list[int]) -> None:
        self.inos = inos


class EarlierWrites:
    """The files that were dirty when one call began."""

    def __init__(self, dirty: DirtyFiles, commits: FileCommitter, errors: WriteErrors) -> None:
        self._errors = errors
        self._files = dict(dirty.files)
        self._commits = commits

    def require_committed(self, txn: Txn, moved: Sequence[int]) -> None:
        """Call this in the transaction, which alone knows the inodes that its names refer to."""
        if lost := _moved_among(txn, moved, self._errors.unsettled()):
            raise _HasLostWrites(lost)
        if dirty := _moved_among(txn, moved, self._files):
            raise _MustCommitFirst([self._files[ino] for ino in dirty])

    async def precede[T](self, transact: Callable[[], Awaitable[T]]) -> T:
        """Run a transaction, and before it the commits that `require_committed` asks for."""
        while True:
            try:
                return await transact()
            except _MustCommitFirst as e:
                files = e.files
            except _HasLostWrites as e:
                self._errors.check_new_name(*e.inos)
                continue
            for file in files:
                self._files.pop(file.ino, None)
                self._commits.end_lone_append(file)
                # Not `commit_nowait`: a `--survive` mount takes the first operation of the
                # caller's task for the rename itself, and would not repeat it after a kill.
                await self._commits.commit(file)


def _moved_among(txn: Txn, moved: Sequence[int], files: Collection[int]) -> list[int]:
    """Return those of `files` that are `moved`, or may be below one of those."""
    found = []
    for ino in moved if files else ():
        if ino in files:
            found.append(ino)
        elif get_inode(txn, ino).kind == items.DIR:
            found += [file for file in files if may_be_below(txn.view, file, ino)]
    return found


def may_be_below(view: View, ino: int, directory: int) -> bool:
    """Whether a file may have a name below a directory. It knows the place of only one name."""
    value = view.get(items.inode_key(ino))
    if value is None:
        return False
    has_other_names = items.Inode.decode(value).nlink > 1
    return has_other_names or directory in ancestry(view, ino)
