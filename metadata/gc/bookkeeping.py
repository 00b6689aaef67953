"""Brings the ledger (`ledger.py`) up to date, and reads only the tree nodes that have changed.

Each volume moves through its new restore points in their order, and then to its newest tree. A new
collector thus replays the retained history once. All other retained trees are pinned.

The work can stop after any step, and after any failed request.
"""

from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from heapq import merge
from typing import NamedTuple

import zstandard

from dfs.client.registry import ROOT, VolumeInfo
from dfs.client.states import State
from dfs.errors import Corrupt, NoQuorum, NotFound
from dfs.metadata.gc.budget import PhaseBudget
from dfs.metadata.gc.counting import AT_ONCE, Fetch, Unreadable, references
from dfs.metadata.gc.ledger import FamilyLedger, Presence, PresenceChange, VolumeAccount
from dfs.metadata.gc.object_ids import CHUNK, NODE
from dfs.metadata.gc.refcounts import RefCounts
from dfs.volume import items
from dfs.volume.trees import tree
from dfs.volume.trees.node import Missing, TreeNode, decode
from dfs.volume.trees.nodecache import NodeCache

# Takes a kind and the size of one copy of each object, and returns their bytes on all disks.
Weigh = Callable[[int, Mapping[bytes, int]], Awaitable[Mapping[bytes, int]]]
MAX_CHUNK = 1 << 32  # bytes; users put any number into an extent
INODE_BYTES = 512  # of the items of a file, generously
# The ledger is replayed if a deleted clone leaves this share of the family's size to the history,
# because it does not know when the other volumes dropped those objects.
REPLAY_SHARE = 0.1


class VolumeTrees(NamedTuple):
    """The retained trees of one volume."""

    info: VolumeInfo
    head: State  # the newest
    history: Sequence[State]
    named: Sequence[State]  # snapshots and internal trees


class _OutOfTime(Exception):
    """The rest of the work must wait for the next cycle."""


