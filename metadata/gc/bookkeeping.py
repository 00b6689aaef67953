"""Brings the ledger (`ledger.py`) up to date, and reads only the tree nodes that have changed.

Each volume moves through its new restore points in their order, and then to its newest tree. A new
collector thus replays the retained history once. A retained tree that has no place in that order,
such as one of a site, counts as current for as long as it is listed.

The work can stop after any step, and after any failed request.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from heapq import merge
from typing import NamedTuple

from dfs.client import states
from dfs.client.registry import ROOT, VolumeInfo
from dfs.client.states import State
from dfs.errors import Corrupt, NoQuorum, NotFound
from dfs.metadata.gc.budget import PhaseBudget
from dfs.metadata.gc.counting import AT_ONCE, Fetch, Unreadable, references
from dfs.metadata.gc.ledger import ADD, DROP, FamilyLedger, VolumeAccount
from dfs.metadata.gc.object_ids import CHUNK, NODE
from dfs.metadata.gc.refcounts import RefCounts
from dfs.volume.trees.node import decode

# Takes a kind and the plain sizes of objects, and returns their bytes on all disks together.
Weigh = Callable[[int, Mapping[bytes, int]], Awaitable[Mapping[bytes, int]]]
MAX_CHUNK = 1 << 32  # bytes; users put any number into an extent


class VolumeTrees(NamedTuple):
    """The retained trees of one volume."""

    info: VolumeInfo
    head: State  # the newest
    history: Sequence[State]
    named: Sequence[State]  # snapshots and internal trees

    def ordered(self) -> list[State]:
        """Return the restore points that lead up to the head, oldest first."""
        whole = (state for state in self.named if state.seq and not states.is_partial(state.name))
        points = (state for state in (*self.history, *whole) if state.seq <= self.head.seq)
        return sorted(points, key=lambda state: state.seq)

    def lasting_roots(self) -> set[bytes]:
        """Return the roots that stay, whatever becomes of the history."""
        return {self.info.params.get(ROOT, b""), *(state.root for state in self.named)} - {b""}


class _NodeContents(NamedTuple):
    node_sizes: dict[bytes, int]
    children: Counter[bytes]
    chunks: Counter[bytes]
    chunk_sizes: dict[bytes, int]


class Bookkeeper:
    """Updates ledgers during one GC cycle, after `counts` has all roots."""

    def __init__(self, counts: RefCounts, fetch: Fetch, weigh: Weigh, budget: PhaseBudget) -> None:
        """`fetch` is as for `RootCounter`."""
        self._counts = counts
        self._fetch = fetch
        self._weigh = weigh
        self._budget = budget
        self.written = Counter[bytes]()  # by volume: the bytes that were born in this cycle

    async def update(self, family: bytes, volumes: Sequence[VolumeTrees]) -> bool:
        """Return whether a family's ledger has reached these trees. Raises `DfsError`."""
        try:
            return await self._update(self._counts.ledger(family), volumes)
        except Unreadable:  # Another collector may have deleted a tree that was current here.
            self._counts.ledger(family).erase()
            return await self._update(self._counts.ledger(family), volumes)

    async def _update(self, ledger: FamilyLedger, volumes: Sequence[VolumeTrees]) -> bool:
        known = ledger.accounts()
        for volume_id in _begin_moves(ledger, volumes):
            while queued := ledger.queued(AT_ONCE):
                if self._budget.spent:
                    return False
                action, names = queued
                if action == DROP:
                    await self._drop(ledger, names)
                else:
                    born = await self._add(ledger, names)
                    if volume_id in known:  # A replay says nothing about who writes now.
                        self.written[volume_id] += born
                self._budget.step()
        if not volumes:
            ledger.erase()
        return True

    async def _add(self, ledger: FamilyLedger, names: list[bytes]) -> int:
        """Count what these new nodes reference, and return the bytes that were born."""
        contents = await self._read(names)
        ledger.dequeue(ADD, len(names))
        ledger.enqueue(ADD, ledger.ref(NODE, contents.children))
        new_chunks = ledger.ref(CHUNK, contents.chunks)
        born = ledger.put_sizes(CHUNK, {name: contents.chunk_sizes[name] for name in new_chunks})
        return born + ledger.put_sizes(NODE, contents.node_sizes)

    async def _drop(self, ledger: FamilyLedger, names: list[bytes]) -> None:
        """Drop a reference to each of these nodes. All requests precede the first change."""
        nodes = Counter(names)
        dead_nodes = _dying(ledger, NODE, nodes)
        contents = await self._read(dead_nodes)
        dead_chunks = _dying(ledger, CHUNK, contents.chunks)
        stored_nodes = await self._weigh_retained(NODE, dead_nodes, contents.node_sizes)
        stored_chunks = await self._weigh_retained(CHUNK, dead_chunks, contents.chunk_sizes)
        ledger.dequeue(DROP, len(names))
        ledger.enqueue(DROP, contents.children.elements())
        ledger.unref(NODE, nodes)
        ledger.bury(NODE, dead_nodes, stored_nodes)
        ledger.unref(CHUNK, contents.chunks)
        ledger.bury(CHUNK, dead_chunks, stored_chunks)

    async def _weigh_retained(
        self, kind: int, names: Sequence[bytes], sizes: Mapping[bytes, int]
    ) -> Mapping[bytes, int]:
        retained = self._counts.referenced(kind, names)
        return await self._weigh(kind, {name: sizes[name] for name in names if name in retained})

    async def _read(self, names: Sequence[bytes]) -> _NodeContents:
        contents = _NodeContents({}, Counter(), Counter(), {})
        try:
            blobs = await self._fetch(names) if names else {}
            for name in names:
                contents.node_sizes[name] = len(blobs[name])
                node = decode(blobs[name])
                if node.level:
                    contents.children.update(node.values)
                    continue
                for reference in references(node):
                    contents.chunks[reference.chunk_id] += 1
                    contents.chunk_sizes[reference.chunk_id] = min(reference.size, MAX_CHUNK)
        except (NotFound, Corrupt, NoQuorum) as e:
            if isinstance(e, NoQuorum) and self._counts.referenced(NODE, names) == {*names}:
                raise  # No collector has deleted them, so they will return.
            raise Unreadable(f"a tree cannot be read: {e}") from e
        return contents


