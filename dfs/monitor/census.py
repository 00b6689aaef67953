"""Finds out which daemons hold the chunks and tree nodes of a volume and of its restore points.

No server can notice that all copies of something are gone, so the census starts from the volume's
trees. It reads each tree node once, and looks chunks up in the servers' indexes. Chunks are read
only if erasing a disk would leave them without a spare copy.

The *parts* of an erasure-coded chunk are its fragments, and any other object is its own only part.
The *homes* of a part are the daemons that should have it, and its *holders* are those that do.
`current` is True for the volume's present state, and False for its restore points.
"""

from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice

import trio

from dfs.base.hashing import partition_of
from dfs.base.ids import SYSTEM_VOLUME, stored_ids
from dfs.client import states
from dfs.client.check.losses import ChunkUses, StateScan
from dfs.client.chunks import replica_check
from dfs.client.chunks.replica_check import held_by, is_missing, parts_needed
from dfs.client.connect import Cluster
from dfs.client.history.damage import decodable_uses
from dfs.client.history.tree_walk import TreeWalk
from dfs.client.session.view.fixed import FixedSession
from dfs.cluster.address import is_nowhere
from dfs.cluster.availability import DaemonKey
from dfs.cluster.chunk_replicas import replicas_of
from dfs.cluster.map import CHUNK, METADATA, ROLES, Row
from dfs.errors import Busy, DfsError, FsError, NoQuorum
from dfs.monitor.missing_objects import MissingObjects, MissingUse
from dfs.monitor.observation import ClusterObservation
from dfs.monitor.replicas import TIMEOUT, best_replicas, peek
from dfs.rpc import calls
from dfs.system.scratch import Scratch, ScratchSet
from dfs.volume.trees.node import TreeNode, decode
from dfs.wire.methods import blob_rpc, chunk_rpc

BATCH = {CHUNK: replica_check.LOCATE_BATCH, METADATA: 128}  # IDs in one request
USES = 10_000  # references to chunks that are located together
REPEATS = 4  # passes that may follow the first one, to confirm what is missing
NEWEST = 1 << 62  # a journal position that no replica has reached


@dataclass(slots=True)
class VolumeCensus:
    """What a census has found in one volume. An *object* is a chunk or a tree node."""

    missing: MissingObjects = field(default_factory=MissingObjects)
    points: list[states.State] = field(default_factory=list)
    walk: TreeWalk | None = None  # over the restore points, if they lack anything
    short: bool = False  # a readable object has too few copies on working disks
    exposed: bool = False  # and such an object cannot lose another one
    lacking: Counter[DaemonKey] = field(default_factory=Counter)  # copies for each to fetch
    depends: bool = False  # an object cannot be read without the daemons that are `leaving`
    verified: ScratchSet[bytes] = field(default_factory=lambda: ScratchSet(Scratch()))  # copies

    def points_with(self, uses: Iterable[MissingUse]) -> list[states.State]:
        """The restore points that contain any of these missing objects."""
        nodes = (use.node for use in uses if not use.current)
        roots = set[bytes]()
        while self.walk and (batch := set(islice(nodes, USES))):
            roots.update(point.root for point in self.walk.containing(batch, self.points))
        return [point for point in self.points if point.root in roots]


