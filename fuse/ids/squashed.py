"""`--root-squash`: requests of root run as an anonymous user, as with NFS.

The kernel lets root pass every permission check, so this module repeats the checks for the
anonymous user. Requests on open handles carry no caller, and were checked at the open.

For up to a second, the kernel resolves paths from its cache without asking. A request for an inode
therefore also checks the directories above it. Only cached attributes can leak to root.

`ctx` is the caller of a request, so `not ctx.uid` selects the requests of root. The caller has the
machine's IDs, whereas an `Attr` has the volume's IDs. `inward` maps the former to the latter.
"""

import errno
import os
import stat
from typing import Unpack

from dfs.client.filesystem import Attr, Caller, FileSystem
from dfs.client.posix import acl
from dfs.client.posix.attributes import S_ISGID, fs_error
from dfs.client.posix.namespace import RENAME_EXCHANGE
from dfs.errors import FsError
from dfs.fuse.binding import EntryAttributes, FileInfo
from dfs.fuse.cache.coherence import KernelCache
from dfs.fuse.cache.failed_lookups import LOOKUP_FAILURES, errno_of
from dfs.fuse.cache.pages.kept_pages import is_delivery
from dfs.fuse.callers import FuseCaller, Requester
from dfs.fuse.credentials import CallerCredentials
from dfs.fuse.forms import ReplyForms, SetattrSelection
from dfs.fuse.handlers.attributes import KEEP_SET_GID
from dfs.fuse.handlers.file_handles import DOTS
from dfs.fuse.handlers.opening import EXEC
from dfs.fuse.handlers.wrapper import fuse_handler
from dfs.fuse.ids.mapped import MappedOperations, MappedOptions
from dfs.fuse.processes.visitor import is_visitor

R, W, X = 4, 2, 1  # the permission bits for read, write, and execute or search
MAX_REFUSED = 1000  # threads whose next GETATTR is to fail
NOW = 1_000_000_000  # ns; a time this close to the present counts as "now"


