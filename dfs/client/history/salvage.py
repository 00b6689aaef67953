"""Rebuilds a volume whose current tree has lost nodes, from restore points and the journal.

This module fetches the inputs and stores the result, and `dfs.volume.fsck.salvage` computes it.
"Lost tree nodes" in README.md has the steps. The tree is copied to scratch space. The items of the
lost ranges and of the journal are held in memory, at about 1 KB each.
"""

import contextlib
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import trio

from dfs.client import states
from dfs.client.chunks.replica_check import Progress
from dfs.client.connect import Cluster
from dfs.client.history.node_copies import FETCH, TIMEOUT, NodeCopies
from dfs.client.history.restore_points import read_restore_points
from dfs.client.history.tree_scan import TreeScan, run_steps
from dfs.client.registry import Registry, VolumeInfo, open_registry
from dfs.client.session.requests.tree_replacement import replace_tree
from dfs.client.session.session import DEADLINE, Session, open_session
from dfs.client.session.view.backlog import read_backlog
from dfs.client.snapshots import check_there, list_found
from dfs.client.states import State
from dfs.errors import Corrupt, FsError, InUse, NotFound
from dfs.system.scratch import Scratch, ScratchSet
from dfs.volume import effects, items
from dfs.volume.extents import decode
from dfs.volume.fsck.check import VolumeChecker, check
from dfs.volume.fsck.inode_names import InodeNames
from dfs.volume.fsck.salvage import (
    EVERYTHING,
    PASSES,
    Fill,
    Gap,
    GapSalvage,
    JournalEffects,
    SalvagedVolume,
    Span,
    read_surviving,
    without,
)
from dfs.volume.overlay import Item, Overlay
from dfs.volume.records.entry_types import (
    CheckpointEntry,
    SessionEntry,
    TypedEntry,
    effects_in,
    typed_entry,
)
from dfs.volume.trees import tree
from dfs.volume.trees.checkpoint import build_checkpoint
from dfs.volume.trees.node import ID_SIZE, Missing, TreeNode
from dfs.volume.trees.nodecache import ALL, NodeCache
from dfs.volume.trees.slices import slices
from dfs.volume.trees.treeedit import TreeWriter
from dfs.volume.view import Txn

LISTED = 100_000  # problems of the salvaged state that get a message
PUT_BYTES = 4 << 20  # of nodes that are stored at a time
PIN = "unfinished-repair"  # prefix of the temporary snapshots of a repair
_NOTHING = TreeNode(0, (), ())


class SalvageResult(NamedTuple):
    """The result of a salvage, or of its dry run."""

    lost: int  # nodes
    exact: bool  # the lost nodes were rebuilt exactly
    outcome: SalvagedVolume
    damaged: list[State]  # restore points that lack the same nodes, oldest first
    seq: int  # of the last journal entry in it


def lost_nodes(error: FsError) -> tuple[bytes, ...]:
    """Return the tree nodes that no replica has, if they caused this error."""
    cause = error.__cause__
    if not isinstance(cause, NotFound | Corrupt):
        return ()
    return tuple(d for d in cause.details if type(d) is bytes and len(d) == ID_SIZE)


async def salvage(
    cluster: Cluster,
    info: VolumeInfo,
    *,
    repair: bool,
    deadline: float = DEADLINE,
    progress: Progress | None = None,
) -> SalvageResult | None:
    """Like `salvage_and_check`, but return all items and findings, which must fit into memory."""
    found = await salvage_and_check(
        cluster, info, repair=repair, deadline=deadline, progress=progress, load=True
    )
    return found[0] if found else None


async def salvage_and_check(
    cluster: Cluster,
    info: VolumeInfo,
    *,
    repair: bool,
    deadline: float = DEADLINE,
    progress: Progress | None = None,
    load: bool = False,
    refusal: str = "",
) -> tuple[SalvageResult, VolumeChecker] | None:
    """Rebuild a volume whose current tree has lost nodes. Return None if it has lost none.

    The checker has read the salvaged state. Only with `load` does the result contain its items.
    `repair` installs the result. Raises `InUse` if the volume is open elsewhere, `NoQuorum` if an
    unresponsive replica may have a lost node, and `Corrupt` if nothing is left. With a `refusal`,
    a repair that cannot rebuild the nodes exactly changes nothing, and raises that as `InUse`.
    """
    nodes = _Holes()
    async with (
        open_registry(cluster, mode="rw" if repair else "ro") as volumes,
        _opened(cluster, info.volume_id, nodes, "rwx" if repair else "ro", deadline) as session,
    ):
        with Scratch() as scratch:
            job = _Job(volumes, info, session, nodes, scratch, progress)
            return await job.run(repair=repair, load=load, refusal=refusal)


