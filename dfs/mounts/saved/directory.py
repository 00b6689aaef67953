"""The directory in which the mounts of one user save their changes.

Each mount gets a subdirectory `VOLUME_ID-ID` with the file `changes`. A process that writes,
applies or deletes the changes holds an flock on that subdirectory. The file `in-doubt` exists
beside them while a process other than the next reader may commit them. If that process dies, the
reader therefore knows that any part of them may be in the volume already.
"""

import contextlib
import fcntl
import os
import secrets
import shutil
from collections.abc import Iterator
from pathlib import Path

from dfs.base.buffers import write_all
from dfs.errors import InUse, NotFound
from dfs.mounts.saved.change_file import SavedHeader, file_parts, read_header, read_records
from dfs.system.durable import errors_named, make_directory, replacing, sync_directory
from dfs.system.usertext import variable
from dfs.system.vfs import pathcheck
lazy from dfs.chunks.sealing import Sealer
lazy from dfs.client.saved import records
lazy from dfs.client.saved.changes import UnsyncedChanges

VARIABLE = "DFS_SAVED_CHANGES"
NAME = "saved-changes"
# The mount service keeps its state beside it, so that containers have it on the host's disk too.
SYSTEM_DIRECTORY = Path("/var/lib/dfs-mounts", NAME)
_CHANGES, _IN_DOUBT, _WAITER = "changes", "in-doubt", "waiter"


def saved_directory() -> Path:
    """Return the directory of this user, which need not exist."""
    if chosen := variable(VARIABLE):
        return Path(chosen).absolute()
    if os.geteuid() == 0:
        return SYSTEM_DIRECTORY
    state = variable("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")  # noqa: PTH111 - pathlib raises without a home
    return Path(state, "dfs", NAME).absolute()


def find_saved(directory: Path) -> list[SavedChanges]:
    """Return the saved changes in a directory. Raises `OSError`."""
    found = map(SavedChanges, sorted(pathcheck.matching(directory, "*-*")))
    return [saved for saved in found if saved.is_kept()]


class SavedChanges:
    """The changes of one mount. It is a `dfs.client.saved.applying.ChangeStore`.

    The methods raise `OSError`. Those that read also raise `Corrupt` or `WrongVersion`.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.id = path.name.rpartition("-")[2]
        self.sealer: Sealer | None = None  # The user sets it if the volume is encrypted.
        self._file = path / _CHANGES
        self._marker = path / _IN_DOUBT

    @classmethod
    @contextlib.contextmanager
    def creating(
        cls, directory: Path, header: SavedHeader, changes: UnsyncedChanges, sealer: Sealer | None
    ) -> Iterator[SavedChanges]:
        """Save changes durably. The block must keep their own client from committing them."""
        for parent in reversed(directory.parents):
            make_directory(parent, 0o755)
        make_directory(directory)
        saved = cls(directory / f"{header.volume_id.hex()}-{secrets.token_hex(4)}")
        saved.sealer = sealer
        make_directory(saved.path)
        with saved.locked():
            try:
                saved._marker.touch(0o600)
                saved._write(header, changes)
            except OSError:
                shutil.rmtree(saved.path)
                raise
            yield saved
            saved._end_doubt()
        os.utime(directory)  # This wakes dfs-saved-changes.path.

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Hold the lock. Raises `InUse` while another process has it, and then `NotFound`."""
        gone = NotFound(f"the saved changes {self.id} no longer exist")
        try:
            descriptor = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY)
        except FileNotFoundError:
            raise gone from None
        try:
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise InUse(f"another process is applying the saved changes {self.id}") from None
            if not pathcheck.exists(self.path):
                raise gone
            yield
        finally:
            os.close(descriptor)

    @contextlib.contextmanager
    def awaited(self) -> Iterator[bool]:
        """Yield whether no other process is in such a block, and waits to apply the changes."""
        with (self.path / _WAITER).open("ab") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                is_first = False
            else:
                is_first = True
            yield is_first

    def is_kept(self) -> bool:
        """Whether the changes are still saved."""
        return pathcheck.exists(self._file)

    def header(self) -> SavedHeader:
        """Read the header."""
        with self._file.open("rb") as file:
            return read_header(file)

    def begin_attempt(self) -> UnsyncedChanges:
        """See `ChangeStore`."""
        with self._file.open("rb") as file:
            changes = records.decode(read_records(file, self.sealer))
        if pathcheck.exists(self._marker):
            return changes._replace(stranded=changes.stranded._replace(in_doubt=True))
        self._marker.touch(0o600)
        sync_directory(self.path)
        return changes

    def replace(self, changes: UnsyncedChanges) -> None:
        """See `ChangeStore`."""
        self._write(self.header(), changes)
        self._end_doubt()

    def remove(self) -> None:
        """See `ChangeStore`."""
        self._file.unlink(missing_ok=True)
        sync_directory(self.path)  # The changes must not return without their marker.
        shutil.rmtree(self.path)

    def _write(self, header: SavedHeader, changes: UnsyncedChanges) -> None:
        parts = file_parts(header._replace(size=changes.size), records.encode(changes), self.sealer)
        with errors_named(self._file), replacing(self._file, "new", secret=True) as file:
            for part in parts:
                write_all(file.write, part)

    def _end_doubt(self) -> None:
        self._marker.unlink(missing_ok=True)
        sync_directory(self.path)