def _dying(ledger: FamilyLedger, kind: int, dropped: Mapping[bytes, int]) -> list[bytes]:
    held = ledger.references(kind, dropped)
    return [name for name, number in dropped.items() if held[name] == number]


def _begin_moves(ledger: FamilyLedger, volumes: Sequence[VolumeTrees]) -> Iterator[bytes]:
    """Begin each necessary move, and yield its volume or b"". The caller finishes the move."""
    yield b""  # for the move of an earlier cycle
    yield from _advance_volumes(ledger, volumes)

    accounts = ledger.accounts()
    listed: dict[bytes, int] = {}  # root -> account
    points: set[tuple[int, int]] = set()  # (account, seq)
    lasting: set[bytes] = set()
    for volume in volumes:
        number = accounts[volume.info.volume_id].number
        lasting |= volume.lasting_roots()
        points.update((number, state.seq) for state in volume.history)
        roots = volume.lasting_roots() | {state.root for state in volume.history}
        listed.update(dict.fromkeys(roots - {b""}, number))
    openings = {accounts[volume.info.volume_id].opened for volume in volumes}
    ledger.drop_steps(
        step.position
        for step in ledger.steps()
        if (step.account, step.seq) not in points
        and step.root not in lasting
        and step.position not in openings
    )

    unordered = listed.keys() - {step.root for step in ledger.steps()}
    extra = ledger.extra_trees()
    for root in sorted(unordered - extra.keys()):
        ledger.add_extra_tree(root, listed[root])
        yield b""
    for root in sorted(extra.keys() - unordered):
        ledger.drop_extra_tree(root, extra[root])
        yield b""
    for volume_id in sorted(accounts.keys() - {volume.info.volume_id for volume in volumes}):
        ledger.close_account(accounts[volume_id])
        yield b""


def _advance_volumes(ledger: FamilyLedger, volumes: Sequence[VolumeTrees]) -> Iterator[bytes]:
    """Move the volumes through their new restore points, in the order of time, to their heads."""

    def account_of(volume_id: bytes) -> VolumeAccount:
        return ledger.account(volume_id) or ledger.open_account(volume_id)

    numbers = {volume_id: account.number for volume_id, account in ledger.accounts().items()}
    recorded = {(step.account, step.seq) for step in ledger.steps()}
    timelines = [[(state, v.info.volume_id) for state in v.ordered()] for v in volumes]
    for state, volume_id in merge(*timelines, key=lambda pair: pair[0].time):
        if (numbers.get(volume_id), state.seq) in recorded:
            continue
        account = account_of(volume_id)
        numbers[volume_id] = account.number
        if state.seq > account.seq or state.root == account.root:
            ledger.advance(account, state.seq, state.root, state.time)
            yield volume_id
            ledger.add_step(state.seq, state.root)
            recorded.add((account.number, state.seq))
    for volume in volumes:
        head = volume.head
        account = account_of(volume.info.volume_id)
        if account.root != head.root:
            ledger.advance(account, head.seq, head.root, head.time)
            yield account.volume_id
