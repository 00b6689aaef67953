"""Which leases cover an inode. Clients work this out from their view; the leader reads no tree.

The answer for an inode changes only with the table of leases, for two reasons. An operation under
a write lease stays within that one lease, and a validated commit writes nothing that any lease
covers. An inode that is in no view belongs to no lease: its number is never used again.

A hard link belongs to the directory of its primary name. An orphan may outlive its directory, so
only leases on `/` and on the inode that its `parent` names cover it. An operation under a subtree
lease sets that field to the lease's root (`TrackedTxn.detach`).

A lease covers its *root* inode and everything below it. A *validated* commit is one without a
lease, which the leader checks for conflicts. An *orphan* has no name, but may still be open.
"""

from collections.abc import Iterable

from dfs.base.ids import ROOT_INO, Ino
from dfs.volume import effects as fx
from dfs.volume import items
from dfs.volume.effects import OP
from dfs.volume.grants.leases import LeaseTable
from dfs.volume.view import View

CACHED = 50_000  # inodes whose roots are remembered
_ORPHANS = items.group(items.ADMIN_INO, items.ORPHAN)


def inodes_in(keys: Iterable[bytes]) -> set[Ino]:
    """The inodes to which items or groups belong, without inode 0. An ORPHAN names its inode."""
    # A key is 8 bytes of inode number, one byte of type, and a suffix.
    inos = {int.from_bytes(key[9:] if key[:9] == _ORPHANS else key[:8]) for key in keys}
    inos.discard(items.ADMIN_INO)
    return inos


def ancestry(view: View, ino: Ino) -> tuple[Ino, ...]:
    """The inode and its ancestors up to `/`; empty if it does not exist. Raises `Missing`.

    The ancestry of an orphan is just `/`, because no other lease is requested for it.
    """
    found: dict[Ino, None] = {}
    while ino != ROOT_INO and ino not in found:  # A damaged tree may have a loop.
        parent, linked = _parent(view, ino)
        if not linked:
            return (ROOT_INO,) if found or parent is not None else ()
        found[ino] = None
        ino = parent or ROOT_INO
    return (*found, ROOT_INO)


def displaced_directories(view: View, effects: Iterable[fx.Effect]) -> set[Ino]:
    """The directories whose name or permissions these effects may change. Raises `Missing`."""
    found = set()
    for effect in effects:
        key = effect[fx.KEY]
        if key[8] == items.INODE and effect[OP] == fx.PATCH:
            changes = effect[fx.CHANGES]
            # Within one directory, a rename changes nothing of the inode but its ctime.
            changed = [field for field, how, value in changes if (how, value) != (fx.ADD, 0)]
            renames = changed == [items.F_CTIME]
            if not (renames or any(how == fx.SET for _, how, _ in changes)):
                continue
        elif key[8] not in (items.INODE, items.XATTR):
            continue
        if is_directory(view, ino := int.from_bytes(key[:8])):
            found.add(ino)
    return found


def is_directory(view: View, ino: Ino) -> bool:
    """Whether the inode exists and is a directory. Raises `Missing`."""
    value = view.get(items.inode_key(ino))
    return value is not None and items.inode_fields(value)[items.F_KIND] == items.DIR


def _parent(view: View, ino: Ino) -> tuple[Ino | None, bool]:
    """(the inode's parent or None if it does not exist, whether it has a name)."""
    value = view.get(items.inode_key(ino))
    if value is None:
        return None, False
    fields = items.inode_fields(value)
    return fields[items.F_PARENT], fields[items.F_NLINK] > 0


class LeaseCoverage:
    """A cache of the lease roots above inodes."""

    __slots__ = ("_known", "_table", "_version")

    def __init__(self, table: LeaseTable) -> None:
        self._table = table
        self._version = -1  # the version of the table for which `_known` holds; -1 is none
        self._known: dict[Ino, tuple[Ino, ...]] = {}

    def roots(self, view: View, ino: Ino) -> tuple[Ino, ...] | None:
        """The roots of all leases that cover the inode; None if it does not exist.

        Raises `Missing`.
        """
        known = self._known
        leased = self._table.by_root
        if self._version != self._table.version or len(known) > CACHED:
            self._version = self._table.version
            known.clear()
        roots = known.get(ino)
        if roots is not None:
            return roots
        volume_roots = known[ROOT_INO] = (ROOT_INO,) if ROOT_INO in leased else ()
        # Walk up to an inode whose roots are known, and then fill the cache on the way back down.
        below: dict[Ino, None] = {}
        while (roots := known.get(ino)) is None:
            parent, linked = _parent(view, ino)
            if parent is None and not below:
                return None
            # An orphan, a missing ancestor or a loop ends the walk before `/`.
            if not linked or parent is None or ino in below:
                parent_leased = parent is not None and parent != ROOT_INO and parent in leased
                roots = known[ino] = (
                    (parent, *volume_roots) if parent_leased and parent else volume_roots
                )
                break
            below[ino] = None
            ino = parent
        for ino in reversed(below):
            roots = known[ino] = (ino, *roots) if ino in leased else roots
        return roots
