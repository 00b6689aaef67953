"""Finds out which daemons hold the chunks and tree nodes of a volume and of its restore points.

No server can notice that all copies of something are gone, so the census starts from the volume's
trees. It reads each tree node once, and looks chunks up in the servers' indexes. Chunks are read
only if erasing a disk would leave them without a spare copy.
"""

import errno
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

import trio

from dfs.base.hashing import partition_of
from dfs.base.ids import SYSTEM_VOLUME, scheme_of, stored_ids
from dfs.client import states
from dfs.client.chunks import replica_check
from dfs.client.connect import Cluster
from dfs.client.history.damage import decodable_uses
from dfs.client.losses import chunk_uses, read_page
from dfs.client.session.fixed import FixedSession
from dfs.cluster.address import is_nowhere
from dfs.cluster.availability import DaemonKey
from dfs.cluster.chunk_replicas import replicas_of
from dfs.cluster.map import CHUNK, METADATA, ROLES, Row
from dfs.errors import Busy, DfsError, FsError, NoQuorum
from dfs.monitor.observation import ClusterObservation
from dfs.monitor.replicas import TIMEOUT, best_replicas, peek
from dfs.volume.node import decode

BATCH = {CHUNK: 1000, METADATA: 128}  # IDs in one request
REPEATS = 4  # passes that may follow the first one, to confirm what is missing
NEWEST = 1 << 62  # a journal position that no replica has reached


