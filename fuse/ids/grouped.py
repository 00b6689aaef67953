"""`--gid`: a mount on which one group has the permissions of each file's owner.

This gives a pod's group access to a volume without changing every file. The kernel sees that group
on all files. On files that really have another group, it also sees the owner's permissions as group
permissions. A new file belongs to the group, which gets the owner's permissions if the mode gives
it any. `chmod` and `chown` store the group that was shown, so from then on the mode applies
exactly, which programs that insist on 0700 need.

The mount cannot set new ACLs. Those that exist are shown so that only this group gains permissions.
"""

import stat
from typing import Unpack

from dfs.client.filesystem import Attr, Caller, FileSystem
from dfs.client.posix import acl
from dfs.client.posix.attributes import without_privileges
from dfs.client.posix.permissions import FilePermissions
from dfs.fuse.binding import EntryAttributes, FileInfo
from dfs.fuse.cache.coherence import KernelCache
from dfs.fuse.callers import FuseCaller, Requester
from dfs.fuse.forms import ReplyForms, SetattrSelection
from dfs.fuse.handlers.wrapper import fuse_handler
from dfs.fuse.ids.mapped import MappedOperations, MappedOptions
from dfs.volume import items

OWNER, GROUP = 0o700, 0o070


def shared(mode: int) -> int:
    """Return a mode in which the group also has the owner's permissions."""
    return mode | (mode & OWNER) >> 3


def _independent(entries: list[acl.Entry], gid: int) -> list[acl.Entry]:
    """Return an equivalent ACL in which a new mask or group changes nothing for other users.

    The mask is applied to each entry, and the file's group `gid` gets a named entry.
    """
    found = {(tag, who if tag in (acl.USER, acl.GROUP) else -1): bits for tag, bits, who in entries}
    mask = found.setdefault((acl.MASK, -1), found[acl.GROUP_OBJ, -1])
    found[acl.GROUP, gid] = found.get((acl.GROUP, gid), 0) | found[acl.GROUP_OBJ, -1]
    return [
        (tag, bits if tag in (acl.USER_OBJ, acl.OTHER) else bits & mask, who & 0xFFFFFFFF)
        for (tag, who), bits in sorted(found.items())
    ]


def _shared_acl(value: bytes, mode: int, gid: int) -> bytes:
    """Return the ACL that is shown for a file of another group, `gid`."""
    owner = (mode & OWNER) >> 6
    return acl.encode(
        [
            (tag, bits | owner if tag in (acl.GROUP_OBJ, acl.MASK) else bits, who)
            for tag, bits, who in _independent(acl.decode(value), gid)
        ]
    )


def _with_group(entries: list[acl.Entry], gid: int, bits: int) -> list[acl.Entry]:
    """Return an ACL whose named entry for a group also has these permissions."""
    found = {(tag, who): old for tag, old, who in entries}
    found[acl.GROUP, gid] = found.get((acl.GROUP, gid), 0) | bits
    return [(tag, new, who) for (tag, who), new in sorted(found.items())]


class _WithGroupAndMode:
    """The fields of a SETATTR, extended by group and mode."""

    update_mode = update_gid = True

    def __init__(self, fields: SetattrSelection) -> None:
        self._fields = fields
        self.only_chmod = not (fields.update_uid or fields.update_gid)

    def __getattr__(self, name: str) -> bool:
        is_set: bool = getattr(self._fields, name)
        return is_set


