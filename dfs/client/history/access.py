"""The permissions that a user needs today to read an inode of a restore point.

A restore point keeps the permissions of its time, so it would undo every later `chmod`. A reader
must therefore also pass the permissions of the current volume:

- An inode that still exists is judged where it is now, by its own permissions and those of the
  directories above any one of its names.
- The last permissions of a deleted inode are unknown, because it may have been made private after
  the last restore point. Only its old owner may read it, and whatever is at its old path today must
  admit that user too. A user may still pass through a deleted directory, to reach own files.

This module finds the permissions. It does not know the reader.
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple

from dfs.base.ids import ROOT_INO
from dfs.client.history.tree_paths import TreePaths
from dfs.client.posix.attributes import get_inode
from dfs.client.posix.namespace import Namespace
from dfs.client.posix.permissions import FilePermissions, get_permissions
from dfs.client.session.session import Session
from dfs.client.session.view.fixed import FixedSession
from dfs.volume import items
from dfs.volume.items import DIR, Inode
from dfs.volume.view import Txn

REACH, SEARCH, READ = 0, 1, 4  # `REACH` needs only the directories above an inode

Link = tuple[int, bytes]  # a directory and a name in it


class PermissionCheck(NamedTuple):
    """Permissions that must give the reader the `wanted` bits."""

    permissions: FilePermissions
    wanted: int


Checks = frozenset[PermissionCheck]


class _OldInode(NamedTuple):
    """An inode of the restore point, with its name there. The mount's root has no name."""

    ino: int
    inode: Inode
    name: bytes = b""

    def survives(self, txn: Txn) -> bool:
        """Whether the inode still has a name. The birth time tells a reused number."""
        value = txn.get(items.inode_key(self.ino))
        if value is None:
            return False
        now = Inode.decode(value)
        return now.nlink > 0 and (now.kind, now.btime) == (self.inode.kind, self.inode.btime)

    def owner_only(self) -> PermissionCheck:
        """Return the check that admits only the old owner."""
        inode = self.inode
        return PermissionCheck(
            FilePermissions(inode.uid, inode.gid, inode.mode & 0o700, None), READ
        )


class _LinkPath(NamedTuple):
    """The checks along one path to an inode; `inside` if the path begins at the mount's root."""

    checks: Checks
    inside: bool


class _PermissionReader:
    """Reads the checks of one tree, and notes the inodes on which they depend."""

    def __init__(self, txn: Txn, root: int) -> None:
        self.inos: set[int] = set()
        self._txn = txn
        self._root = root

    def own(self, ino: int, wanted: int) -> set[PermissionCheck]:
        """Return the check of the inode itself, if it needs one."""
        self.inos.add(ino)
        return {PermissionCheck(get_permissions(self._txn, ino), wanted)} if wanted else set()

    def paths(self, ino: int, wanted: int) -> list[_LinkPath]:
        """Return a path for each directory that has a name of the inode."""
        own = self.own(ino, wanted)
        inode = get_inode(self._txn, ino)
        if ino in (self._root, ROOT_INO):
            return [_LinkPath(frozenset(own), inside=ino == self._root)]
        parents = {inode.parent}
        if inode.kind != DIR and inode.nlink > 1:
            links = self._txn.scan(items.group(ino, items.BACKLINK))
            parents.update(items.suffix_u64(key) for key, _ in links)
        return [self._through(parent, own) for parent in parents]

    def _through(self, directory: int, own: Iterable[PermissionCheck]) -> _LinkPath:
        checks = {*own, *self.own(directory, SEARCH)}
        while directory not in (self._root, ROOT_INO):
            directory = get_inode(self._txn, directory).parent
            checks |= self.own(directory, SEARCH)
        return _LinkPath(frozenset(checks), inside=directory == self._root)


class RestorePointAccess:
    """Compares one restore point with the current volume, for a mount of the directory `root`."""

    def __init__(
        self,
        today: Session,
        then: FixedSession,
        root: int,
        known_link: Callable[[int], Link | None],
    ) -> None:
        """`known_link` may return a name of an inode in the restore point, which saves a search."""
        self._today = today
        self._then = then
        self._root = root
        self._known_link = known_link
        self._namespace = Namespace(today.params["salt"])

    async def checks_then(self, ino: int, wanted: int) -> Checks:
        """Return the checks that a reader has passed on every path within the restore point."""
        root = self._root
        paths = await self._then.read(lambda txn: _PermissionReader(txn, root).paths(ino, wanted))
        inside = [path.checks for path in paths if path.inside]
        return frozenset.intersection(*inside) if inside else frozenset()

    async def checks_today(self, ino: int, wanted: int) -> list[Checks]:
        """Return alternatives, of which the reader must pass all checks of one.

        The result includes every change that another client had completed before the call.
        """
        old = [await self._old_inode(ino)]  # the inode, and then the directories above it
        refreshed: set[int] = set()
        while True:
            found, inos = await self._today.read(partial(self._judge, old, wanted))
            if found is None:
                await self._add_parent(old)
            elif inos <= refreshed:
                return found
            else:
                await self._today.refresh(*inos - refreshed)
                refreshed |= inos

    async def _old_inode(self, ino: int) -> _OldInode:
        return _OldInode(ino, await self._then.read(lambda txn: get_inode(txn, ino)))

    async def _add_parent(self, old: list[_OldInode]) -> None:
        """Extend the old path by the directory above it."""
        top = old[-1]
        link = self._known_link(top.ino)
        if link is None:
            tree = TreePaths(self._then, self._then.view.root, {})
            names = await tree.names(top.inode.parent, (top.ino,))
            link = top.inode.parent, names.get(top.ino, b"")
        parent, name = link
        old[-1] = top._replace(name=name)
        old.append(await self._old_inode(parent))

    def _judge(
        self, old: list[_OldInode], wanted: int, txn: Txn
    ) -> tuple[list[Checks] | None, set[int]]:
        """Return the alternatives, or None if `old` is too short, and the inodes that count."""
        target = old[0]
        top = old[-1]
        below = old[:-1][::-1]
        inos = {each.ino for each in old}
        if top.ino != ROOT_INO and not top.survives(txn):
            return None, inos
        reader = _PermissionReader(txn, self._root)
        paths = reader.paths(top.ino, SEARCH if below else wanted)
        on_old_path: set[PermissionCheck] = set()
        directory = top.ino
        for each in below:
            entry = self._namespace.find(txn, directory, each.name)
            if entry is None or entry[2] != each.inode.kind:
                break
            directory = entry[1]
            on_old_path |= reader.own(directory, wanted if each is target else SEARCH)
        passes_through = target.inode.kind == DIR and wanted == SEARCH
        owner = set() if passes_through else {target.owner_only()}
        # For this mount, an inode that has left the mounted directory is deleted too.
        return [
            path.checks | on_old_path | (owner if below or not path.inside else set())
            for path in paths
        ], inos | reader.inos
