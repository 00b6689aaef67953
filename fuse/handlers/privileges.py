"""Clearing of set-ID bits and file capabilities when a file changes, where the kernel omits it.

Linux removes `security.capability` on every change of content or owner. It clears set-ID bits on
every change of owner, and on changes of content by callers without CAP_FSETID. For a FUSE file
system, the kernel does only part of this:

- With HANDLE_KILLPRIV_V2, which mounts with extended attributes use, it clears no bits. It flags
  WRITE and SETATTR requests instead, but not FALLOCATE and COPY_FILE_RANGE.
- It never clears bits for O_TRUNC.
- It decides by its cached mode, which another mount may have changed since the open.
- Without extended attributes, it cannot see capabilities that another mount has set.

Every handler that changes a file therefore calls this module first. /proc is read only for the rare
file that has set-ID bits.
"""

import errno
from collections.abc import Callable, Container, Sequence
from pathlib import Path

from dfs.base.ids import HISTORY_INO
from dfs.client.filesystem import FileSystem
from dfs.client.posix import privileges
from dfs.errors import FsError
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.callers import FuseCaller, read_proc, status_field, uid_of
from dfs.volume import items

CAP_FOWNER, CAP_FSETID = 3, 4  # bit numbers in a capability set of Linux


def has_capability(ctx: FuseCaller, capability: int) -> bool:
    """Whether a caller has a capability in the user namespace of this process.

    A caller in a PID namespace that is not visible from here has it if it is known to be root.
    """
    status = read_proc(ctx.pid, "status")
    uid_map = read_proc(ctx.pid, "uid_map")
    if status is None or uid_map is None:
        return not ctx.uid
    effective = int(status_field(status, b"CapEff")[0], 16)
    return bool(effective >> capability & 1) and uid_map == Path("/proc/self/uid_map").read_bytes()


class PrivilegeDropper:
    """Clears the privileges of a mount's files; use it only from the event loop.

    `unprivileged` caches the open files that have none, so that most writes cost one set lookup.
    """

    def __init__(
        self,
        fs: FileSystem,
        invalidator: Invalidator,
        capable: Callable[[FuseCaller, int], bool],
        groups_of: Callable[[FuseCaller], Container[int]],
        *,
        xattrs: bool,
    ) -> None:
        """`capable` and `groups_of` describe callers; `xattrs`: whether the mount serves them."""
        self.unprivileged: set[int] = set()
        self._fs = fs
        self._invalidator = invalidator
        self._capable = capable
        self._groups_of = groups_of
        self._xattrs = xattrs
        self._stripped: set[int] = set()  # open files whose capabilities were just removed
        if not fs.session.exclusive:
            fs.session.on_change(self._changed_elsewhere)

    def _changed_elsewhere(self, keys: Sequence[bytes] | None) -> None:
        """Forget the files to which another client may have given privileges."""
        if keys is None:
            self.unprivileged.clear()
        elif self.unprivileged:
            for ino, kind, _ in map(items.split_key, keys):
                if kind in (items.INODE, items.EXTENT):
                    self.unprivileged.discard(ino)

    async def drop(
        self, ino: int, ctx: FuseCaller | None, *, forced: bool = False, capability: bool = True
    ) -> bool:
        """Clear what a change by this caller must clear; return whether the file had privileges.

        The set-ID bits stay if `ctx` is None, unless `forced` is set, which clears them for any
        caller. The file's capabilities stay if `capability` is False.
        """
        if ino >= HISTORY_INO:  # the change itself is refused
            return False
        session = self._fs.session
        set_id, has_file_capabilities = await session.read(lambda txn: privileges.find(txn, ino))
        if not (set_id or has_file_capabilities):
            return False
        groups = None  # stays None unless the caller lacks CAP_FSETID
        if set_id and ctx is not None and not self._capable(ctx, CAP_FSETID):
            groups = self._groups_of(ctx)
        set_id = set_id and (forced or groups is not None)
        if set_id or (has_file_capabilities and capability):
            now = session.cluster.clock.time_ns()
            if await session.transact(
                lambda txn: privileges.drop(
                    txn, ino, now, set_id=set_id, capability=capability, groups=groups
                )
            ):
                self._invalidator.expire_attributes(ino)
        return True

    def has_none(self, ino: int) -> bool:
        """Return whether an open file is known to have no privileges, without any wait."""
        if ino in self.unprivileged:
            return True
        try:
            found = self._fs.session.read_nowait(privileges.find, ino)
        except FsError:  # `before_write` decides whether the write fails.
            return False
        if found is None or any(found):  # None means that the read would have to wait.
            return False
        self.unprivileged.add(ino)
        return True

    async def before_write(self, ino: int, ctx: FuseCaller | None, *, forced: bool) -> None:
        """Call `drop` for a write; `ctx` is None for pages that the kernel writes back.

        Such pages may be older than capabilities that were set on this mount, so those stay. A
        write that the kernel did not flag is accepted even while the cluster is unreachable.

        `forced` is the kernel's flag on the WRITE request, which asks to clear the set-ID bits.
        """
        session = self._fs.session
        # A view that is not fresh cannot answer without the leader. The write waits for that only
        # if the leader responds and another session may have uncommitted changes.
        if not (forced or session.rights(ino).fresh):
            awaits_flush = session.rights().pending_elsewhere and session.in_touch
            if not awaits_flush:
                return
        capability = ctx is not None or not self._xattrs
        # Added before the wait, so that a change during the wait removes the inode again.
        self.unprivileged.add(ino)
        had_privileges = True
        try:
            had_privileges = await self.drop(ino, ctx, forced=forced, capability=capability)
        except FsError as e:
            if forced or e.errno != errno.ESTALE:  # the commit reports a file that is gone
                raise
        finally:
            if had_privileges:
                self.unprivileged.discard(ino)

    async def empty_setattr(self, ino: int, ctx: FuseCaller, owner: int) -> None:
        """Handle a SETATTR without fields, for a file of the user `owner`.

        The kernel sends one for `chown(-1, -1)`, and before a change of content that must clear
        set-ID bits or capabilities. Unless it has just removed capabilities, it means the bits.
        This is the only source of that decision for callers that /proc does not show.
        """
        stripped = ino in self._stripped
        self._stripped.discard(ino)
        if any(h.writable and h.file.ino == ino for h in self._fs.handles.files()):
            await self.drop(ino, ctx, forced=not stripped)
        elif 0 < uid_of(ctx) == owner or self._capable(ctx, CAP_FOWNER):
            await self.drop(ino, ctx, forced=True)

    def xattr_removed(self, ino: int, name: bytes) -> None:
        """An extended attribute was removed on this mount."""
        if name == privileges.CAPABILITY and self._fs.files.is_open(ino):
            self._stripped.add(ino)

    def released(self, ino: int) -> None:
        """A handle of the file was closed."""
        self.unprivileged.discard(ino)
        self._stripped.discard(ino)