@dataclass(slots=True)
class VolumeCensus:
    """What a census has found in one volume. An *object* is a chunk or a tree node."""

    missing: dict[bytes, str] = field(default_factory=dict)  # unreadable object -> role
    current: set[bytes] = field(default_factory=set)  # those of them in the current state
    points: list[states.State] = field(default_factory=list)
    parents: dict[bytes, list[bytes]] = field(default_factory=dict)  # of nodes and missing chunks
    short: bool = False  # a readable object has too few copies on working disks
    exposed: bool = False  # and such an object cannot lose another one
    lacking: Counter[DaemonKey] = field(default_factory=Counter)  # copies for each to fetch
    depends: bool = False  # an object cannot be read without the daemons that are `leaving`
    verified: set[tuple[bytes, int]] = field(default_factory=set)  # intact copies: ID, node

    def missing_nodes(self) -> set[bytes]:
        """The unreadable tree nodes. They hide other objects from the census."""
        return {name for name, role in self.missing.items() if role == METADATA}

    def points_with(self, objects: Iterable[bytes]) -> list[states.State]:
        """The restore points that contain any of these missing objects."""
        reached, level = set[bytes](), set(objects)
        while level:
            reached |= level
            level = {parent for x in level for parent in self.parents.get(x, ())} - reached
        return [point for point in self.points if point.root in reached]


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
        self._erase = erase
        self._cluster = cluster
        self._map = m = seen.map
        self._replicas = best_replicas(seen)
        self._working = {role: seen.availability().nodes(role) for role in ROLES}
        self._leaving = {role: {n for n, its in leaving if its == role} for role in ROLES}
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
            earlier, found = found, await self._pass(volume)
            if not found.missing or found.missing_nodes() == earlier.missing_nodes():
                found.missing = {x: its for x, its in found.missing.items() if x in earlier.missing}
                found.current.intersection_update(earlier.missing)
                return found
        raise Busy("its metadata kept moving during the audit: try again later")

    async def _pass(self, volume: bytes) -> VolumeCensus:
        async with self._opening:
            self._registry = registry = self._registry or await self._newest(SYSTEM_VOLUME)
        found = VolumeCensus()
        found.points = await registry.read(
            lambda txn: [*states.history(txn, volume), *states.snapshots(txn, volume)]
        )
        await self._walk(found, [point.root for point in found.points], with_chunks=True)
        session = FixedSession(self._cluster, volume, {"salt": b""}, b"", 0, deadline=TIMEOUT)
        failure = None
        try:
            await self._newest(volume, session)
        except FsError as e:  # The walk finds out which tree node is missing.
            failure = e
        # Later journal entries may have replaced the chunks of this tree.
        found.current = await self._walk(found, [session.view.root], with_chunks=False)
        if not found.current:
            if failure:
                raise failure
            await self._scan(found, volume, session)
        return found

    async def _newest(self, volume: bytes, known: FixedSession | None = None) -> FixedSession:
        if volume not in self._replicas:
            raise NoQuorum(f"no node with the journal of volume {volume.hex()} answers")
        return await peek(self._cluster, volume, self._replicas[volume]._replace(seq=NEWEST), known)

    async def _walk(
        self, found: VolumeCensus, roots: Sequence[bytes], *, with_chunks: bool
    ) -> set[bytes]:
        """Count the nodes of these trees, and return the missing ones."""
        todo = sorted(set(filter(None, roots)))
        visited, missing = set(todo), set[bytes]()
        while todo:
            batch = [todo.pop() for _ in range(min(len(todo), BATCH[METADATA]))]
            missing |= await self._count(found, METADATA, batch)
            present = [name for name in batch if name not in missing]
            leaves: dict[bytes, list[bytes]] = defaultdict(list)  # by chunk
            for name, data in (await self._cluster.blobs.get_many(present)).items():
                node = decode(data)
                if node.level:
                    for child in node.values:
                        found.parents.setdefault(child, []).append(name)
                    todo += [child for child in node.values if child not in visited]
                    visited.update(node.values)
                elif with_chunks:
                    page = [*zip(node.keys, node.values, strict=True)]
                    for chunk_id, _ in decodable_uses(page):  # Restore points cannot be repaired.
                        leaves[chunk_id].append(name)
            for chunk_id in await self._count(found, CHUNK, leaves):
                found.parents.setdefault(chunk_id, []).extend(leaves[chunk_id])
        return missing

    async def _scan(self, found: VolumeCensus, volume: bytes, session: FixedSession) -> None:
        """Count the chunks of the current state."""
        start = b""
        while True:
            try:
                page = await read_page(session, start)
            except FsError as e:
                if e.errno != errno.ESTALE:
                    raise
                session = await self._newest(volume)  # The tree was collected during a long scan.
                page = await read_page(session, start)
            if not page:
                return
            found.current |= await self._count(found, CHUNK, dict(chunk_uses(page)))
            start = page[-1][0] + b"\0"

    async def _count(self, found: VolumeCensus, role: str, names: Iterable[bytes]) -> set[bytes]:
        """Add objects to the census, and return those that cannot be read."""
        parts = {name: stored_ids(name) if role == CHUNK else [name] for name in names}
        homes = {part: self._homes(role, part) for ids in parts.values() for part in ids}
        holders = await self._locate(role, homes)
        if self._erase and role == CHUNK:  # Tree nodes are verified whenever they are located.
            last = [x for name in parts for x in self._last_copies(name, homes, holders)]
            await self._verify(found, last)
            for part, number in set(last) - found.verified:
                holders[part].discard(number)
        working, leaving, missing = self._working[role], self._leaving[role], set()
        for name, ids in parts.items():
            scheme = scheme_of(name) if role == CHUNK else None
            needed = scheme.k if scheme else 1
            held = [holders[part] for part in ids]
            readable = _copies(held, self._asked[role]) >= needed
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
        found.missing.update(dict.fromkeys(missing, role))
        return missing

    def _last_copies(
        self, chunk_id: bytes, homes: dict[bytes, Row], holders: dict[bytes, set[int]]
    ) -> list[tuple[bytes, int]]:
        """The copies that stay, if the chunk would need all of them without the leaving daemons."""
        ids, scheme, leaving = stored_ids(chunk_id), scheme_of(chunk_id), self._leaving[CHUNK]
        staying = self._working[CHUNK] - leaving
        affected = any(leaving & {*homes[part], *holders[part]} for part in ids)
        left = _copies([holders[part] for part in ids], staying)
        if not affected or left != (scheme.k if scheme else 1):
            return []
        return [(part, number) for part in ids for number in sorted(holders[part] & staying)]

    async def _verify(self, found: VolumeCensus, copies: list[tuple[bytes, int]]) -> None:
        """Have the servers read these copies. They also begin to repair the corrupt ones."""
        pending = (copy for copy in copies if copy not in found.verified)
        errors: list[DfsError] = []

        async def work() -> None:
            for part, number in pending:
                address = self._map.address(CHUNK, number)
                try:
                    (state,), _ = await self._cluster.rpc.call(
                        address, "chunk.report", (part,), timeout=replica_check.TIMEOUT
                    )
                except DfsError as e:
                    errors.append(e)
                    nursery.cancel_scope.cancel()
                    return
                if state == replica_check.GOOD:
                    found.verified.add((part, number))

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
        call, address = self._cluster.rpc.call, self._map.address(role, number)
        failed = number not in self._working[role]
        timeout = TIMEOUT / 8 if failed else TIMEOUT  # A hung disk must not use up a poll's time.
        method = "chunk.locate" if role == CHUNK else "blob.has"
        (*_, answers), _ = await call(address, method, (names,), timeout=timeout)
        held = [name for name, answer in zip(names, answers, strict=True) if answer]
        if held and failed and role == CHUNK:  # The index is in memory, and outlives the disk.
            await call(address, "chunk.get", (held[0], 0, 1), timeout=timeout)
        return held


def _copies(held: list[set[int]], among: set[int]) -> int:
    """Count the replicas, or the distinct fragments, that are on these nodes."""
    if len(held) == 1:
        return len(held[0] & among)
    return sum(not among.isdisjoint(nodes) for nodes in held)


def _batches(names: list[bytes], size: int) -> Iterator[tuple[bytes, ...]]:
    return (tuple(names[start : start + size]) for start in range(0, len(names), size))
