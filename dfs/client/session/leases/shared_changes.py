"""Transactions in shared directories: rules 1 and 2 of `metadata/leader/OPLOCKS.md`."""

from collections.abc import Collection
from stat import S_ISGID, S_ISUID

from dfs.base.ids import Ino
from dfs.client.session.leases.lease_planner import SharedWish
from dfs.client.session.leases.name_changes import with_changed_names
from dfs.client.session.leases.oplock_client import OplockClient
from dfs.client.session.leases.own_oplocks import HeldOplocks
from dfs.client.session.leases.subtree_leases import SubtreeLeases
from dfs.client.session.state import SessionState
from dfs.volume import effects as fx
from dfs.volume import items
from dfs.volume.effects import OP
from dfs.volume.grants.coverage import inodes_in
from dfs.volume.grants.sharing import (
    MAX_KEYS,
    Footprint,
    Sums,
    directory_changes,
    entries_added,
    footprint,
)
from dfs.volume.localtxn import TrackedTxn
from dfs.volume.view import Txn

MAX_DIRECTORIES = 256  # that are remembered
LOCK_WAIT_COST = 4  # local changes of names that save as much as the lease adds to a lock wait
MAX_DEFICIT = 8  # in the same unit; a lease that has cost more than it saved by this much ends


class SharedChanges:
    """Decides whether a transaction is local, needs oplocks, or must end the shared leases.

    All methods raise `Missing`.
    """

    def __init__(self, state: SessionState, subtrees: SubtreeLeases, client: OplockClient) -> None:
        self._state = state
        self._lease_table = state.lease_table
        self._subtrees = subtrees
        self._client = client
        self._now = state.clock.monotonic
        self._versions: dict[Ino, bytes | None] = {}  # a directory's INODE at its last use
        self._deficits: dict[Ino, int] = {}  # see `note_lock_wait`

    # ------------------------------------------------------------------ local operations

    def apply_locally(
        self, txn: TrackedTxn, written: list[bytes], inos: set[Ino], oldest: int
    ) -> bool:
        """Apply an operation that touches `inos`, if it stays within this session's oplocks."""
        state = self._state
        now = self._now()
        found = footprint(self._lease_table, state.view, txn.read + written, inos)
        if found.outside or found.scanned or not found.oplocks:
            return False
        keys = [*found.oplocks, *filter(txn.changes.__contains__, found.absent)]
        directories = found.directories | (self._lease_table.shared.keys() & inos)
        if not (state.oplocks.holds(keys, now) and all(map(self._subtrees.shares, directories))):
            return False
        if _gives_privileges(txn, written):
            return False
        sums = self._sums(txn, written)
        if sums is None:
            return False
        self._note_use(found.directories)
        if written:
            for ino in directories:  # Their changes are sums, or have changed nothing.
                txn.changes.pop(items.inode_key(ino), None)
            state.pending.apply(state.view, txn, oldest, now, txn.detach_usage(), sums)
        self._client.note_done(keys)
        if sums and self._deficits:
            # Reduce the deficit of each changed directory by one.
            left = ((ino, n - (ino in directories)) for ino, n in self._deficits.items())
            self._deficits = {ino: n for ino, n in left if n and ino in self._subtrees.own}
        if len(sums) == 2:  # a move between two shared directories
            names = [key for key in written if key[fx.TYPE_BYTE] == items.ENTRY]
            names.sort(key=lambda key: bool(txn.changes[key]))  # The removed name comes first.
            self._client.note_move(*names[:2])
        if sums and all(len(self._lease_table.shared[ino]) == 1 for ino in directories):
            self._subtrees.note_demand(directories, wrote=True)  # A write lease would be better.
        return True

    def _sums(self, txn: TrackedTxn, written: list[bytes]) -> Sums | None:
        """The operation's changes of directories; None if sums cannot express them."""
        sums: Sums = {}
        for key, added in entries_added(self._lease_table, txn).items():
            before = txn.seen.get(key)
            after = txn.changes.get(key)
            if before is None or after is None:
                return None
            sums[key] = added, items.inode_fields(after)[items.F_CTIME]
            if fx.patched(before, directory_changes(*sums[key])) != after:
                return None
        for key in written:
            if key[fx.TYPE_BYTE] == items.ENTRY or key in sums:
                continue
            if int.from_bytes(key[:8]) in self._lease_table.shared:
                if key[fx.TYPE_BYTE] == items.INODE and txn.changes[key] == txn.view.get(key):
                    continue  # A hard link in it has become the primary name.
                return None
            if key[fx.TYPE_BYTE] == items.INODE and (value := txn.changes[key]) is not None:
                fields = items.inode_fields(value)
                stays = self._subtrees.shares(fields[items.F_PARENT])
                if fields[items.F_KIND] == items.DIR or not stays:
                    return None
        return sums

    def _note_use(self, directories: Collection[Ino]) -> None:
        """Keep the leases while names change. Otherwise leases on single files serve better."""
        for ino in directories:
            version = self._state.view.get(items.inode_key(ino))
            if version != self._versions.get(ino):
                if len(self._versions) >= MAX_DIRECTORIES:
                    self._versions.clear()
                self._versions[ino] = version
                self._subtrees.own[ino].used_at = self._now()

    def note_lock_wait(self, directory: Ino) -> None:
        """Return the lease if the session often waits for locks on the directory's files.

        Each new owner of such a lock must also fetch the oplock, while the other sessions wait.
        """
        if self._subtrees.shares(directory):
            deficit = self._deficits.pop(directory, 0) + LOCK_WAIT_COST
            if deficit < MAX_DEFICIT:
                self._deficits[directory] = deficit
            else:
                self._state.planner.pause([SharedWish(directory)], self._now())
                self._state.own_leases.release(self._subtrees.own[directory])

    # ------------------------------------------------------------------ validated transactions

    def _footprint(self, txn: Txn) -> Footprint:
        keys = [*txn.keys, *txn.groups, *(effect[fx.KEY] for effect in txn.effects)]
        return footprint(self._lease_table, self._state.view, keys)

    def obstacles(self, txn: Txn) -> set[Ino]:
        """The directories whose shared leases must end before the transaction."""
        found = self._footprint(txn)
        if len(found.oplocks) > MAX_KEYS:
            return found.directories
        altered = inodes_in(effect[fx.KEY] for effect in txn.effects if not _commutes(effect))
        altered = (altered & self._lease_table.shared.keys()) - with_changed_names(txn.effects)
        return found.scanned | altered | {i for i in found.directories if not self.may_use(i)}

    def may_use(self, directory: Ino) -> bool:
        """Whether the session has the lease, or may request it."""
        if (own := self._subtrees.own.get(directory)) is not None:
            return not own.stopped
        active = self._versions.get(directory) != self._state.view.get(items.inode_key(directory))
        return active and self._subtrees.may_share(directory)

    async def oplocks_for(self, txn: Txn) -> HeldOplocks | None:
        """The oplocks of a transaction without `obstacles`, at once; None after a wait for some."""
        state = self._state
        found = self._footprint(txn)
        for directory in found.directories:
            if directory not in self._subtrees.own:
                await self._subtrees.join(directory)
                return None
        oplocks = state.oplocks.find(found.oplocks, self._now())
        if oplocks is None:
            keys = (*found.oplocks, *found.absent)[:MAX_KEYS]
            await self._client.request(keys, acquire=True, keep=True)
            return None
        self._note_use(found.directories)
        self._client.note_done(oplocks)
        # A file that moves into a shared directory meanwhile must cause a conflict.
        written = inodes_in(effect[fx.KEY] for effect in txn.effects)
        txn.keys.update(dict.fromkeys(map(items.inode_key, written)))
        return oplocks

    def plan(self, txn: Txn) -> None:
        """Request a shared lease where sessions keep changing names side by side."""
        if not self._subtrees.plans:
            return
        state = self._state
        history = state.planner.name_changes
        now = self._now()
        changed = with_changed_names(txn.effects)
        unshared = changed - self._lease_table.shared.keys()
        for ino in unshared:
            if unshared == changed:
                is_due = history.is_contested(ino, state.sid, now)
            else:  # Files move between this directory and a shared one.
                is_due = history.is_changing(ino, now)
            if is_due and self._subtrees.may_share(ino):
                self._subtrees.wish_for(SharedWish(ino))


def _gives_privileges(txn: TrackedTxn, written: list[bytes]) -> bool:
    """Whether an existing file gets set-ID bits or capabilities, which must reach the journal.

    A mount that has the file open must clear them with its next write, and asks nobody first.
    """
    for key in written:
        if (after := txn.changes.get(key)) is None:
            continue
        if key[fx.TYPE_BYTE] == items.XATTR:
            if key == items.xattr_key(int.from_bytes(key[:8]), b"security.capability"):
                return True
        elif key[fx.TYPE_BYTE] == items.INODE and (bits := _set_id_bits(after)):
            before = txn.view.get(key)
            if before is not None and bits & ~_set_id_bits(before):
                return True
    return False


def _set_id_bits(inode: bytes) -> int:
    mode: int = items.inode_fields(inode)[items.F_MODE]
    return mode & (S_ISUID | S_ISGID)


def _commutes(effect: fx.Effect) -> bool:
    """Whether an effect changes at most an access time, and so commutes with the holders' sums."""
    if effect[OP] != fx.PATCH:
        return False
    changes = effect[fx.CHANGES]
    return all(
        field == items.F_ATIME or (how, value) == (fx.ADD, 0) for field, how, value in changes
    )
