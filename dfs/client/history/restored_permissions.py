"""Chooses the owner, mode and ACL of each entry that a restore or a copy by reference creates."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from dfs.base.ids import ROOT_INO
from dfs.client.filesystem import FileSystem
from dfs.client.paths import split
from dfs.client.posix import acl
from dfs.client.posix.attributes import Attr
from dfs.client.posix.permission_rule import adds_readers, behind, gate_of, replacing
from dfs.client.posix.permissions import (
    FilePermissions,
    get_default_acl,
    get_permissions,
    get_windows_acl,
)
from dfs.system.scratch import Scratch, ScratchMap
from dfs.volume import items
from dfs.volume.coverage import ancestry
from dfs.volume.items import DIR, REG, Inode
from dfs.volume.view import Txn

Gates = tuple[FilePermissions, ...]


class RestoredEntry(NamedTuple):
    """A file or directory that is the restored path, replaces one of its kind, or has `gates`."""

    path: bytes  # relative to the restored path
    is_dir: bool
    original: FilePermissions
    replaced: FilePermissions | None
    gates: Gates = ()
    """Old directories above it that kept out users whom today's let in."""


RestoreRule = Callable[[RestoredEntry], FilePermissions]  # decides about the entry's permissions


def without_new_readers(entry: RestoredEntry) -> FilePermissions:
    """Restore the old permissions, unless they would give access back to a user who has lost it."""
    original = behind(entry.original, entry.gates, is_dir=entry.is_dir)
    if entry.replaced is None or not adds_readers(original, entry.replaced, is_dir=entry.is_dir):
        return original
    return replacing(entry.replaced, original, is_dir=entry.is_dir)


def like_replaced(entry: RestoredEntry, gates: Gates = ()) -> FilePermissions:
    """Give a copy the permissions of the file that it replaces, or else those of its original."""
    if entry.replaced is None:
        return behind(entry.original, gates)
    return replacing(entry.replaced, entry.original, gates)


class ChosenPermissions(NamedTuple):
    """What the rule has decided for one entry, besides the owner and mode in its inode."""

    acls: dict[bytes, bytes | None]  # those that differ from the original's; None removes one
    replaced: Attr | None = None
    gates: Gates = ()  # for the entries of a directory


class _PresentAccess(NamedTuple):
    """The permissions of an entry that is going to be replaced."""

    permissions: FilePermissions | None = None
    default_acl: bytes | None = None
    windows_acl: bytes | None = None