class SquashedOperations(MappedOperations):
    """Handlers that check and run root's requests as the anonymous user."""

    idmappable = False  # each request must say whether it is root's

    def __init__(
        self,
        fs: FileSystem,
        cache: KernelCache,
        forms: ReplyForms,
        *,
        anonymous: Caller,
        **more: Unpack[MappedOptions],
    ) -> None:
        """Map root to `anonymous`, which has the machine's IDs."""
        super().__init__(fs, cache, forms, **more)
        self.anonymous = anonymous
        self._refused: dict[int, int] = {}  # thread of root -> inode whose name it may not see

    # ------------------------------------------------------------------ permission checks

    @property
    def _me(self) -> Caller:
        """The anonymous user with the volume's IDs."""
        uid, gid = self.anonymous
        return Caller(self.uids.inward(uid), self.gids.inward(gid))

    def _squashed(self, ctx: FuseCaller) -> Requester:
        return Requester(*self.anonymous, ctx.pid, ctx.umask)

    def _capable(self, ctx: FuseCaller, capability: int) -> bool:
        return ctx.uid != 0 and super()._capable(ctx, capability)

    def _credentials(self, ctx: FuseCaller) -> CallerCredentials:
        if ctx.uid and (ctx.uid, ctx.gid) != self.anonymous:  # Some handlers have squashed `ctx`.
            return super()._credentials(ctx)
        return CallerCredentials(self.anonymous.uid, frozenset({self.anonymous.gid}))

    async def _grants(self, attr: Attr, wanted: int) -> bool:
        stored = await self._xattrs.access_list(attr.ino)
        entries = acl.decode(stored) if stored else acl.from_mode(attr.mode)
        return acl.grants(entries, (attr.uid, attr.gid), self._me, wanted)

    async def _check_path(self, ino: int) -> None:
        """Raise EACCES unless the user may search all directories above an inode."""
        while (place := self.cache.inodes.name_of(ino)) is not None:
            ino = place[0]  # A place is (parent, name).
            if not await self._grants(await self.cache.replaced.attributes(ino), X):
                raise fs_error(errno.EACCES)

    async def _check(self, ino: int, wanted: int) -> Attr:
        """Return an inode's attributes; raise EACCES unless the user has the `wanted` access."""
        await self._check_path(ino)
        attr = await self.cache.replaced.attributes(ino)
        if not await self._grants(attr, wanted):
            raise fs_error(errno.EACCES)
        return attr

    async def _check_owner(self, ino: int) -> Attr:
        """Return an inode's attributes; raise EPERM unless the user owns it."""
        await self._check_path(ino)
        attr = await self.cache.replaced.attributes(ino)
        if attr.uid != self._me.uid:
            raise fs_error(errno.EPERM)
        return attr

    async def _check_removal(self, parent: int, name: bytes) -> Attr | None:
        """Return a name's attributes; raise EACCES or EPERM unless the user may remove it."""
        directory = await self._check(parent, W | X)
        attr = await self._fs.find(parent, name)
        sticky = directory.mode & stat.S_ISVTX and self._me.uid != directory.uid
        if attr is not None and sticky and self._me.uid != attr.uid:
            raise fs_error(errno.EPERM)
        return attr

    async def _check_new(self, parent: int, mode: int) -> int:
        """Return the allowed mode of a new inode; raise EACCES unless the user may create it."""
        directory = await self._check(parent, W | X)
        if directory.mode & S_ISGID and directory.gid != self._me.gid:
            return mode & ~S_ISGID
        return mode

    # ------------------------------------------------------------------ names

    @fuse_handler
    async def lookup(self, parent: int, name: bytes, ctx: FuseCaller) -> EntryAttributes:
        """LOOKUP.

        If a lookup fails, the kernel drops the cached name, and other users see their open file or
        working directory as deleted. So a name that the kernel already has is confirmed with no
        validity, and root gets EACCES from the GETATTR that follows.
        """
        if ctx.uid or name in DOTS:  # A file handle needs no search permission.
            return await super().lookup(parent, name, ctx)
        try:
            await self._check(parent, X)
        except LOOKUP_FAILURES as error:
            if errno_of(error) not in (errno.EACCES, errno.ENOENT, errno.ESTALE):
                return self._failed_entry(parent, name, ctx, error)
            if is_visitor(ctx.pid):  # the mount's own `StatProber`
                return await super().lookup(parent, name, ctx)
            try:
                attr = await self._fs.find(parent, name)
            except LOOKUP_FAILURES as e:  # A revoked grant also causes EACCES.
                return self._failed_entry(parent, name, ctx, e)
            if attr is None or not ctx.pid or self.cache.inodes.name_of(attr.ino) != (parent, name):
                raise
            entry = await super().lookup(parent, name, ctx)
            entry.entry_timeout = entry.attr_timeout = 0.0
            if len(self._refused) >= MAX_REFUSED:
                self._refused.clear()
            self._refused[ctx.pid] = entry.st_ino
            return entry
        return await super().lookup(parent, name, ctx)

    @fuse_handler
    async def mknod(
        self, parent: int, name: bytes, mode: int, rdev: int, ctx: FuseCaller
    ) -> EntryAttributes:
        """MKNOD."""
        if not ctx.uid:
            mode = await self._check_new(parent, mode)
            if stat.S_ISCHR(mode) or stat.S_ISBLK(mode):
                raise fs_error(errno.EPERM)
            ctx = self._squashed(ctx)
        return await super().mknod(parent, name, mode, rdev, ctx)

    @fuse_handler
    async def mkdir(self, parent: int, name: bytes, mode: int, ctx: FuseCaller) -> EntryAttributes:
        """MKDIR."""
        if not ctx.uid:
            await self._check(parent, W | X)
            ctx = self._squashed(ctx)
        return await super().mkdir(parent, name, mode, ctx)

    @fuse_handler
    async def symlink(
        self, parent: int, name: bytes, target: bytes, ctx: FuseCaller
    ) -> EntryAttributes:
        """SYMLINK."""
        if not ctx.uid:
            await self._check(parent, W | X)
            ctx = self._squashed(ctx)
        return await super().symlink(parent, name, target, ctx)

    @fuse_handler
    async def link(self, ino: int, parent: int, name: bytes, ctx: FuseCaller) -> EntryAttributes:
        """LINK."""
        if not ctx.uid:
            await self._check_path(ino)
            await self._check(parent, W | X)
        return await super().link(ino, parent, name, ctx)

    @fuse_handler
    async def readlink(self, ino: int, ctx: FuseCaller) -> bytes:
        """READLINK."""
        if not ctx.uid:
            await self._check_path(ino)
        return await super().readlink(ino, ctx)

    @fuse_handler
    async def unlink(self, parent: int, name: bytes, ctx: FuseCaller) -> None:
        """UNLINK."""
        if not ctx.uid:
            await self._check_removal(parent, name)
        await super().unlink(parent, name, ctx)

    @fuse_handler
    async def rmdir(self, parent: int, name: bytes, ctx: FuseCaller) -> None:
        """RMDIR."""
        if not ctx.uid:
            await self._check_removal(parent, name)
        await super().rmdir(parent, name, ctx)

    @fuse_handler
    async def rename(
        self,
        parent: int,
        name: bytes,
        new_parent: int,
        new_name: bytes,
        flags: int,
        ctx: FuseCaller,
    ) -> None:
        """RENAME and RENAME2."""
        if not ctx.uid:
            moved = await self._check_removal(parent, name)
            other = await self._check_removal(new_parent, new_name)
            if parent != new_parent:  # `..` of a directory changes, which is a write to it
                for attr in (moved, other if flags & RENAME_EXCHANGE else None):
                    if attr is not None and attr.is_dir and not await self._grants(attr, W):
                        raise fs_error(errno.EACCES)
            ctx = self._squashed(ctx)
        await super().rename(parent, name, new_parent, new_name, flags, ctx)

    # ------------------------------------------------------------------ attributes

    def getattr_nowait(self, ino: int, thread: int) -> EntryAttributes | None:
        """The short path of GETATTR, unless a lookup of this thread was refused."""
        return None if thread in self._refused else super().getattr_nowait(ino, thread)

    @fuse_handler
    async def getattr(
        self, ino: int, ctx: FuseCaller, opened: bool | None = None
    ) -> EntryAttributes:
        """GETATTR; it fails once after a lookup that root was not allowed to make."""
        if self._refused and self._refused.pop(ctx.pid, 0) == ino:
            raise fs_error(errno.EACCES)
        return await super().getattr(ino, ctx, opened)

    @fuse_handler
    async def setattr(
        self,
        ino: int,
        attr: EntryAttributes,
        fields: SetattrSelection,
        fh: int | None,
        ctx: FuseCaller,
    ) -> EntryAttributes:
        """SETATTR."""
        if not ctx.uid and not is_delivery(attr, fields):
            if fields.update_mode or fields.update_uid or fields.update_gid:
                await self._check_new_owner(await self._check_owner(ino), attr, fields)
            if fields.update_size and fh is None:
                await self._check(ino, W)
            if fields.update_atime or fields.update_mtime:
                await self._check_times(ino, attr, fields)
        return await super().setattr(ino, attr, fields, fh, ctx)

    async def _check_new_owner(
        self, now: Attr, attr: EntryAttributes, fields: SetattrSelection
    ) -> None:
        """Raise EPERM for a forbidden `chown`; drop set-group-ID if the file has another group.

        `now` has the file's current attributes, and `attr` has the requested ones.
        """
        if fields.update_uid and attr.st_uid != self.anonymous.uid:
            raise fs_error(errno.EPERM)
        if fields.update_gid and self.gids.inward(attr.st_gid) not in (self._me.gid, now.gid):
            raise fs_error(errno.EPERM)
        if fields.update_mode and not now.is_dir and now.gid != self._me.gid:
            attr.st_mode &= ~S_ISGID

    async def _check_times(self, ino: int, attr: EntryAttributes, fields: SetattrSelection) -> None:
        """Check a change of times; write access suffices for "now", which arrives as a time."""
        times = [attr.st_atime_ns] if fields.update_atime else []
        times += [attr.st_mtime_ns] if fields.update_mtime else []
        now = self._time_ns()
        if (await self.cache.replaced.attributes(ino)).uid == self._me.uid:
            await self._check_path(ino)
        elif all(abs(time - now) < NOW for time in times):
            await self._check(ino, W)
        else:
            await self._check_owner(ino)

    @fuse_handler
    async def getxattr(self, ino: int, name: bytes, ctx: FuseCaller) -> bytes:
        """GETXATTR; system attributes are not checked, since the kernel reads those for itself."""
        if self.xattrs and not ctx.uid and name.startswith((b"user.", b"trusted.")):
            await self._check(ino, R)
            if name.startswith(b"trusted."):
                raise fs_error(errno.ENODATA)
        return await super().getxattr(ino, name, ctx)

    async def _check_xattr(self, ino: int, name: bytes) -> None:
        if name.startswith(b"user."):
            await self._check(ino, W)
        elif name.startswith(b"system."):
            await self._check_owner(ino)
        else:
            raise fs_error(errno.EPERM)

    @fuse_handler
    async def setxattr(
        self, ino: int, name: bytes, value: bytes, ctx: FuseCaller, flags: int = 0
    ) -> None:
        """SETXATTR."""
        self._xattrs.require_served(name)
        if not ctx.uid:
            await self._check_xattr(ino, name)
            # PID 0 keeps root's supplementary groups from being read in /proc.
            ctx = self._squashed(ctx)._replace(pid=0)
            flags &= ~KEEP_SET_GID
        await super().setxattr(ino, name, value, ctx, flags)

    @fuse_handler
    async def removexattr(self, ino: int, name: bytes, ctx: FuseCaller) -> None:
        """REMOVEXATTR."""
        self._xattrs.require_served(name)
        if not ctx.uid:
            await self._check_xattr(ino, name)
        await super().removexattr(ino, name, ctx)

    # ------------------------------------------------------------------ files and directories

    @fuse_handler
    async def open(self, ino: int, flags: int, ctx: FuseCaller) -> FileInfo:
        """OPEN."""
        self._refused.pop(ctx.pid, None)
        if not ctx.uid and not await self._is_gone(ino):
            wanted = {os.O_RDONLY: R, os.O_WRONLY: W}.get(flags & os.O_ACCMODE, R | W)
            if flags & os.O_TRUNC:
                wanted |= W
            await self._check(ino, X if flags & EXEC else wanted)
            if wanted & W:  # the kernel clears set-ID bits on a write, but not for root
                await self._privileges.drop(ino, ctx, capability=False)
            ctx = self._squashed(ctx)
        return await super().open(ino, flags, ctx)

    async def _is_gone(self, ino: int) -> bool:
        """Return whether the inode no longer exists, which the base class then reports."""
        try:
            await self._fs.getattr(ino)
        except FsError as e:
            if e.errno != errno.ESTALE:
                raise
            return True
        return False

    @fuse_handler
    async def create(
        self, parent: int, name: bytes, mode: int, flags: int, ctx: FuseCaller
    ) -> tuple[FileInfo, EntryAttributes]:
        """CREATE."""
        if not ctx.uid:
            mode = await self._check_new(parent, mode)
            ctx = self._squashed(ctx)
        return await super().create(parent, name, mode, flags, ctx)

    @fuse_handler
    async def tmpfile(
        self, parent: int, mode: int, flags: int, ctx: FuseCaller
    ) -> tuple[FileInfo, EntryAttributes]:
        """TMPFILE."""
        if not ctx.uid:
            mode = await self._check_new(parent, mode)
            ctx = self._squashed(ctx)
        return await super().tmpfile(parent, mode, flags, ctx)

    @fuse_handler
    async def opendir(self, ino: int, ctx: FuseCaller) -> int:
        """OPENDIR; the mount's own helper may open the root, to call syncfs(2)."""
        self._refused.pop(ctx.pid, None)
        if not ctx.uid:
            try:
                await self._check(ino, R)
            except FsError:
                if self.cache.inodes.name_of(ino) is not None or not is_visitor(ctx.pid):
                    raise
        return await super().opendir(ino, ctx)