class GroupedOperations(MappedOperations):
    """Handlers that show one group for all files."""

    def __init__(
        self,
        fs: FileSystem,
        cache: KernelCache,
        forms: ReplyForms,
        *,
        group: int,
        **more: Unpack[MappedOptions],
    ) -> None:
        """Show `group` for all files; the other arguments are those of `MappedOperations`."""
        super().__init__(fs, cache, forms, **more)
        self.group = group

    def _fill(self, entry: EntryAttributes, attr: Attr) -> EntryAttributes:
        super()._fill(entry, attr)
        if attr.gid != self.group:
            entry.st_gid = self.group
            entry.st_mode = shared(entry.st_mode)
        return entry

    def _shown(self, permissions: FilePermissions) -> FilePermissions:
        uid, gid, mode, listed = shown = super()._shown(permissions)
        if gid == self.group:
            return shown
        return FilePermissions(
            uid, self.group, shared(mode), listed and _shared_acl(listed, mode, gid)
        )

    def _member(self, ctx: FuseCaller, umask: int = 0) -> Requester:
        return Requester(ctx.uid, self.group, ctx.pid, umask)

    async def _new(self, parent: int, mode: int, ctx: FuseCaller) -> tuple[int, Requester]:
        """Return the mode and the creator for a new inode."""
        key = items.xattr_key(parent, acl.DEFAULT)
        if await self._fs.session.peek(lambda txn: txn.get(key)) is not None:
            # The group bits become the mask, so wider ones would benefit the named users too.
            return mode, self._member(ctx, ctx.umask)
        mode &= ~self._umask(ctx)  # first, because it must not take the shared permissions away
        return shared(mode) if mode & GROUP else mode, self._member(ctx)

    def _creator(self, ctx: FuseCaller) -> Caller:
        return super()._creator(self._member(ctx))

    @fuse_handler
    async def getxattr(self, ino: int, name: bytes, ctx: FuseCaller) -> bytes:
        """GETXATTR; an ACL gives the group the owner's permissions, as the mode does."""
        value = await super().getxattr(ino, name, ctx)
        if name != acl.ACCESS:
            return value
        attr = await self.cache.replaced.attributes(ino)
        if attr.gid == self.group:
            return value
        shown = _shared_acl(value, attr.mode, attr.gid)
        self._note_shown(shown)
        return shown

    async def _admit_acl(self, ino: int, name: bytes, value: bytes) -> None:
        """The ACL is meant for the group that was shown, so store that group, as chmod does."""
        await super()._admit_acl(ino, name, value)
        if name == acl.ACCESS and (await self._fs.getattr(ino)).gid != self.group:
            await self._fs.setattr(ino, gid=self.group)

    @fuse_handler
    async def mknod(
        self, parent: int, name: bytes, mode: int, rdev: int, ctx: FuseCaller
    ) -> EntryAttributes:
        """MKNOD."""
        mode, caller = await self._new(parent, mode, ctx)
        return await super().mknod(parent, name, mode, rdev, caller)

    @fuse_handler
    async def mkdir(self, parent: int, name: bytes, mode: int, ctx: FuseCaller) -> EntryAttributes:
        """MKDIR."""
        return await super().mkdir(parent, name, *await self._new(parent, mode, ctx))

    @fuse_handler
    async def symlink(
        self, parent: int, name: bytes, target: bytes, ctx: FuseCaller
    ) -> EntryAttributes:
        """SYMLINK."""
        return await super().symlink(parent, name, target, self._member(ctx))

    @fuse_handler
    async def create(
        self, parent: int, name: bytes, mode: int, flags: int, ctx: FuseCaller
    ) -> tuple[FileInfo, EntryAttributes]:
        """CREATE."""
        mode, caller = await self._new(parent, mode, ctx)
        return await super().create(parent, name, mode, flags, caller)

    @fuse_handler
    async def tmpfile(
        self, parent: int, mode: int, flags: int, ctx: FuseCaller
    ) -> tuple[FileInfo, EntryAttributes]:
        """TMPFILE."""
        mode, caller = await self._new(parent, mode, ctx)
        return await super().tmpfile(parent, mode, flags, caller)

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
        if fields.update_mode or fields.update_uid or fields.update_gid:
            now = await self.cache.replaced.attributes(ino)
            if now.gid != self.group and (stored := await self._xattrs.access_list(ino)):
                # The mode that was shown becomes the mask, and may be wider than the old one.
                entries = _independent(acl.decode(stored), now.gid)
                entries = _with_group(entries, self.group, (now.mode & OWNER) >> 6)
                await self._fs.setxattr(ino, acl.ACCESS, acl.encode(entries))
            if not fields.update_mode:
                mode = now.mode if now.gid == self.group else shared(now.mode)
                attr.st_mode = mode if now.is_dir else without_privileges(mode)
            else:
                attr.st_mode = stat.S_IMODE(attr.st_mode)
            attr.st_gid = self.group
            fields = _WithGroupAndMode(fields)
        return await super().setattr(ino, attr, fields, fh, ctx)