class PermissionChooser:
    """Applies a rule to the entries of one restore, parents first. Without one, nothing changes."""

    def __init__(self, past: FileSystem, fs: FileSystem, rule: RestoreRule | None) -> None:
        self._past = past
        self._fs = fs
        self._rule = rule
        self._replaced_top: Attr | None = None
        self._counterparts = ScratchMap[int, int](Scratch())  # new directory -> the one it replaces
        self._gates = ScratchMap[int, Gates](Scratch())  # by the directory that gets the entries

    async def begin(self, source: Attr, target: bytes, parent: int, replaced: Attr | None) -> None:
        """Prepare the restore of `source` to the path `target`, in the directory `parent`."""
        self._replaced_top = replaced
        if self._rule is not None and self._past is not self._fs:
            self._gates[parent] = await self._opened_directories(source, target, parent)

    async def _opened_directories(self, source: Attr, target: bytes, parent: int) -> Gates:
        """Return the old directories that source and target share, if today's are more open.

        A restore out of a directory is the caller's choice, as it is with cp(1).
        """
        on_path = [ROOT_INO]
        for name in split(target):
            old = await self._past.find(on_path[-1], name)
            if old is None or not old.is_dir:
                break
            on_path.append(old.ino)
        # The ancestry of a file follows only one of its names, which may be in another directory.
        is_in_place = old is not None and old.ino == source.ino
        above = await self._past.session.read(lambda txn: set(ancestry(txn.view, source.ino)))
        shared = [ino for ino in on_path if ino != source.ino and (is_in_place or ino in above)]
        then = await self._past.session.read(partial(_permissions_of, inos=shared))
        today = await self._fs.session.read(partial(_permissions_above, directory=parent))
        gates = []
        for directory in then:
            limits = [gate_of(directory, each) for each in today]
            if all(limits):
                gates.append(limits[0])
        return tuple(filter(None, gates))

    async def choose(
        self, parent: int, name: bytes, old: int, inode: Inode, path: bytes
    ) -> ChosenPermissions:
        """Give `inode`, a copy of the inode `old`, its owner and mode, and return the rest."""
        if self._rule is None or inode.kind not in (REG, DIR):
            return ChosenPermissions({})
        is_dir, gates = inode.kind == DIR, self._gates.get(parent) or ()
        replaced = await self._counterpart(parent, name, inode, path)
        replaced = replaced or await self._survivor(old, inode)
        if path and replaced is None and not gates:
            return ChosenPermissions({})
        original = await self._past.session.read(lambda txn: get_permissions(txn, old))
        today = _PresentAccess()
        if replaced is not None:
            today = await self._fs.session.read(partial(_present_access, ino=replaced.ino))
        wanted = self._rule(RestoredEntry(path, is_dir, original, today.permissions, gates))
        acls: dict[bytes, bytes | None] = {}
        if today.windows_acl is not None:
            acls[acl.WINDOWS] = today.windows_acl
        if wanted == original:
            return ChosenPermissions(acls, replaced)
        special = inode.mode & ~0o777 if is_dir else 0
        inode.uid, inode.gid, inode.mode = wanted.uid, wanted.gid, wanted.mode | special
        acls[acl.ACCESS] = wanted.acl
        if replaced is None or wanted != today.permissions or not is_dir:
            return ChosenPermissions(acls, replaced)
        inode.mode = replaced.mode
        acls[acl.DEFAULT] = today.default_acl
        inside = tuple(filter(None, (gate_of(limit, wanted) for limit in (original, *gates))))
        return ChosenPermissions(acls, replaced, inside)

    def created(self, ino: int, chosen: ChosenPermissions) -> None:
        """Note the number of a new inode, which the entries of a directory refer to."""
        if chosen.replaced is not None and chosen.replaced.is_dir:
            self._counterparts[ino] = chosen.replaced.ino
        if chosen.gates:
            self._gates[ino] = chosen.gates

    async def _counterpart(
        self, parent: int, name: bytes, inode: Inode, path: bytes
    ) -> Attr | None:
        """Return the file or directory of the same kind that an inode is going to replace."""
        there = self._replaced_top
        if path and there is not None:
            directory = self._counterparts.get(parent)
            there = None if directory is None else await self._fs.find(directory, name)
        return there if there and there.kind == inode.kind else None

    async def _survivor(self, old: int, inode: Inode) -> Attr | None:
        """Return a file of a replaced tree as it is today, if it now has another name."""
        if self._replaced_top is None or inode.kind != REG:
            return None
        value = await self._fs.session.read(lambda txn: txn.get(items.inode_key(old)))
        today = None if value is None else Attr.decode(old, value)
        return today if today and today.is_file and today.btime == inode.btime else None


def _present_access(txn: Txn, ino: int) -> _PresentAccess:
    if txn.get(items.inode_key(ino)) is None:  # Another client has just removed it.
        return _PresentAccess()
    return _PresentAccess(
        get_permissions(txn, ino), get_default_acl(txn, ino), get_windows_acl(txn, ino)
    )


def _permissions_of(txn: Txn, inos: list[int]) -> list[FilePermissions]:
    return [get_permissions(txn, ino) for ino in inos]


def _permissions_above(txn: Txn, directory: int) -> list[FilePermissions]:
    """Return the permissions of a directory and of all directories above it."""
    return _permissions_of(txn, list(ancestry(txn.view, directory)))
