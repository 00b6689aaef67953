"""Decides the mode, owner and extended attributes of each copy, and sets them."""

import errno
import stat
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

from dfs.client.posix import acl, permission_rule
from dfs.client.posix.namespace import Caller
from dfs.client.posix.permission_rule import Inheritance
from dfs.client.posix.permissions import FilePermissions, get_windows_acl
from dfs.client.posix.privileges import CAPABILITY
from dfs.client.transfer.job import SyncJob
from dfs.client.transfer.local import LocalTree
from dfs.client.transfer.preserve import SET_ID, caller, preserved
from dfs.client.transfer.remote import VolumeTree
from dfs.client.transfer.resumption import UNFINISHED
from dfs.client.transfer.tree import TreeEntry, Xattrs
from dfs.errors import FsError
from dfs.system.umask import current_umask

SPECIAL = SET_ID | stat.S_ISVTX
# The errors with which a file system refuses a hard link, an owner or an extended attribute.
REFUSALS = {
    errno.ENOTSUP, errno.ENOSYS, errno.EPERM, errno.EACCES, errno.EINVAL, errno.EMLINK,
    errno.E2BIG, errno.ERANGE, errno.ENOSPC,
}  # fmt: skip


class EntryState(NamedTuple):
    """The attributes of a file or directory, except for its times."""

    mode: int
    owner: Caller
    xattrs: Xattrs

    @property
    def permissions(self) -> FilePermissions:
        """The part that decides who has access."""
        return FilePermissions(*self.owner, self.mode & 0o777, self.xattrs.get(acl.ACCESS))

    @property
    def inheritance(self) -> Inheritance:
        """What a directory passes on."""
        return Inheritance.of(self.mode, self.owner.gid, self.xattrs.get(acl.DEFAULT))

    def having(self, permissions: FilePermissions) -> EntryState:
        """Return this state with other permissions."""
        xattrs = {name: value for name, value in self.xattrs.items() if name != acl.ACCESS}
        if permissions.acl is not None:
            xattrs[acl.ACCESS] = permissions.acl
        owner = Caller(permissions.uid, permissions.gid)
        return EntryState(self.mode & SPECIAL | permissions.mode, owner, xattrs)

    def without_xattrs(self) -> EntryState:
        """Return a state for a file system without ACLs, in which no user gains access."""
        return EntryState(acl.mode_without(self.mode, self.xattrs.get(acl.ACCESS)), self.owner, {})


class Surroundings(NamedTuple):
    """What a directory of the target means for the copies in it."""

    inheritance: Inheritance
    gates: tuple[FilePermissions, ...] = ()
    """Directories of the source that keep out users whom their copies let in."""
    is_provisional: bool = False
    """Whether a second pass lifts the gates after the deletion."""

    def new_owner(self) -> Caller:
        """Return the owner that a new file gets."""
        us = caller()
        group = self.inheritance.group
        return us if group is None else Caller(us.uid, group)

    def new_directory(self) -> EntryState:
        """Return the state that `mkdir -m 700` gives."""
        default, group = self.inheritance
        mode = 0 if group is None else stat.S_ISGID
        state = EntryState(mode, self.new_owner(), {acl.DEFAULT: default} if default else {})
        return state.having(permission_rule.created(0o700, state.owner, 0, self.inheritance))