class _Holes(NodeCache):
    """An unbounded node cache in which `lost` nodes appear as empty leaves.

    A session needs this to open, because it applies the journal to the tree.
    """

    __slots__ = ("lost",)

    def __init__(self) -> None:
        super().__init__(ALL)
        self.lost: dict[bytes, None] = {}

    def get(self, name: bytes) -> TreeNode:
        return _NOTHING if name in self.lost else super().get(name)

    def __contains__(self, name: object) -> bool:
        return name in self.lost or super().__contains__(name)


@contextlib.asynccontextmanager
async def _opened(
    cluster: Cluster, volume: bytes, nodes: _Holes, mode: str, deadline: float
) -> AsyncIterator[Session]:
    """A session at a volume whose journal may need lost nodes."""
    inside = False
    while not inside:
        try:
            async with open_session(
                cluster, volume, mode=mode, name="dfs fsck", deadline=deadline, nodes=nodes
            ) as session:
                inside = True
                yield session
        except FsError as e:
            lost = dict.fromkeys(lost_nodes(e))
            if inside or lost.keys() <= nodes.lost.keys():
                raise
            nodes.lost.update(lost)


def _newest_first(root: bytes, past: Iterable[State]) -> list[State]:
    """States with trees of their own, other than `root`."""
    found: dict[bytes, State] = {}
    for state in past:
        if state.root not in (b"", root):
            found.setdefault(state.root, state)
    return sorted(found.values(), key=lambda state: (state.seq, state.time), reverse=True)