class CensusTaker:
    """Takes the census of volumes among the daemons that answered one poll."""

    def __init__(
        self,
        cluster: Cluster,
        seen: ClusterObservation,
        leaving: Collection[DaemonKey] = (),
        *,
        erase: bool = False,
    ) -> None:
        """`leaving` are the daemons whose absence `VolumeCensus.depends` is about.

        With `erase`, their data would be destroyed, so the last other copies of a chunk are read.
        """
        self._erase = erase
        self._cluster = cluster
        self._map = m = seen.map
        self._replicas = best_replicas(seen)
        self._working = {role: seen.availability().nodes(role) for role in ROLES}
        self._leaving = {role: {n for n, its in leaving if its == role} for role in ROLES}
        # Unlike `_working`, this includes daemons with a failed disk, until a request to them
        # fails.
        self._asked = {role: {d.number for d in seen.serving() if d.role == role} for role in ROLES}
        self._members = [
            (n, role) for n, role in seen.answers if not is_nowhere(m.address(role, n))
        ]
        self._registry: FixedSession | None = None
        self._opening = trio.Lock()

    def silent(self, role: str) -> list[int]:
        """The daemons whose contents are unknown, so that they may have what is missing."""
        return sorted(n for n, its in self._members if its == role and n not in self._asked[role])

    async def take(self, volume: bytes) -> VolumeCensus:
        """Take the census of a volume. Raises `DfsError`, also if a daemon stops answering.

        An object may be collected or handed over meanwhile, so it counts as missing only if a
        second pass over the newest trees misses it too. Two passes that miss different tree nodes
        have looked at different objects, so one cannot refute the other.
        """
        found = await self._pass(volume)
        if not found.missing:
            return found
        for _ in range(REPEATS):
            self._registry = None
            earlier = found
            found = await self._pass(volume)
            if not found.missing or found.missing.has_same_nodes(earlier.missing):
                found.missing.confirm(earlier.missing)
                return found
        raise Busy("its metadata kept moving during the audit: try again later")

    async def _pass(self, volume: bytes) -> VolumeCensus:
        found = VolumeCensus()
        # The session starts empty, and `checkpoint` moves it to the newest state.
        session = FixedSession(self._cluster, volume, {"salt": b""}, b"", 0, deadline=TIMEOUT)
        failure: FsError | None = None

        async def restore_points() -> list[states.State]:
            async with self._opening:
                known = None if found.missing else self._registry
                self._registry = registry = known or await self._newest(SYSTEM_VOLUME)
            found.points = await registry.read(
                lambda txn: [*states.history(txn, volume), *states.snapshots(txn, volume)]
            )
            return found.points

        async def checkpoint() -> list[states.State]:
            nonlocal failure
            failure = None
            try:
                await self._newest(volume, session)
            except FsError as e:  # The walk finds out which tree node is missing.
                failure = e
            return [states.State(0, 0, session.view.root)]  # Only the root is used.

        found.walk = await self._follow(found, restore_points, current=False)
        # The current chunks can be listed only if no node of the current tree is missing.
        if not await self._follow(found, checkpoint, current=True):
            if failure:
                raise failure
            await self._scan(found, volume, session)
        return found

    async def _newest(self, volume: bytes, known: FixedSession | None = None) -> FixedSession:
        if volume not in self._replicas:
            raise NoQuorum(f"no node with the journal of volume {volume.hex()} answers")
        return await peek(self._cluster, volume, self._replicas[volume]._replace(seq=NEWEST), known)

    async def _follow(
        self,
        found: VolumeCensus,
        newest: Callable[[], Awaitable[list[states.State]]],
        *,
        current: bool,
    ) -> TreeWalk | None:
        """Count the trees that `newest` names, and return the walk if they lack anything.

        Trees are collected during every long walk. The walk therefore continues into their
        successors, at the cost of the differences, and forgets what only the former trees lack.
        """
        walk = TreeWalk(self._cluster, load=partial(self._count_nodes, found, current))
        trees = await newest()

        def lacks() -> bool:
            return any(use.current == current for use in found.missing)

        def needed(node: bytes) -> bool:
            return bool(walk.containing([node], trees))

        await self._walk(found, walk, trees, current)
        for _ in range(REPEATS):
            if not lacks():
                break
            former = trees
            trees = await newest()
            await self._walk(found, walk, trees, current)
            if {tree.root for tree in former} <= {tree.root for tree in trees}:
                break
            await found.missing.retain(needed, current=current)
        return walk if lacks() else None

    async def _walk(
        self, found: VolumeCensus, walk: TreeWalk, trees: list[states.State], current: bool
    ) -> None:
        """Count the unvisited nodes of these trees, and the chunks of restore points."""
        uses: list[tuple[bytes, bytes]] = []  # chunk, leaf

        async def count_chunks() -> None:
            missing = await self._count(found, CHUNK, dict(uses))
            found.missing.add(MissingUse(x, CHUNK, False, leaf) for x, leaf in uses if x in missing)
            uses.clear()

        async for leaf, page in walk.leaves(sorted(tree.root for tree in trees)):
            if not current:  # Later journal entries may have replaced the chunks of a checkpoint.
                # Restore points cannot be repaired, so malformed items are skipped.
                uses.extend((chunk_id, leaf) for chunk_id, _ in decodable_uses(page))
            if len(uses) >= USES:
                await count_chunks()
        if uses:
            await count_chunks()

    async def _count_nodes(
        self, found: VolumeCensus, current: bool, names: Sequence[bytes]
    ) -> dict[bytes, TreeNode]:
        """Count tree nodes, and return the readable ones."""
        missing = await self._count(found, METADATA, names)
        found.missing.add(MissingUse(name, METADATA, current, name) for name in missing)
        blobs = await self._cluster.blobs.get_many([x for x in names if x not in missing])
        return {name: decode(data) for name, data in blobs.items()}

    async def _scan(self, found: VolumeCensus, volume: bytes, session: FixedSession) -> None:
        """Count the chunks of the current state."""

        async def count_chunks(uses: ChunkUses) -> None:
            missing = await self._count(found, CHUNK, dict(uses))
            found.missing.add(MissingUse(name, CHUNK, True, b"") for name in missing)

        await StateScan(session, partial(self._newest, volume)).visit_chunks(count_chunks)

    async def _count(self, found: VolumeCensus, role: str, names: Iterable[bytes]) -> set[bytes]:
        """Add objects to the census, and return those that cannot be read."""
        parts = {name: stored_ids(name) if role == CHUNK else [name] for name in names}
        homes = {part: self._homes(role, part) for ids in parts.values() for part in ids}
        holders = await self._locate(role, homes)
        if self._erase and role == CHUNK:  # Tree nodes are verified whenever they are located.
            last = [x for name in parts for x in self._last_copies(name, homes, holders)]
            await self._verify(found, last)
            for part, number in last:
                if _copy_key(part, number) not in found.verified:
                    holders[part].discard(number)
        working = self._working[role]
        leaving = self._leaving[role]
        missing = set()
        for name, ids in parts.items():
            needed = parts_needed(name) if role == CHUNK else 1
            held = [holders[part] for part in ids]
            readable = not is_missing((bool(nodes & self._asked[role]) for nodes in held), needed)
            if (readable or self.silent(role)) and _copies(held, leaving):
                found.depends |= _copies(held, working - leaving) < needed
            if readable and leaving:
                # Other daemons drop their copies as soon as all homes have theirs.
                lasting = [
                    set() if homes[x] and {*homes[x]} <= leaving & working else holders[x]
                    for x in ids
                ]
                found.depends |= lasting != held and _copies(lasting, working - leaving) < needed
            if not readable:
                missing.add(name)
            elif (sound := _copies(held, working)) < sum(len(homes[part]) for part in ids):
                found.short = True
                found.exposed |= sound <= needed
                absent = (n for part in ids for n in homes[part] if n not in holders[part])
                found.lacking.update((n, role) for n in absent if n in working)
        return missing

    def _last_copies(
        self, chunk_id: bytes, homes: dict[bytes, Row], holders: dict[bytes, set[int]]
    ) -> list[tuple[bytes, int]]:
        """The copies that stay, if the chunk would need all of them without the leaving daemons."""
        ids = stored_ids(chunk_id)
        leaving = self._leaving[CHUNK]
        staying = self._working[CHUNK] - leaving
        affected = any(leaving & {*homes[part], *holders[part]} for part in ids)
        left = _copies([holders[part] for part in ids], staying)
        if not affected or left != parts_needed(chunk_id):
            return []
        return [(part, number) for part in ids for number in sorted(holders[part] & staying)]

    async def _verify(self, found: VolumeCensus, copies: list[tuple[bytes, int]]) -> None:
        """Have the servers read these copies. They also begin to repair the corrupt ones."""
        pending = (copy for copy in copies if _copy_key(*copy) not in found.verified)
        errors: list[DfsError] = []

        async def work() -> None:
            for part, number in pending:
                address = self._map.address(CHUNK, number)
                request = chunk_rpc.ChunkReportRequest(chunk_id=part)
                try:
                    reply, _ = await calls.call(
                        self._cluster.rpc,
                        address,
                        chunk_rpc.REPORT,
                        request,
                        timeout=replica_check.TIMEOUT,
                    )
                except DfsError as e:
                    errors.append(e)
                    nursery.cancel_scope.cancel()
                    return
                if reply.action == replica_check.GOOD:
                    found.verified.add(_copy_key(part, number))

        async with trio.open_nursery() as nursery:
            for _ in range(replica_check.PARALLEL):
                nursery.start_soon(work)
        if errors:
            raise errors[0]

    def _homes(self, role: str, name: bytes) -> Row:
        m = self._map
        return replicas_of(m, name) if role == CHUNK else m.replicas(role, partition_of(name))

    async def _locate(self, role: str, homes: dict[bytes, Row]) -> dict[bytes, set[int]]:
        """Ask the homes of each object, and all other daemons if that leaves any doubt."""
        holders: dict[bytes, set[int]] = {name: set() for name in homes}
        errors: list[DfsError] = []

        async def ask(number: int, names: list[bytes]) -> None:
            try:
                for batch in _batches(names, BATCH[role]):
                    for name in await self._held_by(number, role, batch):
                        holders[name].add(number)
            except DfsError as e:
                if number in self._working[role]:
                    errors.append(e)
                else:
                    self._asked[role].discard(number)

        async def ask_all(questions: Iterable[tuple[int, bytes]]) -> None:
            wanted = defaultdict(list)
            for number, name in questions:
                wanted[number].append(name)
            async with trio.open_nursery() as nursery:
                for number in sorted(self._asked[role].intersection(wanted)):
                    nursery.start_soon(ask, number, wanted[number])
            if errors:
                raise errors[0]

        await ask_all((number, name) for name, row in homes.items() for number in row)
        working = self._working[role]
        doubtful = (x for x, row in homes.items() if len(holders[x] & working) < (len(row) or 1))
        await ask_all((n, name) for name in doubtful for n in self._asked[role] - holders[name])
        # A stand-in may have handed an object over between these two rounds.
        await ask_all((n, name) for name, row in homes.items() if not holders[name] for n in row)
        return holders

    async def _held_by(self, number: int, role: str, names: tuple[bytes, ...]) -> list[bytes]:
        rpc = self._cluster.rpc
        address = self._map.address(role, number)
        failed = number not in self._working[role]
        timeout = TIMEOUT / 8 if failed else TIMEOUT  # A hung disk must not use up a poll's time.
        if role == METADATA:
            request = blob_rpc.BlobsRequest(hashes=names)
            reply, _ = await calls.call(rpc, address, blob_rpc.HAS, request, timeout=timeout)
            return [name for name, present in zip(names, reply.present, strict=True) if present]
        held = await held_by(self._cluster, address, names, timeout)
        if held and failed:  # The index is in memory, and outlives the disk.
            probe = chunk_rpc.ChunkGetRequest(chunk_id=held[0], first_block=0, blocks=1)
            await calls.call(rpc, address, chunk_rpc.GET, probe, timeout=timeout)
        return held


def _copy_key(part: bytes, number: int) -> bytes:
    return part + number.to_bytes(8)


def _copies(held: list[set[int]], among: set[int]) -> int:
    """Count the replicas, or the distinct fragments, that are on these nodes."""
    if len(held) == 1:
        return len(held[0] & among)
    return sum(not among.isdisjoint(nodes) for nodes in held)


def _batches(names: list[bytes], size: int) -> Iterator[tuple[bytes, ...]]:
    return (tuple(names[start : start + size]) for start in range(0, len(names), size))