class AttributeSync:
    """Applies `dfs.client.posix.permission_rule` to the entries of one job."""

    def __init__(self, job: SyncJob) -> None:
        self._job = job
        self._options = job.options
        self._umask = current_umask()

    async def of_original(self, original: TreeEntry) -> EntryState:
        """Read an entry of the source, whose listed mode may hold the mask of a removed ACL."""
        with self._job.reading(original.path):
            newest = await self._job.source.refresh(original)
        if (newest.identity, newest.kind) == (original.identity, original.kind):
            original = newest
        return await self.as_listed(original)

    async def as_listed(self, original: TreeEntry) -> EntryState:
        """Like `of_original`, with the mode and owner of the entry."""
        with self._job.reading(original.path):
            xattrs = await self._job.source.xattrs(original)
        xattrs.pop(UNFINISHED, None)
        return EntryState(original.mode, original.owner, xattrs)

    async def of_copy(self, copy: TreeEntry) -> EntryState:
        """Read an entry of the target."""
        return EntryState(copy.mode, copy.owner, await self._job.target.xattrs(copy))

    async def of_replaced(self, file: TreeEntry) -> EntryState:
        """Like `of_copy`. In a volume, every user can keep a Windows ACL, and not only root."""
        state = await self.of_copy(file)
        target = self._job.target
        if isinstance(target, VolumeTree) and caller().uid != 0:
            found = await target.fs.session.read(partial(get_windows_acl, ino=file.ino))
            if found is not None:
                state.xattrs[acl.WINDOWS] = found
        return state

    async def surroundings(self, directory: TreeEntry) -> Surroundings:
        """Describe a directory of the target that is not itself a copy."""
        return Surroundings((await self.of_copy(directory)).inheritance)

    def wanted(
        self,
        kind: int,
        original: EntryState,
        copy: EntryState,
        surroundings: Surroundings,
        replaced: EntryState | None = None,
    ) -> EntryState:
        """Return the state for a copy that has the state `copy` so far.

        `replaced` is the regular file whose name the copy takes.
        """
        options = self._options
        is_dir = kind == stat.S_IFDIR
        gates = surroundings.gates
        if options.preserve:
            state = EntryState(
                *preserved(original.mode, original.owner, copy.owner), original.xattrs
            )
        elif replaced is not None and kind == stat.S_IFREG:
            kept = permission_rule.replacing(replaced.permissions, original.permissions, gates)
            state = _unprivileged(original, 0).having(self._as_far_as_permitted(kept, copy.owner))
            if acl.WINDOWS in replaced.xattrs:
                state.xattrs[acl.WINDOWS] = replaced.xattrs[acl.WINDOWS]
            return state
        else:
            inheritance = surroundings.inheritance._replace(group=None)  # `copy` has that group.
            fresh = permission_rule.new_copy(
                original.permissions, copy.owner, self._umask, inheritance, is_dir=is_dir
            )
            state = _unprivileged(original, copy.mode & stat.S_ISGID if is_dir else 0).having(fresh)
        if kind == stat.S_IFLNK:
            return EntryState(
                copy.mode, state.owner, state.xattrs if options.xattrs else copy.xattrs
            )
        if not options.xattrs:
            return _with_own_xattrs(state.without_xattrs(), copy.xattrs, gates, is_dir=is_dir)
        if is_dir and (options.lenient or not options.preserve):
            state = state._replace(xattrs=copy.xattrs | state.xattrs).having(state.permissions)
        return state.having(permission_rule.behind(state.permissions, gates, is_dir=is_dir))

    def predicts_widening(
        self, kind: int, original: EntryState, copy: EntryState, surroundings: Surroundings
    ) -> bool:
        """Whether this is a dry run, and the second pass of a real run would open the copy."""
        if not (self._options.dry_run and surroundings.is_provisional):
            return False
        final = self.wanted(kind, original, copy, Surroundings(surroundings.inheritance))
        return final != self.wanted(kind, original, copy, surroundings)

    def _as_far_as_permitted(self, permissions: FilePermissions, us: Caller) -> FilePermissions:
        """Only root may give a local file away."""
        if not isinstance(self._job.target, LocalTree):
            return permissions
        _, owner = preserved(0, Caller(permissions.uid, permissions.gid), us)
        return _given_to(owner, permissions)

    async def apply(self, original: TreeEntry, copy: TreeEntry, wanted: EntryState) -> None:
        """Give a copy a state, and the times of its original."""
        atime = original.atime if self._options.lenient else None

        async def set_state(state: EntryState) -> None:
            change = partial(self._job.target.set_attributes, copy, atime=atime)
            await change(state.mode, state.owner, original.mtime, state.xattrs)

        accepted = await self.offer(set_state, wanted, copy.owner)
        if accepted.xattrs.keys() < wanted.xattrs.keys() - {UNFINISHED}:
            path = self._job.source.describe(original.path)
            self._job.observer.notice(f"{path} was copied without its extended attributes and ACL")

    async def offer(
        self, attempt: Callable[[EntryState], Awaitable[None]], wanted: EntryState, owner: Caller
    ) -> EntryState:
        """Try a state, then try it without extended attributes, and then also with `owner`.

        Returns the state that the target has accepted.
        """
        plain = wanted.without_xattrs()
        for state in wanted, plain:
            if await self.tolerate(attempt(state)):
                return state
        ours = plain._replace(mode=plain.mode & ~SET_ID).having(_given_to(owner, plain.permissions))
        await attempt(ours)
        return ours

    async def tolerate(self, change: Awaitable[None]) -> bool:
        """Return whether the target accepts a change. Only a lenient copy survives a refusal."""
        try:
            await change
        except (FsError, OSError) as e:
            if not self._options.lenient or e.errno not in REFUSALS:
                raise
            return False
        return True


def _with_own_xattrs(
    plain: EntryState, xattrs: Xattrs, gates: tuple[FilePermissions, ...], *, is_dir: bool
) -> EntryState:
    """Return `plain` with the attributes of a copy, whose ACL loses all additional readers.

    An ACL that disappears as a result has no effect on the mode. The next run would not see that
    ACL, and would change the mode again.
    """
    state = plain._replace(xattrs=xattrs)
    limited = permission_rule.within(state.permissions, plain.permissions, is_dir=is_dir)
    limited = permission_rule.with_mode(limited, limited.mode)
    limited = permission_rule.behind(limited, gates, is_dir=is_dir)
    if limited.acl is None:
        limited = permission_rule.behind(plain.permissions, gates, is_dir=is_dir)
    return state.having(limited)


def _unprivileged(original: EntryState, inherited_bits: int) -> EntryState:
    """Drop set-ID bits and capabilities. The caller has yet to set the permissions."""
    xattrs = {name: value for name, value in original.xattrs.items() if name != CAPABILITY}
    return EntryState(original.mode & stat.S_ISVTX | inherited_bits, original.owner, xattrs)


def _given_to(owner: Caller, permissions: FilePermissions) -> FilePermissions:
    """Return permissions with another owner and group, whose members do not become readers."""
    return permission_rule.within(permissions._replace(uid=owner.uid, gid=owner.gid), permissions)
