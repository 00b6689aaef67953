"""Checks each operation against the subtree leases, and waits for their holders if it must.

An operation runs first, on the view. The inodes that it touched then decide what happens:

| The inodes are in          | A read                       | A change                   |
|----------------------------|------------------------------|----------------------------|
| one own write lease        | is current                   | is applied locally         |
| own read leases            | is current                   | first returns those leases |
| another's write lease      | needs a flush by that holder | first recalls that lease   |
| others' read leases        | needs an ordinary fresh view | first recalls those leases |
| no lease                   | needs an ordinary fresh view | is validated by the leader |

A change that crosses the border of an own write lease first returns that lease too. No validated
commit therefore writes anything that a lease covers, except for access times under read leases.

A lease also protects its *path*: a change of a directory's name or permissions first ends all
leases below that directory. A holder can therefore resolve the path to its lease without a request.

`OplockClient` and `SharedChanges` apply the rules of shared leases.
"""

import errno
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from math import inf

from dfs.base.ids import ROOT_INO, Ino
from dfs.client.session.leases.lease_planner import SharedWish
from dfs.client.session.leases.oplock_client import OplockClient
from dfs.client.session.leases.own_leases import OwnLease
from dfs.client.session.leases.shared_changes import SharedChanges
from dfs.client.session.leases.subtree_leases import SubtreeLeases
from dfs.client.session.state import SessionState
from dfs.client.session.view.freshness import FRESH_SECONDS
from dfs.client.session.watcher import Need, Watcher
from dfs.errors import DfsError, FsError
from dfs.volume import items
from dfs.volume.effects import PATCH
from dfs.volume.grants.coverage import LeaseCoverage, ancestry, displaced_directories, inodes_in
from dfs.volume.grants.leases import NO_ROOT, LeaseNeed
from dfs.volume.grants.sharing import entries_added
from dfs.volume.localtxn import LocalTxn, TrackedTxn
from dfs.volume.records.access_times import only_sets_access_times
from dfs.volume.trees.tree import Missing
from dfs.volume.view import Txn

_ADMIN = items.ADMIN_INO.to_bytes(8)
_SHARED = (items.ORPHAN, items.USAGE)  # the items of inode 0 that a subtree lease may change