class _Job:
    """One salvage, which uses a session on the volume."""

    def __init__(
        self,
        volumes: Registry,
        info: VolumeInfo,
        session: Session,
        holes: _Holes,
        scratch: Scratch,
        progress: Progress | None,
    ) -> None:
        self._volumes = volumes
        self._info = info
        self._session = session
        self._holes = holes
        self._scratch = scratch
        self._nodes = NodeCopies(volumes.cluster, scratch)
        self._stored = ScratchSet[bytes](scratch)  # the readable nodes of the damaged tree
        self._blobs = volumes.cluster.blobs
        self._progress = progress

    async def run(
        self, *, repair: bool, load: bool, refusal: str
    ) -> tuple[SalvageResult, VolumeChecker] | None:
        session = self._session
        salt = self._session.params["salt"]
        while True:
            root = session.view.root
            covered = session.view.root_seq
            gaps = await self._survey(root)
            if not gaps:
                return None
            journal, checkpoints = await self._read_journal()
            if session.view.root == root and journal.floor <= covered:
                break  # otherwise GC may have collected this tree
        listed = await self._listed()
        past, lost = _newest_first(root, (*listed, *checkpoints)), len(gaps)
        for older in past:
            if journal.floor <= older.seq < covered and await self._repeat_checkpoint(
                older, journal, covered
            ):
                break
        if self._nodes.recovered:
            gaps = await self._survey(root)
        fills, used = await self._fill(gaps, past, journal.floor)
        job = GapSalvage(gaps, fills, journal, covered)
        proven = job.prove(salt)
        await session.refresh()  # a heartbeat, because the computation takes a while
        now = self._volumes.cluster.clock.time_ns()
        exact = not job.gaps
        if repair and refusal and not exact:
            raise InUse(refusal)
        if not exact and EVERYTHING in fills[-1].spans and not fills[-1].time:
            raise Corrupt(
                f"the tree of volume {self._info.name} is lost on all replicas, and the volume has"
                " no restore point: nothing was changed; receive a backup under another name (`dfs"
                " receive`)"
            )
        state = Overlay(partial(tree.get, self._node_or_nothing, root))
        scan = TreeScan(self._nodes.load, root, state, self._progress)
        outcome, checker = await self._complete(job, scan, now)
        if load:
            await scan.read(outcome.content.extend)
            outcome.findings = check(outcome.content, salt)
        if repair:
            await self._put(self._nodes.recovered | proven)
            if not exact:
                await session.refresh()
                await self._replace(scan, [s for s in used if s in listed], now)
        damaged = [] if exact else await self._damaged(job.gaps, listed)
        seq = journal.entries[-1][0] if journal.entries else covered
        return SalvageResult(lost, exact, outcome, damaged, seq), checker

    async def _complete(
        self, job: GapSalvage, scan: TreeScan, now: int
    ) -> tuple[SalvagedVolume, VolumeChecker]:
        """Turn `scan` into the current state of the volume, and make that consistent."""
        session = self._session
        state = scan.changes
        job.catch_up(state)
        if job.gaps:
            await scan.read(job.read)
        job.reconcile(state)
        if job.splits.cuts:
            await scan.read(job.splits.read, inodes=job.splits.cuts)
        done = job.splits.apply(state, session.mint_ino)
        for passes_left in range(PASSES, -1, -1):
            await scan.check(checker := VolumeChecker(session.params["salt"], Scratch(), LISTED))
            if not passes_left:
                break
            planned = await scan.plan_repair(checker, now, session.mint_ino)
            done += planned.done
            if not planned.effects:
                break
            effects.apply(state, planned.effects)
        names = InodeNames(self._scratch)
        for steps in checker.name(job.reported_inodes(), names), job.note_links(checker.links()):
            await run_steps(steps, self._progress, "names", checker.found.inodes)
        return job.report(state, names.path, checker.found, done), checker

    async def _repeat_checkpoint(self, state: State, journal: JournalEffects, upto: int) -> bool:
        """Compute the nodes that the journal has added to an older tree, if that is readable.

        This recovers a lost root, whose range is the whole volume, from the few nodes that changed.
        """
        nodes = self._nodes
        root = state.root
        salt = self._session.params["salt"]
        wanted = [e for seq, some in journal.entries if state.seq < seq <= upto for e in some]
        for part, _ in slices(wanted):
            while True:
                try:
                    root, made = build_checkpoint(nodes.get, root, salt, part)
                    break
                except Missing as e:
                    if nodes.lost.issuperset(e.hashes):
                        return False
                    await self._fetch(e.hashes)
            nodes.add_computed(made)
            await trio.lowlevel.checkpoint()
        return True

    # ------------------------------------------------------------------------- reading

    async def _survey(self, root: bytes) -> list[Gap]:
        """Copy the readable nodes of a tree, and return its gaps in key order."""
        self._stored = ScratchSet(self._scratch)
        gaps = []

        async def descend(children: list[tuple[bytes, Span]]) -> None:
            await self._fetch([name for name, _ in children])
            for name, span in children:
                if name in self._nodes.lost:
                    gaps.append(Gap(name, span))
                    continue
                self._stored.add(name)
                if (node := self._nodes.get(name)).level:
                    spans = map(Span, (span.low, *node.keys), node.keys, strict=False)
                    await descend(list(zip(node.values, spans, strict=True)))

        await descend([(root, EVERYTHING)] if root else [])
        return gaps

    def _node_or_nothing(self, name: bytes) -> TreeNode:
        return _NOTHING if name in self._nodes.lost else self._nodes.get(name)

    async def _look(self, root: bytes, span: Span) -> tuple[list[Item], list[Gap]]:
        """Return the readable items and the lost ranges in a span of a tree."""
        while True:
            try:
                return read_surviving(self._nodes.get, root, self._nodes.lost, span)
            except Missing as e:
                for start in range(0, len(e.hashes), FETCH):
                    await self._fetch(e.hashes[start : start + FETCH])

    async def _fetch(self, names: Sequence[bytes]) -> None:
        """Copy nodes, or note that they are lost; raises `NoQuorum`."""
        nodes = self._nodes
        await nodes.fetch(names)
        self._holes.lost.update((name, None) for name in names if name in nodes.lost)
        if self._progress is not None:
            self._progress("tree nodes", nodes.fetched, nodes.fetched)

    async def _read_journal(self) -> tuple[JournalEffects, list[State]]:
        """Read the remaining journal entries and the checkpoints that they name."""
        floor, backlog = await read_backlog(self._session)
        checkpoints: list[State] = []
        typed: list[tuple[int, TypedEntry]] = []
        for seq, stored in backlog:
            entry = typed_entry(stored)
            typed.append((seq, entry))
            if isinstance(entry, CheckpointEntry):
                checkpoints.append(State(entry.covered, stored.stamp, entry.root))
                if entry.rolls_back(seq):  # earlier entries no longer apply
                    floor = entry.covered
        done = [(seq, effects_in(entry)) for seq, entry in typed if seq > floor]
        opened = {e.sid for seq, e in typed if seq > floor and isinstance(e, SessionEntry)}
        return JournalEffects(floor, done, opened), checkpoints

    async def _listed(self) -> list[State]:
        """Return the volume's restore points, except the result of an unfinished repair."""
        found = await self._volumes.read(lambda txn: read_restore_points(txn, self._info))
        return [state for state in found.by_time() if state.name != PIN]

    async def _fill(
        self, gaps: Sequence[Gap], past: Sequence[State], floor: int
    ) -> tuple[list[Fill], list[State]]:
        """Fill each lost range from the newest restore point that has it. Also return those."""
        fills: list[Fill] = []
        used: list[State] = []
        for state in past:
            if not gaps:
                break
            fill = Fill(state.seq, state.time)
            left = []
            for gap in gaps:
                found, more = await self._look(state.root, gap.span)
                fill.content.update(found)
                fill.spans += without(gap.span, more)
                left += more
            for span in fill.spans if state.seq < floor else ():  # else the journal has the rest
                await self._reach_in(state.root, fill, span)
                await self._find_next_data(state.root, fill, span.high or b"")
            if fill.spans:
                fills.append(fill)
                used.append(state)
            gaps = left
        if gaps:  # a volume that did not begin as a clone began with nothing
            seq = -1 if self._session.params.get("root") else 0
            fills.append(Fill(seq, 0, [gap.span for gap in gaps]))
        return fills, used

    async def _reach_in(self, root: bytes, fill: Fill, span: Span) -> None:
        """Add the size and the overlapping extents of a file that begins before a span."""
        if len(span.low) < items.GROUP_SIZE:
            return
        ino, kind, _ = items.split_key(span.low)
        key = items.inode_key(ino)
        there, _ = await self._look(root, Span(key[:8], key))
        fill.sizes.update((ino, items.Inode.decode(value).size) for _, value in there)
        if kind != items.EXTENT or ino == items.ADMIN_INO:
            return
        start = items.suffix_u64(span.low) + 1
        first = items.extent_key(ino, max(0, start - items.MAX_EXTENT))
        pieces, missing = await self._look(root, Span(first[:-1], span.low))
        if missing:  # holes are indistinguishable from lost extents
            fill.sizes[ino] = 0
        for extent in decode(pieces):
            if extent.end > start:
                _, place, value = extent.part(start, extent.end).put(ino)
                fill.content.setdefault(place, value)

    async def _find_next_data(self, root: bytes, fill: Fill, last: bytes) -> None:
        """Note where a file continued after a span. The last lost extent may have replaced that."""
        if len(last) <= items.GROUP_SIZE or last[8] != items.EXTENT:
            return
        ino = items.split_key(last)[0]
        begun = items.suffix_u64(last)
        reach = items.extent_key(ino, min(begun + items.MAX_EXTENT, items.MAX_OFFSET))
        pieces, missing = await self._look(root, Span(last, reach))
        if pieces or missing:
            fill.next_data[last] = begun if missing else items.suffix_u64(pieces[0][0])

    async def _damaged(self, gaps: Sequence[Gap], listed: Sequence[State]) -> list[State]:
        """Return the restore points that have lost nodes in the same ranges."""
        found: list[State] = []
        for state in listed:
            for gap in gaps:
                _, missing = await self._look(state.root, gap.span)
                if missing:
                    found.append(state)
                    break
        return found

    # ------------------------------------------------------------------------- storing

    async def _put(self, nodes: Mapping[bytes, bytes]) -> None:
        part: list[bytes] = []
        size = 0
        for data in nodes.values():
            part.append(data)
            size += len(data)
            if size >= PUT_BYTES:
                await self._blobs.put_many(part, timeout=TIMEOUT)
                part = []
                size = 0
        if part:
            await self._blobs.put_many(part, timeout=TIMEOUT)

    async def _build(self, scan: TreeScan) -> tuple[bytes, dict[bytes, bytes]]:
        """Return the root of a state's tree, and its nodes that the last surveyed tree lacks."""
        new: dict[bytes, bytes] = {}

        def keep(name: bytes, data: bytes) -> None:
            if name not in self._stored:
                new[name] = data

        writer = TreeWriter(self._session.params["salt"], keep)
        await scan.read(writer.extend)
        return writer.finish(), new

    async def _replace(self, scan: TreeScan, used: Sequence[State], now: int) -> None:
        """Install the state of `scan` as the volume's tree."""
        volumes = self._volumes
        info = self._info
        session = self._session
        base = scan.root
        new_root, new = await self._build(scan)
        pins = [state._replace(name=f"{PIN}-from-{state.seq}") for state in used]
        pins.append(State(session.view.seq, now, new_root, PIN, ("dfs fsck",)))

        def write(txn: Txn, _: None) -> None:
            check_there(txn, info)
            if not all(states.is_kept(txn, info.volume_id, state) for state in used):
                raise NotFound(
                    f"a restore point of volume {info.name} expired during the repair: nothing was"
                    " changed; run `dfs fsck --repair` again"
                )
            for state in pins:
                states.put_snapshot(txn, info.volume_id, state)

        def drop(txn: Txn) -> None:
            for state in pins:
                states.drop_snapshot(txn, info.volume_id, state.name)

        async def put() -> None:
            nonlocal base, new
            await session.refresh()
            if session.view.root != base:  # GC may delete what a later checkpoint has replaced.
                await self._survey(base := session.view.root)
                _, new = await self._build(scan)
            await self._put(new)

        await list_found(volumes, put, write)
        try:
            await replace_tree(session, new_root)
        except InUse:
            await volumes.session.transact(drop)
            raise
        await volumes.session.transact(drop)
