"""Chooses the owner, mode and ACL of each entry that a restore or a copy by reference creates."""

import errno
from collections.abc import Callable, Iterable
from typing import NamedTuple

from dfs.base.ids import ROOT_INO
from dfs.client.filesystem import FileSystem
from dfs.client.paths import split
from dfs.client.posix import acl
from dfs.client.posix.attributes import Attr, fs_error
from dfs.client.posix.permission_rule import (
    Grantees,
    Inheritance,
    adds_readers,
    adds_writers,
    behind,
    created,
    gate_of,
    grantees,
    replacing,
    without_grantees,
)
from dfs.client.posix.permissions import (
    FilePermissions,
    get_default_acl,
    get_permissions,
    get_windows_acl,
)
from dfs.system.scratch import Scratch, ScratchMap
from dfs.volume import items
from dfs.volume.grants.coverage import ancestry
from dfs.volume.items import DIR, REG, Inode
from dfs.volume.view import Txn

Gates = tuple[FilePermissions, ...]

_OPEN = FilePermissions(0, 0, 0o777, None)
_USUAL_UMASK = 0o022


class RestoredEntry(NamedTuple):
    """A file or directory that is the restored path, replaces one of its kind, or has limits."""

    path: bytes  # relative to the restored path
    is_dir: bool
    original: FilePermissions
    replaced: FilePermissions | None
    gates: Gates = ()
    """Directories, of then or of today, that have kept out users whom its new place lets in."""
    revoked: Grantees = frozenset()
    """The users and groups that the ACLs of its directories named then, and no longer do."""


RestoreRule = Callable[[RestoredEntry], FilePermissions]  # decides about the entry's permissions


def without_new_readers(entry: RestoredEntry) -> FilePermissions:
    """Restore the old permissions, unless they would give access back to a user who has lost it."""
    original = entry.original
    replaced = entry.replaced
    is_dir = entry.is_dir
    if replaced is None and original.acl is not None:
        original = original._replace(acl=without_grantees(original.acl, entry.revoked))
    original = behind(original, entry.gates, is_dir=is_dir)
    if replaced is None:
        return original
    if is_dir and (
        adds_readers(original, replaced, is_dir=True) or adds_writers(original, replaced)
    ):
        return replacing(replaced, original, is_dir=True)
    if not is_dir and adds_readers(original, replaced):
        return behind(replacing(replaced, original), entry.gates)
    return original


def like_replaced(entry: RestoredEntry, gates: Gates = ()) -> FilePermissions:
    """Give a copy the permissions of the file that it replaces, or else those of its original."""
    if entry.replaced is None:
        return behind(entry.original, gates)
    return replacing(entry.replaced, entry.original, gates)


class _EntryLimits(NamedTuple):
    """What a directory means for the entries that are restored into it."""

    gates: Gates = ()
    revoked: Grantees = frozenset()
    counterpart: int | None = None  # the directory of today that it replaces


class ChosenPermissions(NamedTuple):
    """What the rule has decided for one entry, besides the owner and mode in its inode."""

    acls: dict[bytes, bytes | None]  # those that differ from the original's; None removes one
    inside: _EntryLimits = _EntryLimits()


class _InodeAccess(NamedTuple):
    """The owner, mode and ACLs of an inode."""

    permissions: FilePermissions
    default_acl: bytes | None
    windows_acl: bytes | None

    @property
    def grantees(self) -> Grantees:
        return grantees(self.permissions.acl, self.default_acl)