class LeaseGuard:
    """Applies the table of leases to the operations of one session.

    The methods without `async` raise `Missing`, unless they say otherwise.
    """

    def __init__(self, state: SessionState, subtrees: SubtreeLeases, watcher: Watcher) -> None:
        self._state = state
        self._lease_table = state.lease_table
        self._own_leases = state.own_leases
        self._subtrees = subtrees
        self._watcher = watcher
        self.leases_below = subtrees.below
        self.oplocks = OplockClient(state, subtrees, watcher)
        self.shared = SharedChanges(state, subtrees, self.oplocks)
        self._coverage = LeaseCoverage(state.lease_table)
        self._now = state.clock.monotonic
        # Root -> a time before which the view has all that was acknowledged under leases on it.
        self._flushed: dict[Ino, float] = {}

    # ------------------------------------------------------------------ coverage

    def roots(self, ino: Ino) -> tuple[Ino, ...] | None:
        """See `LeaseCoverage.roots`."""
        return self._coverage.roots(self._state.view, ino)

    def subtree_protectors(self, inos: Iterable[Ino], *, expired: bool = False) -> list[OwnLease]:
        """A usable subtree lease for each inode that exists; empty if one of them has none.

        With `expired`, a lease serves until it has stopped.
        """
        own_leases = self._own_leases
        if not (
            own_leases.subtrees and self._lease_table.by_root
        ):  # Shared leases protect nothing.
            return []
        now = min(self._now(), own_leases.valid_until) if expired else self._now()
        found = []
        for ino in inos:
            roots = self._coverage.roots(self._state.view, ino)
            for root in roots or ():
                own = own_leases.subtrees.get(root)
                if own is not None and own_leases.use(own, now):
                    found.append(own)
                    break
            else:
                if roots is not None:
                    return []
        return found

    def protectors(self, inos: Iterable[Ino]) -> list[OwnLease]:
        """Like `subtree_protectors`, but with the lease on `/`, and empty instead of `Missing`."""
        own_leases = self._own_leases
        if own_leases.volume is not None:
            return [own_leases.volume] if own_leases.use(own_leases.volume, self._now()) else []
        try:
            return self.subtree_protectors(inos)
        except Missing:
            return []

    def path_protected_until(self, directory: Ino) -> float:
        """Until when an own lease below a directory protects its place. Raises nothing."""
        for own in self.leases_below(directory):
            if own.allows_caching:
                return self._own_leases.valid_until
        return -inf

    def foreign_writers(self, inos: Iterable[Ino]) -> dict[Ino, Ino]:
        """The roots of other sessions' write leases on these inodes, each with one such inode."""
        table = self._lease_table
        sid = self._state.sid
        if not table.by_root or len(table.writers) == (sid in table.writers):
            return {}
        if table.holder:
            return {ROOT_INO: next(iter(inos), 0)}
        covered = ((root, ino) for ino in inos for root in self.roots(ino) or ())
        return {root: ino for root, ino in covered if table.writer_at(root) not in (0, sid)}

    # ------------------------------------------------------------------ reads

    def unflushed(self, inos: Iterable[Ino], began: float) -> dict[Ino, Ino]:
        """The `foreign_writers` that must flush before a read that started at `began`."""
        if not (found := self.foreign_writers(inos)):
            return found
        flushed = self._flushed
        since = began - FRESH_SECONDS
        return {root: ino for root, ino in found.items() if flushed.get(root, since - 1) < since}

    async def try_read[T](self, op: Callable[[Txn], T], began: float) -> tuple[T] | None:
        """`(result,)` if the view may answer a read that started at `began`.

        Otherwise this waits for what is lacking, and returns None.
        """
        state = self._state
        txn = TrackedTxn(self._state.view)
        result, error = attempt(op, txn)
        inos = inodes_in(txn.read)
        if not self.subtree_protectors(inos):
            if state.active and (stale := self.unflushed(inos, began)):
                await self._flush(stale)
                return None
            if self._lease_table.shared and (unflushed := self.oplocks.unflushed(txn.read, began)):
                await self.oplocks.flush(unflushed, set())
                return None
            if not state.freshness.covers(began):
                await state.wait_fresh(began + state.deadline, began)
                return None
        if error is not None:
            raise error
        return result

    async def refresh(self, inos: Collection[Ino], refresh: Callable[[], Awaitable[None]]) -> None:
        """Make the view current for these inodes, or for all if none is named.

        The first request may reveal leases that the view did not know. Leases that appear after it
        were granted after the call began, so they hide nothing that the caller could know of.
        """
        if first := await self._find_writers(inos):
            await self._flush(first, self._wanted_path() if inos else ())
        else:
            await refresh()  # It also makes a holder of `/` flush.
        later = await self._find_writers(inos)
        if ROOT_INO in later and not self._is_named_file(inos):
            del later[ROOT_INO]
        if later := {root: ino for root, ino in later.items() if root not in first}:
            await self._flush(later, self._wanted_path() if inos else ())

    async def confirm(
        self, inos: Collection[Ino], confirmed: set[Ino], refresh: Callable[[], Awaitable[None]]
    ) -> bool:
        """See `Session.confirm`."""
        if confirmed:
            # A lease on a confirmed inode was either flushed, or granted after the call began.
            needed = await self._find_writers(inos)
            known = [ino for ino in confirmed if ino > 0] if needed else ()
            flushed = await self._find_writers(known) if known else {}
            if self._is_named_file(inos) and confirmed.isdisjoint(inos):
                flushed = {}  # Only a flush that names a file has its buffered writes.
            inos = [ino for root, ino in needed.items() if root not in flushed]
            if not inos:
                return False
        await self.refresh(inos, refresh)
        confirmed.update(inos)
        return True

    async def confirm_with_oplocks(
        self, inos: Collection[Ino], confirmed: set[Ino], refresh: Callable[[], Awaitable[None]]
    ) -> bool:
        """`confirm`, and flush other sessions' oplocks on these files and in these directories."""
        asked = False
        if self._lease_table.shared:
            if not (inos := [ino for ino in inos if not self.oplocks.holds_file(ino)]):
                return False
            asked = await self.oplocks.flush(inos, confirmed)
        asked = await self.confirm(inos, confirmed, refresh) or asked
        if (
            asked and self._lease_table.shared
        ):  # A reply may have revealed the leases, or moved a file.
            await self.oplocks.flush(inos, confirmed)
        return asked

    def _is_named_file(self, inos: Collection[Ino]) -> bool:
        """Whether a call is about one regular file. Raises nothing."""
        return len(inos) == 1 and self._may_be_file(next(iter(inos)))

    def _may_be_file(self, ino: Ino) -> bool:
        try:
            value = self._state.view.get(items.inode_key(ino)) if ino else None
        except Missing:
            return True
        return value is not None and items.inode_fields(value)[items.F_KIND] == items.REG

    def _wanted_path(self) -> tuple[Ino, ...]:
        """Where this session reads so much that it asks the holder to share; () if nowhere."""
        planner = self._state.planner
        busy = planner.reads_busily(self._now(), self._subtrees.busy_window)
        return planner.last_path if busy else ()

    async def _find_writers(self, inos: Collection[Ino]) -> dict[Ino, Ino]:
        table = self._lease_table
        state = self._state
        if not state.active:
            return {}
        if not inos:
            return {r: 0 for r in table.by_root if table.writer_at(r) not in (0, state.sid)}
        while True:
            try:
                return self.foreign_writers(inos)
            except Missing as e:
                await self._watcher.follower.fetch(e.hashes)

    async def _flush(self, roots: dict[Ino, Ino], wanted: tuple[Ino, ...] = ()) -> None:
        asked_at = self._now()
        needs: list[Need] = []
        for root, ino in roots.items():
            if root in wanted:
                needs.append((root, wanted[0], int(LeaseNeed.SHARE)))
            needs.append((root, ino if self._may_be_file(ino) else 0, int(LeaseNeed.FLUSH)))
        await self._watcher.look(needs)
        known = {
            root: at for root, at in self._flushed.items() if root in self._lease_table.by_root
        }
        self._flushed = known | {root: max(asked_at, known.get(root, asked_at)) for root in roots}

    # ------------------------------------------------------------------ changes

    def try_locally[T](
        self, op: Callable[[Txn], T], oldest: int, *, expired: bool = False
    ) -> tuple[T] | None:
        """Run an operation under the own leases, and apply it; None if they do not suffice.

        See `subtree_protectors` for `expired`.
        """
        state = self._state
        own_leases = self._own_leases
        if own_leases.volume is not None:
            # This lease covers every item, so nothing is tracked. Its batches also carry USAGE as
            # an item and not as a sum, which is the form that leaders before 0.3 know.
            now = self._now()
            if not own_leases.use(own_leases.volume, now):
                return None
            untracked = LocalTxn(state.view)
            value = op(untracked)
            if untracked.changes or untracked.ranges:
                state.pending.apply(state.view, untracked, oldest, now)
            return (value,)
        txn = TrackedTxn(state.view)
        result, error = attempt(op, txn)
        if error is not None:
            txn.changes = {}
            txn.ranges = []
        written = [*txn.changes]
        for start, _ in txn.ranges:
            written.append(start)
        inos = inodes_in(dict.fromkeys(txn.read + written))
        found = self.subtree_protectors(inos, expired=expired)
        for key in written:
            if key[:8] == _ADMIN and key[8] not in _SHARED:
                return None
        if not found:
            if not (
                self._lease_table.shared and self.shared.apply_locally(txn, written, inos, oldest)
            ):
                return None
        elif written:
            lease = found[0]
            if not lease.row.write or found.count(lease) < len(found):
                return None
            charge = txn.detach(lease.row.root)
            state.pending.apply(state.view, txn, oldest, self._now(), charge)
        if error is not None:
            raise error
        return result

    async def redo(self, op: Callable[[Txn], None], oldest: int, generation: int) -> None:
        """Apply the final values of a predecessor's operation under the leases inherited from it.

        They need no renewal: no caller sees the result, and the leader fences a late commit.
        """
        state = self._state
        while state.is_current(generation):
            txn = LocalTxn(state.view)
            op(txn)
            try:
                usage, time = txn.usage_of_inodes(), state.clock.time_ns()
                sums = {key: (n, time) for key, n in entries_added(self._lease_table, txn).items()}
                state.pending.apply(state.view, txn, oldest, self._now(), usage, sums)
            except Missing as e:
                await self._watcher.follower.fetch(e.hashes)
            else:
                return
        raise FsError("the session was lost while it redid its predecessor's changes", errno.EIO)

    def obstacles(self, txn: Txn) -> dict[Ino, Ino]:
        """The roots of the leases that forbid a validated commit of `txn`, each with an inode.

        Also records the transaction for the planner if there are none.
        """
        table = self._lease_table
        keys = [effect[1] for effect in txn.effects]
        if not (table.partitioned or self._subtrees.plans):
            return {}
        written = inodes_in(keys)
        if only_sets_access_times(txn.effects):
            return self._obstacles_to_reader(txn, written)
        touched = written | inodes_in([*txn.keys, *txn.groups])
        found: dict[Ino, Ino] = {}
        if table.partitioned:
            for ino in touched:
                for root in self.roots(ino) or ():
                    if ino in written or table.writer_at(root):
                        found[root] = ino
            found |= self._below_displaced(txn)
            if table.shared:
                found |= dict.fromkeys(self.shared.obstacles(txn), 0)
            if keys and self._state.exclusive:  # It may replace any item, without reading.
                found = dict.fromkeys((*table.by_root, *table.shared), 0)
            elif any(_is_setting(effect[0], effect[1]) for effect in txn.effects):
                found |= {root: 0 for root in table.by_root if table.writer_at(root)}
                found |= dict.fromkeys(table.shared, 0)
        if not found:
            self._subtrees.note_demand(written or touched, wrote=bool(keys))
            self.shared.plan(txn)
        return found

    def _obstacles_to_reader(self, txn: Txn, inos: set[Ino]) -> dict[Ino, Ino]:
        """Access times pass all read leases, and are no reason to request a lease."""
        table = self._lease_table
        if not (table.partitioned and table.writers):
            return {}
        found = {
            root: ino for ino in inos for root in self.roots(ino) or () if table.writer_at(root)
        }
        return found | dict.fromkeys(self.shared.obstacles(txn) if table.shared else (), 0)

    def _below_displaced(self, txn: Txn) -> dict[Ino, Ino]:
        """The roots of the leases whose path the transaction changes."""
        view = self._state.view
        displaced = displaced_directories(view, txn.effects)
        roots = (*self._lease_table.by_root, *self._lease_table.shared) if displaced else ()
        return {root: ino for root in roots for ino in ancestry(view, root) if ino in displaced}

    async def clear(
        self, obstacles: dict[Ino, Ino], give_up: float, check: Callable[[], None]
    ) -> None:
        """Recall or return the leases on these roots. `check` raises if waiting is pointless."""
        state = self._state
        subtrees = self._subtrees
        now = self._now()
        own = [root for root in obstacles if root in subtrees.own]
        needs = [
            need
            for root, want in obstacles.items()
            if len(self._lease_table.at(root)) > (root in subtrees.own)
            for need in self.recall_of(root, want)
        ]
        leased = [root for root in obstacles if self._lease_table.writer_at(root)]
        state.planner.note_contended(leased, now, True)
        idle = [root for root in own if subtrees.own[root].stopped]
        shared = [root for root in obstacles if root in self._lease_table.shared]
        # A shared lease that is being returned may be the only obstacle, so the others stay.
        needs = [need for need in needs if not (need[0] in shared and need[0] in idle)]
        state.planner.pause([SharedWish(r) for r in shared if r not in idle], now)
        for want in obstacles.values():
            state.planner.note_contended(ancestry(state.view, want) if want else (), now, False)
        if not own:
            await self._watcher.look(needs)
            return
        rows = [subtrees.own[root] for root in own]
        for each in rows:
            self._own_leases.release(each)
        if needs:
            await self._watcher.look(needs)
        with state.grace.limit(give_up):
            while any(subtrees.own.get(each.row.root) is each for each in rows):
                check()
                await state.pending.wait_change()
            return
        raise state.router.no_quorum(state.deadline)

    def recall_of(self, root: Ino, want: Ino) -> list[Need]:
        """What a session asks for to end the leases on a root. For a file, it waits its turn."""
        needs = [(root, want, int(LeaseNeed.RECALL))]
        if self._may_be_file(root):
            needs.append((NO_ROOT, root, int(LeaseNeed.TURN)))
        return needs

    async def recall_writers(self, inos: Collection[Ino]) -> None:
        """Recall others' subtree write leases on these inodes; no await follows the last check."""
        if not self._state.leases_known:
            await self._watcher.look(())
        if self._lease_table.shared:
            await self._flush_locked(inos)
        while self._lease_table.partitioned and (found := await self._find_writers(inos)):
            self._state.planner.note_contended(found, self._now(), True)
            await self._watcher.look(
                [need for root, want in found.items() for need in self.recall_of(root, want)]
            )

    async def end_lock_wait(self, inos: Collection[Ino]) -> None:
        """Flush the oplocks that others have got on these files while a lock request waited."""
        await self._flush_locked(inos)
        with suppress(Missing):  # The next wait is counted instead.
            for ino in inos:
                self.shared.note_lock_wait(self.oplocks.directory_of(ino))

    async def _flush_locked(self, inos: Collection[Ino]) -> None:
        """The new owner of a lock must see what other sessions have closed."""
        await self.oplocks.flush([ino for ino in inos if not self.oplocks.holds_file(ino)], set())


def attempt[T](op: Callable[[Txn], T], txn: Txn) -> tuple[tuple[T] | None, DfsError | None]:
    """Run an operation; returns `(result,)` or its error. `Missing` propagates."""
    try:
        return (op(txn),), None
    except DfsError as e:
        return None, e


def _is_setting(op: int, key: bytes) -> bool:
    """Whether an effect changes an item of inode 0 that the holders of write leases rely on."""
    return key[:8] == _ADMIN and key[8] != items.ORPHAN and (key != items.USAGE_KEY or op != PATCH)