class Bookkeeper:
    """Updates ledgers during one GC cycle, after `counts` has all roots."""

    def __init__(self, counts: RefCounts, fetch: Fetch, weigh: Weigh, budget: PhaseBudget) -> None:
        """`fetch` is as for `RootCounter`."""
        self._counts = counts
        self._fetch = fetch
        self._weigh = weigh
        self._budget = budget
        self._compress = zstandard.ZstdCompressor(level=1).compress  # as the metadata store does
        self.written = Counter[bytes]()  # by volume: the bytes that were born in this cycle

    async def update(self, family: bytes, volumes: Sequence[VolumeTrees]) -> bool:
        """Return whether a family's ledger has reached these trees. Raises `DfsError`."""
        try:
            try:
                needs_replay = await self._update(self._counts.ledger(family), volumes)
            except Unreadable:  # Another collector may have deleted a tree that was current here.
                needs_replay = True
            if needs_replay:
                self._counts.ledger(family).erase()
                await self._update(self._counts.ledger(family), volumes)
        except _OutOfTime:
            return False
        if not volumes:
            self._counts.ledger(family).erase()
        return True

    async def _update(self, ledger: FamilyLedger, volumes: Sequence[VolumeTrees]) -> bool:
        """Make all moves, and return whether a replay would be much more precise."""
        await self._finish_move(ledger)  # of an earlier cycle
        await self._advance_volumes(ledger, volumes)
        accounts = ledger.accounts()
        lasting: set[bytes] = set()
        points: dict[tuple[int, int], bytes] = {}  # (account, seq) -> root
        openings = set()
        for volume in volumes:
            account = accounts.pop(volume.info.volume_id)
            openings.add(account.opened)
            lasting.add(volume.info.params.get(ROOT, b""))
            lasting.update(state.root for state in volume.named)
            points |= {(account.number, state.seq): state.root for state in volume.history}
        expired = [s for s in ledger.steps() if points.pop((s.account, s.seq), None) is None]
        ledger.drop_steps(step.position for step in expired if step.position not in openings)
        lasting.update(points.values())  # These were listed out of order, and have no step.
        await self._pin(ledger, lasting - {b""})
        for account in accounts.values():
            ledger.close_account(account)
            await self._finish_move(ledger)
        if not accounts or not volumes:
            return False
        closed = {account.number for account in accounts.values()}
        left = sum(holding.size for holding in ledger.holdings() if holding.died_in in closed)
        return left > REPLAY_SHARE * ledger.size()

    async def _pin(self, ledger: FamilyLedger, roots: set[bytes]) -> None:
        pinned = ledger.pinned()
        for root in sorted(roots - pinned):
            ledger.pin(root)
        for root in sorted(pinned - roots):
            ledger.unpin(root)
        await self._finish_move(ledger)

    async def _advance_volumes(self, ledger: FamilyLedger, volumes: Sequence[VolumeTrees]) -> None:
        """Move the volumes through their new restore points, in the order of time, to the heads."""
        known = ledger.accounts()
        owners = {account.number: volume_id for volume_id, account in known.items()}
        recorded = {(owners.get(step.account), step.seq) for step in ledger.steps()}

        def account_of(info: VolumeInfo, state: State) -> VolumeAccount:
            if account := ledger.account(info.volume_id):
                return account
            origins = {info.params.get(ROOT, b""), state.root}
            return ledger.open_account(info.volume_id, origins | _points_after(origins, volumes))

        async def advance(account: VolumeAccount, state: State) -> None:
            ledger.advance(account, state.seq, state.root, state.time)
            born = await self._finish_move(ledger)
            if account.volume_id in known:  # A replay says nothing about who writes now.
                self.written[account.volume_id] += born

        timelines = [[(state, volume) for state in volume.history] for volume in volumes]
        for state, volume in merge(*timelines, key=lambda pair: pair[0].time):
            if (volume.info.volume_id, state.seq) in recorded or state.seq > volume.head.seq:
                continue
            account = account_of(volume.info, state)
            if state.seq > account.seq or state.root == account.root:
                await advance(account, state)
                if state is volume.history[0] and len(volume.history) > 1:  # A replay begins here.
                    ledger.forget_writes(account)
                size = ledger.size()
                if len(volumes) > 1:  # The ledger does not know each volume's part of that.
                    size = min(size, await self._usage(state.root) or size)
                ledger.add_step(state.seq, state.root, size)
        for volume in volumes:
            account = account_of(volume.info, volume.head)
            if account.root != volume.head.root:
                await advance(account, volume.head)

    async def _usage(self, root: bytes) -> int:
        """Estimate the size of a tree from its own counters. It is 0 without them."""
        nodes = NodeCache()
        while True:
            try:
                value = tree.get(nodes.get, root, items.USAGE_KEY)
            except Missing as e:
                nodes.add(await self._fetch(e.hashes))
            else:
                size, inodes = (0, 0) if value is None else items.decode_usage(value)
                return max(0, size + inodes * INODE_BYTES)

    async def _finish_move(self, ledger: FamilyLedger) -> int:
        """Visit all queued nodes, and return the bytes that were born."""
        born = 0
        while queued := ledger.queued(AT_ONCE):
            if self._budget.spent:
                raise _OutOfTime
            changes = ledger.changes(NODE, queued.values())
            nodes, blobs = await self._read([*changes])  # Nothing after this request can fail.
            ledger.dequeue(queued)
            retained = self._passed_to_history(NODE, changes)
            stored = await self._weigh(NODE, {n: len(self._compress(blobs[n])) for n in retained})
            born += ledger.settle(NODE, changes, {n: len(blobs[n]) for n in changes}, stored)
            born += await self._pass_on(ledger, changes, nodes)
            self._budget.step()
        return born

    async def _pass_on(
        self,
        ledger: FamilyLedger,
        changes: Mapping[bytes, PresenceChange],
        nodes: Mapping[bytes, TreeNode],
    ) -> int:
        """Move the references of these nodes to their new presence; return the bytes born."""
        children = defaultdict[Presence, Counter[bytes]](Counter)
        chunks = defaultdict[Presence, Counter[bytes]](Counter)
        sizes: dict[bytes, int] = {}
        leaves = defaultdict[PresenceChange, list[TreeNode]](list)
        for name, change in changes.items():
            node = nodes[name]
            if node.level:
                children[change.new].update(node.values)
                children[change.old].subtract(node.values)
            else:
                leaves[change].append(node)
        for change, alike in leaves.items():
            for found in references(*alike):
                sizes[found.chunk_id] = min(found.size, MAX_CHUNK)
                chunks[change.new][found.chunk_id] += found.extents
                chunks[change.old][found.chunk_id] -= found.extents
        ledger.refer_to_nodes(children)
        changed = ledger.refer(CHUNK, chunks)
        retained = self._passed_to_history(CHUNK, changed)
        stored = await self._weigh(CHUNK, {name: sizes[name] for name in retained})
        return ledger.settle(CHUNK, changed, sizes, stored)

    def _passed_to_history(self, kind: int, changes: Mapping[bytes, PresenceChange]) -> list[bytes]:
        released = [name for name, change in changes.items() if change.new is Presence.HISTORY]
        return sorted(self._counts.referenced(kind, released))

    async def _read(
        self, names: Sequence[bytes]
    ) -> tuple[dict[bytes, TreeNode], dict[bytes, bytes]]:
        """Return these nodes, decoded and encoded."""
        try:
            blobs = await self._fetch(names) if names else {}
            nodes = {name: decode(blobs[name]) for name in names}
        except (NotFound, Corrupt, NoQuorum) as e:
            if isinstance(e, NoQuorum) and self._counts.referenced(NODE, names) == {*names}:
                raise  # No collector has deleted them, so they will return.
            raise Unreadable(f"a tree cannot be read: {e}") from e
        return nodes, blobs


def _points_after(roots: set[bytes], volumes: Sequence[VolumeTrees]) -> set[bytes]:
    """Return the root of the first restore point from each snapshot on that has one of `roots`."""
    return {
        next((state.root for state in volume.history if state.seq >= snapshot.seq), b"")
        for volume in volumes
        for snapshot in volume.named
        if snapshot.root in roots
    }
