"""What shared leases cover, and how their holders change a directory's size and times.

Several sessions can hold a *shared lease* on one directory. An *oplock* gives one of them the sole
right to a name or file in it. All holders change the directory's own inode, so they send *sums*
(entries added, and a time) as CHARGE effects, which the leader turns into patches.

`metadata/leader/OPLOCKS.md` has the rules. An oplock names an ENTRY key, or the INODE key of a
file, which stands for all items of that file. The functions that read a view raise `Missing`.
"""

from collections.abc import Iterable
from typing import NamedTuple

from dfs.base.ids import Ino
from dfs.volume import effects as fx
from dfs.volume import items
from dfs.volume.effects import OP
from dfs.volume.grants.coverage import inodes_in
from dfs.volume.grants.leases import LeaseTable
from dfs.volume.localtxn import LocalTxn
from dfs.volume.view import View

EVERYTHING = b""  # in place of a key, for a reader that needs all holders to flush
MAX_KEYS = 1024  # of one `vol.claim`
Sums = dict[bytes, tuple[int, int]]  # INODE key of a directory -> (entries added, time in ns)


class Footprint(NamedTuple):
    """How the items of a transaction relate to the shared leases."""

    directories: set[Ino]  # the shared ones whose entries or files it touches
    oplocks: list[bytes]  # the keys on which it needs oplocks
    absent: list[bytes]  # INODE keys that the view lacks, such as those of new files
    scanned: set[Ino]  # shared directories that it lists
    outside: bool  # whether it touches an inode that is not covered, or has a read lease


def covering_directory(table: LeaseTable, view: View, ino: Ino) -> Ino | None:
    """The directory whose shared leases cover a file, or 0. None if the inode does not exist."""
    value = view.get(items.inode_key(ino))
    if value is None:
        return None
    fields = items.inode_fields(value)
    parent: Ino = fields[items.F_PARENT]
    covered = parent in table.shared and fields[items.F_KIND] != items.DIR
    return parent if covered and not (ino in table.by_root and table.writer_at(ino)) else 0


def footprint(
    table: LeaseTable, view: View, keys: Iterable[bytes], inos: set[Ino] | None = None
) -> Footprint:
    """Classify the keys and groups that a transaction reads or writes.

    A caller that already has `inodes_in(keys)` passes them as `inos`.
    """
    directories = set()
    scanned = set()
    oplocks = []
    absent = []
    outside = False
    unique = dict.fromkeys(keys)
    for key in unique:
        if key[fx.TYPE_BYTE] == items.ENTRY and (ino := int.from_bytes(key[:8])) in table.shared:
            directories.add(ino)
            if len(key) > items.GROUP_SIZE:  # one name, not the group of all entries
                oplocks.append(key)
            else:
                scanned.add(ino)
    for ino in inos or inodes_in(unique):
        if ino in table.shared:
            continue
        directory = covering_directory(table, view, ino)
        if directory:
            directories.add(directory)
            oplocks.append(items.inode_key(ino))
            outside |= ino in table.by_root
        elif directory is None:
            absent.append(items.inode_key(ino))
        else:
            outside = True
    return Footprint(directories, oplocks, absent, scanned, outside)


def entries_added(table: LeaseTable, txn: LocalTxn) -> dict[bytes, int]:
    """The growth of each shared directory whose entries change, by its INODE key."""
    found: dict[bytes, int] = {}
    for key, value in txn.changes.items():
        if key[fx.TYPE_BYTE] == items.ENTRY and (ino := int.from_bytes(key[:8])) in table.shared:
            old = txn.seen[key] if key in txn.seen else txn.view.get(key)
            before = len(items.decode_entries(old)) if old else 0
            after = len(items.decode_entries(value)) if value else 0
            directory = items.inode_key(ino)
            found[directory] = found.get(directory, 0) + after - before
    return found


def directory_changes(entries: int, time: int) -> tuple[fx.Change, ...]:
    """The changes of a PATCH that applies sums to a directory."""
    added = min(max(entries, fx.INT_MIN), fx.INT_MAX)
    return (
        (items.F_MTIME, fx.LAST, time),
        (items.F_CTIME, fx.LAST, time),
        (items.F_SIZE, fx.ADD, added),
    )


def time_after(previous: int, time: int) -> int:
    """A directory's time after a change. It advances although batches arrive in any order."""
    return min(max(time, previous + 1), fx.INT_MAX)


class DirectorySums:
    """The leader's part, which turns the sums of holders into patches."""

    def __init__(self, table: LeaseTable) -> None:
        self._table = table
        self._times: dict[Ino, int] = {}  # the last change of each shared directory in this term

    def inherit(self, stamp: int) -> None:
        """Start a term. Any shared directory may have changed until the last entry's `stamp`."""
        self._times = dict.fromkeys(self._table.shared, stamp)

    def settle(self, effects: tuple[fx.Effect, ...], counted: int) -> tuple[fx.Effect, ...]:
        """Like `effects.settle`, for directories. It must also see the validated commits.

        The operations up to number `counted` are already included in the directories' sizes.
        """
        kept: list[fx.Effect] = []
        due: dict[bytes, dict[int, fx.Charge]] = {}
        for effect in effects:
            if effect[OP] == fx.CHARGE and effect[fx.KEY] != items.USAGE_KEY:
                for charge in effect[fx.CHARGES]:
                    number = charge[fx.CHARGE_NUMBER]
                    if number > counted:
                        due.setdefault(effect[fx.KEY], {})[number] = charge
                continue
            if effect[OP] == fx.PATCH:
                self._note(effect)
            kept.append(effect)
        for key, charges in due.items():
            previous = self._times.get(int.from_bytes(key[:8]), 0)
            _, _, last_time = charges[max(charges)]
            time = time_after(previous, last_time)
            entries = sum(added for _, added, _ in charges.values())
            patch: fx.PatchEffect = (fx.PATCH, key, directory_changes(entries, time))
            kept.append(patch)
            self._note(patch)
        return tuple(kept)

    def _note(self, patch: fx.PatchEffect) -> None:
        """Remember the ctime that a patch gives to a shared directory."""
        ino = int.from_bytes(patch[fx.KEY][:8])
        shared = self._table.shared
        if ino in shared:
            if ino not in self._times:
                self._times = {known: at for known, at in self._times.items() if known in shared}
            self._times.update(
                (ino, at)
                for field, _, at in patch[fx.CHANGES]
                if field == items.F_CTIME and type(at) is int
            )
