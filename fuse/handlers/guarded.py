"""The requests on files that a lock on a directory, or a program on another mount, can keep out.

`dfs.fuse.locking.directory_locks` and `dfs.fuse.locking.running_programs` have the rules.
"""

import errno
import os
import stat
from contextlib import suppress

from dfs.errors import FsError
from dfs.fuse.binding import EntryAttributes, FileInfo
from dfs.fuse.callers import FuseCaller
from dfs.fuse.forms import SetattrSelection
from dfs.fuse.handlers.attributes import AttributeHandlers
from dfs.fuse.handlers.opening import EXEC, OpenHandlers
from dfs.fuse.handlers.wrapper import fuse_handler
from dfs.fuse.locking.running_programs import EXECUTABLE

_WRITES = os.O_WRONLY | os.O_RDWR | os.O_TRUNC


class GuardedHandlers(AttributeHandlers, OpenHandlers):
    """Takes the claims before a file is opened or changed, and ends them with its handle."""

    @fuse_handler
    async def open(self, ino: int, flags: int, ctx: FuseCaller) -> FileInfo:
        """OPEN."""
        await self.directory_locks.admit(ctx)
        writes = bool(flags & _WRITES)
        is_program = bool(flags & (_WRITES | EXEC)) and await self._enter(ino, writes=writes)
        try:
            info = await super().open(ino, flags, ctx)
        except BaseException:
            if is_program:
                self.programs.leave(ino, writes=writes)
            raise
        if is_program:
            self.programs.keep(info.fh, ino, writes=writes)
        if ctx is not None:
            self.directory_locks.file_opened(ctx.pid, ino)
            if writes:
                self._writers[info.fh] = ctx.pid
        return info

    async def _enter(self, ino: int, *, writes: bool) -> bool:
        try:
            return await self.programs.enter(ino, writes=writes)
        except FsError as e:
            if e.errno != errno.ESTALE:
                raise
            return False  # The file is gone, which the handler reports in its own way.

    @fuse_handler
    async def create(
        self, parent: int, name: bytes, mode: int, flags: int, ctx: FuseCaller
    ) -> tuple[FileInfo, EntryAttributes]:
        """CREATE."""
        await self.directory_locks.admit(ctx)
        info, entry = await super().create(parent, name, mode, flags, ctx)
        self._note_created(info.fh, entry, flags, ctx)
        return info, entry

    @fuse_handler
    async def tmpfile(
        self, parent: int, mode: int, flags: int, ctx: FuseCaller
    ) -> tuple[FileInfo, EntryAttributes]:
        """TMPFILE."""
        await self.directory_locks.admit(ctx)
        info, entry = await super().tmpfile(parent, mode, flags, ctx)
        self._note_created(info.fh, entry, flags, ctx)
        return info, entry

    def _note_created(self, fh: int, entry: EntryAttributes, flags: int, ctx: FuseCaller) -> None:
        if flags & os.O_ACCMODE != os.O_RDONLY:
            self._writers[fh] = ctx.pid
            if entry.st_mode & EXECUTABLE:
                self.programs.created(fh, entry.st_ino)

    @fuse_handler
    async def setattr(
        self,
        ino: int,
        attr: EntryAttributes,
        fields: SetattrSelection,
        fh: int | None,
        ctx: FuseCaller,
    ) -> EntryAttributes:
        """SETATTR. A truncation by path opens nothing, and a chmod can make a file a program."""
        if not (fields.update_size and fh is not None):
            await self.directory_locks.admit(ctx)
        elif self.directory_locks.watched:
            await self._admit_write(fh, ctx)
        is_program = fields.update_size and fh is None and await self._enter(ino, writes=True)
        try:
            changed = await super().setattr(ino, attr, fields, fh, ctx)
        finally:
            if is_program:
                self.programs.leave(ino, writes=True)
        if fields.update_mode and stat.S_ISREG(changed.st_mode) and changed.st_mode & EXECUTABLE:
            self.programs.changed_here(ino)
            if self._fs.files.is_open(ino):
                for handle in self._writers:
                    if self.cache.open_inodes.inode(handle) == ino:
                        self.programs.created(handle, ino)
        return changed

    @fuse_handler
    async def release(self, fh: int) -> None:
        """RELEASE."""
        self._writers.pop(fh, None)
        try:
            await super().release(fh)
        finally:
            self.programs.released(fh)

    @fuse_handler
    async def inherit_writer(self, handle: int, ino: int, flags: int) -> None:
        """Register a handle of the mount's previous process, if it is open for writing."""
        if flags & _WRITES:
            self._writers[handle] = 0
            with suppress(FsError):  # Nothing can run a file that is gone.
                if (await self._fs.getattr(ino)).mode & EXECUTABLE:
                    self.programs.created(handle, ino)
