"""`--map-uid` and `--map-gid`: translation between the IDs of the machine and of the volume.

The kernel sees only the machine's IDs, in attributes and in ACLs, so its permission checks work
unchanged. Owners are translated in replies. Callers, new owners and ACLs are translated in
requests.
"""

from collections.abc import Callable, Container
from typing import Unpack

from dfs.base.idmap import IDENTITY, IdMap
from dfs.client.filesystem import Attr, Caller, FileSystem
from dfs.client.posix import acl
from dfs.client.posix.permissions import FilePermissions
from dfs.fuse.binding import EntryAttributes, FileInfo
from dfs.fuse.cache.coherence import KernelCache
from dfs.fuse.callers import FuseCaller, Requester
from dfs.fuse.credentials import translated
from dfs.fuse.forms import ReplyForms, SetattrSelection
from dfs.fuse.handlers.operations import HandlerOptions, Operations
from dfs.fuse.handlers.wrapper import fuse_handler


class _Members:
    """The volume's group IDs that map to one of the given groups of the machine."""

    def __init__(self, groups: Container[int], outward: Callable[[int], int]) -> None:
        self._groups = groups
        self._outward = outward

    def __contains__(self, gid: object) -> bool:
        return isinstance(gid, int) and self._outward(gid) in self._groups


class MappedOptions(HandlerOptions, total=False):
    """The keyword arguments that the subclasses of `MappedOperations` pass on."""

    uids: IdMap
    gids: IdMap


class MappedOperations(Operations):
    """Handlers that translate user and group IDs."""

    def __init__(
        self,
        fs: FileSystem,
        cache: KernelCache,
        forms: ReplyForms,
        *,
        uids: IdMap = IDENTITY,
        gids: IdMap = IDENTITY,
        **more: Unpack[HandlerOptions],
    ) -> None:
        """Translate with `uids` and `gids`; the other arguments are those of `Operations`."""
        super().__init__(fs, cache, forms, **more)
        self.uids = uids
        self.gids = gids

    def _map_caller(self, ctx: FuseCaller) -> Requester:
        return Requester(self.uids.inward(ctx.uid), self.gids.inward(ctx.gid), ctx.pid, ctx.umask)

    def _creator(self, ctx: FuseCaller) -> Caller:
        return super()._creator(self._map_caller(ctx))

    def _fill(self, entry: EntryAttributes, attr: Attr) -> EntryAttributes:
        super()._fill(entry, attr)
        entry.st_uid = self.uids.outward(attr.uid)
        entry.st_gid = self.gids.outward(attr.gid)
        return entry

    def _shown(self, permissions: FilePermissions) -> FilePermissions:
        return translated(permissions, self.uids.outward, self.gids.outward)

    def _groups_of(self, ctx: FuseCaller) -> Container[int]:
        return _Members(super()._groups_of(ctx), self.gids.outward)

    @fuse_handler
    async def mknod(
        self, parent: int, name: bytes, mode: int, rdev: int, ctx: FuseCaller
    ) -> EntryAttributes:
        """MKNOD."""
        return await super().mknod(parent, name, mode, rdev, self._map_caller(ctx))

    @fuse_handler
    async def mkdir(self, parent: int, name: bytes, mode: int, ctx: FuseCaller) -> EntryAttributes:
        """MKDIR."""
        return await super().mkdir(parent, name, mode, self._map_caller(ctx))

    @fuse_handler
    async def symlink(
        self, parent: int, name: bytes, target: bytes, ctx: FuseCaller
    ) -> EntryAttributes:
        """SYMLINK."""
        return await super().symlink(parent, name, target, self._map_caller(ctx))

    @fuse_handler
    async def create(
        self, parent: int, name: bytes, mode: int, flags: int, ctx: FuseCaller
    ) -> tuple[FileInfo, EntryAttributes]:
        """CREATE."""
        return await super().create(parent, name, mode, flags, self._map_caller(ctx))

    @fuse_handler
    async def tmpfile(
        self, parent: int, mode: int, flags: int, ctx: FuseCaller
    ) -> tuple[FileInfo, EntryAttributes]:
        """TMPFILE."""
        return await super().tmpfile(parent, mode, flags, self._map_caller(ctx))

    @fuse_handler
    async def setattr(
        self,
        ino: int,
        attr: EntryAttributes,
        fields: SetattrSelection,
        fh: int | None,
        ctx: FuseCaller,
    ) -> EntryAttributes:
        """SETATTR; `chown` passes the machine's IDs."""
        if fields.update_uid:
            attr.st_uid = self.uids.inward(attr.st_uid)
        if fields.update_gid:
            attr.st_gid = self.gids.inward(attr.st_gid)
        return await super().setattr(ino, attr, fields, fh, ctx)

    @fuse_handler
    async def getxattr(self, ino: int, name: bytes, ctx: FuseCaller) -> bytes:
        """GETXATTR."""
        value = await super().getxattr(ino, name, ctx)
        if name in (acl.ACCESS, acl.DEFAULT):
            value = acl.with_ids(value, self.uids.outward, self.gids.outward)
            self._note_shown(value)
        return value

    def _note_shown(self, value: bytes) -> None:
        """Let programs copy an ACL with the machine's IDs, which may map back to other IDs."""
        if not self._xattrs.sets_acls:
            self.cache.shown_acls.add(acl.with_ids(value, self.uids.inward, self.gids.inward))

    @fuse_handler
    async def setxattr(
        self, ino: int, name: bytes, value: bytes, ctx: FuseCaller, flags: int = 0
    ) -> None:
        """SETXATTR."""
        if self.enable_acl and name in (acl.ACCESS, acl.DEFAULT):
            value = acl.with_ids(value, self.uids.inward, self.gids.inward)
        await super().setxattr(ino, name, value, ctx, flags)