class PermissionChooser:
    """Applies a rule to the entries of one restore, parents first. Without one, nothing changes."""

    def __init__(self, past: FileSystem, fs: FileSystem, rule: RestoreRule | None) -> None:
        self._past = past
        self._fs = fs
        self._rule = rule
        self._replaced_top: Attr | None = None
        self._follows_renames = False  # whether an inode is also judged where it is today
        self._above_target: set[int] = set()
        self._limits = ScratchMap[int, _EntryLimits](
            Scratch()
        )  # by the directory that gets the entries

    async def begin(self, source: Attr, target: bytes, parent: int, replaced: Attr | None) -> None:
        """Prepare the restore of `source` to the path `target`, in the directory `parent`.

        Only the old directories that source and target share set limits. A restore out of a
        directory is the caller's choice, as it is with cp(1).
        """
        self._replaced_top = replaced
        if self._rule is None or self._past is self._fs:
            return
        on_path = [ROOT_INO]
        for name in split(target):
            old = await self._past.find(on_path[-1], name)
            if old is None or not old.is_dir:
                break
            on_path.append(old.ino)
        # The ancestry of a file follows only one of its names, which may be in another directory.
        is_in_place = old is not None and old.ino == source.ino
        above = await _ancestry(self._past, source.ino)
        shared = [ino for ino in on_path if ino != source.ino and (is_in_place or ino in above)]
        self._follows_renames = is_in_place or replaced is not None
        self._above_target = set(await _ancestry(self._fs, parent))
        then = await _access_of(self._past, shared)
        today = await _access_of(self._fs, self._above_target)
        gates = []
        for directory in then:
            limits = [gate_of(directory.permissions, each.permissions) for each in today]
            if all(limits):
                gates.append(limits[0])
        revoked = _grantees_of(then) - _grantees_of(today)
        self._limits[parent] = _EntryLimits(tuple(filter(None, gates)), revoked)

    async def choose(
        self, parent: int, name: bytes, old: int, inode: Inode, path: bytes
    ) -> ChosenPermissions:
        """Give `inode`, a copy of the inode `old`, its owner and mode, and return the rest."""
        if self._rule is None or inode.kind not in (REG, DIR):
            return ChosenPermissions({})
        limits = self._limits.get(parent) or _EntryLimits()
        replaced = await self._counterpart(limits, name, inode, path)
        gates = limits.gates
        if survivor := await self._survivor(old, inode, replaced):
            gates += await self._gates_of(survivor, replaced)
        replaced = replaced or survivor
        if path and replaced is None and not gates and not limits.revoked:
            return ChosenPermissions({})
        then = await _access_of(self._past, [old])
        if not then:  # Another client has just removed the source of a live copy.
            raise fs_error(errno.ENOENT)
        original = then[0]
        is_dir = inode.kind == DIR
        today = next(iter(await _access_of(self._fs, [replaced.ino] if replaced else [])), None)
        kept = today.permissions if today else None
        wanted = self._rule(
            RestoredEntry(path, is_dir, original.permissions, kept, gates, limits.revoked)
        )
        acls: dict[bytes, bytes | None] = {}
        if today is not None and today.windows_acl is not None:
            acls[acl.WINDOWS] = today.windows_acl
        if wanted != original.permissions:
            special = inode.mode & ~0o777 if is_dir else 0
            inode.uid, inode.gid, inode.mode = wanted.uid, wanted.gid, wanted.mode | special
            acls[acl.ACCESS] = wanted.acl
        if not is_dir:
            return ChosenPermissions(acls)
        if replaced is None or today is None:
            if original.default_acl is not None and limits.revoked:
                acls[acl.DEFAULT] = without_grantees(original.default_acl, limits.revoked)
            return ChosenPermissions(acls, _EntryLimits(revoked=limits.revoked))
        is_kept = original.permissions != wanted == kept
        if is_kept:
            inode.mode = replaced.mode
        revoked = (limits.revoked | original.grantees) - today.grantees
        if is_kept or _opens_new_files(original, today):
            acls[acl.DEFAULT] = today.default_acl
        inside = filter(None, (gate_of(limit, wanted) for limit in (original.permissions, *gates)))
        return ChosenPermissions(acls, _EntryLimits(tuple(inside), revoked, replaced.ino))

    def created(self, ino: int, chosen: ChosenPermissions) -> None:
        """Note the number of a new inode, which the entries of a directory refer to."""
        if any(chosen.inside):
            self._limits[ino] = chosen.inside

    async def _counterpart(
        self, limits: _EntryLimits, name: bytes, inode: Inode, path: bytes
    ) -> Attr | None:
        """Return the file or directory of the same kind that an inode is going to replace."""
        there = None if path else self._replaced_top
        if path and limits.counterpart is not None:
            there = await self._fs.find(limits.counterpart, name)
        return there if there and there.kind == inode.kind else None

    async def _survivor(self, old: int, inode: Inode, replaced: Attr | None) -> Attr | None:
        """Return an inode as it is today, if it now has another name."""
        if not self._follows_renames or (replaced is not None and replaced.ino == old):
            return None
        value = await self._fs.session.read(lambda txn: txn.get(items.inode_key(old)))
        today = None if value is None else Attr.decode(old, value)
        is_same = today is not None and (today.kind, today.btime) == (inode.kind, inode.btime)
        return today if is_same else None

    async def _gates_of(self, survivor: Attr, replaced: Attr | None) -> Gates:
        """Return what protects a renamed inode today, and would not protect its restored copy."""
        now = await _ancestry(self._fs, survivor.ino)
        then = await _ancestry(self._past, survivor.ino)
        moved_into = set(now) - set(then) - self._above_target
        directories = await _access_of(self._fs, moved_into)
        gates = [gate_of(each.permissions, _OPEN) for each in directories]
        if replaced is not None:  # The rule compares the copy only with that other file.
            gates += [each.permissions for each in await _access_of(self._fs, [survivor.ino])]
        return tuple(filter(None, gates))


def _opens_new_files(original: _InodeAccess, today: _InodeAccess) -> bool:
    """Whether the old default ACL of a directory gives more than today's, or than a usual umask."""
    if original.default_acl == today.default_acl:
        return False
    owner = today.permissions.uid, today.permissions.gid
    then, now = (
        created(0o666, owner, _USUAL_UMASK, Inheritance(each.default_acl))
        for each in (original, today)
    )
    is_revoked = bool(grantees(original.default_acl) - grantees(today.default_acl))
    return is_revoked or adds_readers(then, now) or adds_writers(then, now)


def _grantees_of(directories: Iterable[_InodeAccess]) -> Grantees:
    return frozenset(grantee for each in directories for grantee in each.grantees)


async def _ancestry(fs: FileSystem, ino: int) -> tuple[int, ...]:
    return await fs.session.read(lambda txn: ancestry(txn.view, ino))


async def _access_of(fs: FileSystem, inos: Iterable[int]) -> list[_InodeAccess]:
    """Describe those of the inodes that exist."""

    def read(txn: Txn) -> list[_InodeAccess]:
        return [
            _InodeAccess(
                get_permissions(txn, ino), get_default_acl(txn, ino), get_windows_acl(txn, ino)
            )
            for ino in inos
            if txn.get(items.inode_key(ino)) is not None
        ]

    return await fs.session.read(read)
