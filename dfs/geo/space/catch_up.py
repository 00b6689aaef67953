"""Lets a site take in changes file by file, if they do not fit beside the files that they replace.

The site fetches and merges the peer's shared state without the chunks (`dfs.geo.merge.awaited`).
It then copies the chunks of one file after the other. Each cycle applies the complete files, and
garbage collection frees their old chunks for the next ones.

The only stored state is the named tree `MARKER`. It is saved before the first extent without a
chunk, and removed once no such extent is left. While it exists, the chunkservers are asked about
each version before it is used, so a crash needs no recovery.

A peer's progress covers no version that the peer itself awaits, so such a version need not keep its
offer from arriving. An offer therefore counts only after a pass has found what its site lacks.
"""

from collections.abc import Iterator, Set
from math import inf

import trio

from dfs.base.formatting import human_size
from dfs.client.backup.sending import chunk_of
from dfs.client.chunks.store import PreparedChunk
from dfs.client.connect import Cluster
from dfs.client.scheduler.demand import Urgency, transferring
from dfs.cluster.formats import PLAIN
from dfs.errors import Corrupt, DfsError, DiskFull, NotFound
from dfs.geo.fetch import PeerStorage
from dfs.geo.merge.awaited import AwaitedVersion
from dfs.geo.merge.bindings import BindingTable
from dfs.geo.merge.content import StoredContent
from dfs.geo.merge.records import PRESENT, FileId
from dfs.geo.merge.replica import BINDINGS, SHARED
from dfs.geo.merge.state import SharedState
from dfs.geo.merge.successors import successors
from dfs.geo.space.demand import ASKED, request_collection
from dfs.geo.storage import INCOMING, ClusterTrees, FreshChunks
from dfs.rpc import calls
from dfs.rpc.hedging import all_answers
from dfs.system.scratch import Scratch, ScratchMap, ScratchSorter
from dfs.volume.fsck.salvage import LOST_CHUNK
from dfs.volume.items import REG
from dfs.volume.trees.tree import EMPTY
from dfs.wire.geo_report import SITE, GeoReport
from dfs.wire.methods import node_rpc

MARKER = ".awaiting"
_MARKER_KEY = b"dfs-wait\0"
PARALLEL = 8  # chunks that are copied at a time
GROUP_BYTES = 1 << 20  # of small files that are copied together
RETRY = 5.0  # seconds after a pass that has left files incomplete
TIMEOUT = 5.0  # seconds for a node's status


async def obstacle_to_awaiting(cluster: Cluster) -> str:
    """What the operator must do before a catch-up may begin, or "" if it may.

    COMPAT(0.6): its worker would apply a new file without asking for the chunks. A silent node
    may return with that release and become the worker, unless a later one has created the cluster.
    """

    async def is_upgraded(address: str) -> bool:
        reply, _ = await calls.call(cluster.rpc, address, node_rpc.STATUS, (), timeout=TIMEOUT)
        release = reply.status.get("version", "0.0").split(".")[:2]
        return [int(part) for part in release] >= [0, 7]

    members = cluster.get_map()
    may_be_old = members.founding_format == PLAIN  # Only release 0.7 and later record another.
    names = {node.metadata_addr: node.name for node in members.nodes if node.metadata_addr}
    for address, answer in (await all_answers(names, is_upgraded)).items():
        if isinstance(answer, DfsError) and may_be_old:
            return f"start or remove the metadata node {names[address]}"
        if answer is False:
            return f"upgrade the metadata node {names[address]}"
    return ""


class StepwiseCatchUp:
    """The awaited versions of one volume."""

    def __init__(self, store: ClusterTrees, report: GeoReport) -> None:
        self._store = store
        self._report = report
        self._lacking_bytes = 0  # after a pass that full disks have stopped
        self._next_pass: dict[str, float] = {}  # by peer
        self._peers_await: dict[str, set[AwaitedVersion]] = {}  # by peer, in its last pass
        self._checked: dict[str, GeoReport] = {}  # by peer; the offer of that pass

    @property
    def is_active(self) -> bool:
        """Whether the shared state or a fetched tree may lack chunks."""
        return MARKER in self._store.roots

    async def begin(self) -> None:
        """Allow extents without chunks in a fetched tree, which must exist already."""
        if self.is_active:
            return
        marker = self._store.open(EMPTY)
        await marker.put(_MARKER_KEY, PRESENT)
        root, nodes = await marker.build()
        await self._store.save({MARKER: root}, nodes)
        self._report.awaits = True

    async def end_cycle(self, unsupplied: Set[FileId]) -> list[str]:
        """End the catch-up if it is complete, or describe it if a linked site can advance it."""
        store = self._store
        problems = []
        if self.is_active and await self._awaits_any(but=unsupplied):
            problems.append(self._problem())
        elif self.is_active and not unsupplied:
            self._lacking_bytes = 0
            self._peers_await = {}
            await store.save_rows(
                lambda: (
                    []
                    if any(name.startswith(INCOMING) for name in store.roots)
                    else [store.row(MARKER, EMPTY)]
                )
            )
        self._report.awaits = self.is_active
        return problems

    def _problem(self) -> str:
        text = (
            "this site takes in changes file by file, because a site has no space for all at once"
        )
        if not self._lacking_bytes:
            return text
        return (
            f"{text}. It has yet to fetch up to {human_size(self._lacking_bytes)}, and waits for"
            " garbage collection. If that figure stays, add capacity, or delete data or snapshots"
        )

    async def _awaits_any(self, *, but: Set[FileId]) -> bool:
        state = self._state()
        with Scratch() as scratch:
            for file_id, _ in await self._unshown(state, scratch):
                if file_id not in but and await self.is_awaited(state.content(file_id)):
                    return True
        return False

    def _state(self) -> SharedState:
        return SharedState(self._store.open(self._store.root(SHARED)))

    async def _unshown(self, state: SharedState, scratch: Scratch) -> Iterator[AwaitedVersion]:
        """The versions that the volume lacks. Those that add least come first, to make room."""
        bindings = BindingTable(self._store.open(self._store.root(BINDINGS)))
        displaced = await _displaced_bytes(state, bindings, scratch)
        found = ScratchSorter[tuple[int, AwaitedVersion]](scratch)
        async for family_id in bindings.each_pending():
            family = await state.family(family_id)
            for copy, (version, _) in family.members.items() if family.kind == REG else ():
                binding = await bindings.of_file(family_id + copy)
                shown = binding.version if binding else None
                if version is not None and version != shown:
                    growth = version.size - (shown.size if shown else 0)
                    growth -= displaced.get(family_id + copy) or 0
                    found.add((growth, (family_id + copy, version)))
        return (awaited for _, awaited in found)

    async def is_awaited(self, content: StoredContent) -> bool:
        """Whether a version may not be used yet."""
        if self.is_active:
            after: bytes | None = b""
            while after is not None:
                lacking, after = await self._lacking(content, after)
                if lacking:
                    return True
        return False

    async def _lacking(
        self, content: StoredContent, after: bytes
    ) -> tuple[list[tuple[bytes, bytes, int]], bytes | None]:
        """(key, chunk ID, length) of absent chunks after a key, and the key to continue from."""
        chunks: dict[bytes, tuple[bytes, bytes, int]] = {}
        last = None
        async for key, value in content.tree.scan(content.prefix, after):
            if (chunk := chunk_of(value)) and chunk[0] != LOST_CHUNK:
                chunks[chunk[0]] = key, *chunk
            if len(chunks) >= ASKED:
                last = key
                break
        fresh = FreshChunks(self._store.volumes, self._store.chunks)
        return [chunks[chunk_id] for chunk_id in await fresh.lacking([*chunks])], last

    async def fetch_chunks(self, offer: GeoReport, peer: PeerStorage, *, is_merged: bool) -> None:
        """Copy awaited chunks from a peer while they fit. This runs beside the cycles."""
        if not self.is_active or trio.current_time() < self._next_pass.get(offer.site, -inf):
            return
        state = self._state()
        copier = _ChunkCopier(self._store, peer)
        with Scratch() as scratch:
            for awaited in await self._unshown(state, scratch):
                after: bytes | None = b""
                while after is not None and awaited not in copier.missing:
                    lacking, after = await self._lacking(state.content(awaited[0]), after)
                    await copier.add(awaited, lacking)
        await copier.flush()
        if copier.refused_bytes or not copier.missing:
            self._lacking_bytes = copier.refused_bytes
        if copier.refused_bytes:
            await request_collection(self._store.volumes.cluster)
        if copier.refused_bytes or copier.missing:
            self._next_pass[offer.site] = trio.current_time() + RETRY
        if is_merged:
            theirs = SharedState(peer.trees.open(offer.shared))
            self._peers_await[offer.site] = {
                (file_id, version)
                for file_id, version in (copier.missing if offer.awaits else ())
                if any(
                    f.version == version for f in (await theirs.family(file_id)).members.values()
                )
            }
            self._checked[offer.site] = offer

    def take_checked(self) -> list[GeoReport]:
        """The merged offers that a pass has followed since the last call."""
        offers = [*self._checked.values()]
        self._checked = {}
        return offers

    async def unsupplied(self) -> set[FileId]:
        """The files with an awaited version that all linked sites await too."""
        peers = [name for name, role in self._report.own.links.items() if role == SITE]
        if not self.is_active or not all(map(self._peers_await.get, peers)):
            return set()
        state = self._state()
        with Scratch() as scratch:
            return {
                file_id
                for file_id, version in await self._unshown(state, scratch)
                if all((file_id, version) in self._peers_await[peer] for peer in peers)
                and await self.is_awaited(state.content(file_id))
            }


async def _displaced_bytes(
    state: SharedState, bindings: BindingTable, scratch: Scratch
) -> ScratchMap[FileId, int]:
    """For each file, what other files free once it has taken their place."""
    displaced = ScratchMap[FileId, int](scratch)
    async for family_id in bindings.each_pending():
        for old in await bindings.of_family(family_id):
            file = await state.find(old.file_id)
            left = file.version.size if file and file.version else 0
            if old.version and old.version.size > left:
                for file_id in await successors(state, bindings, old):
                    displaced[file_id] = (displaced.get(file_id) or 0) + old.version.size - left
    return displaced


class _ChunkCopier:
    """Copies the chunks of files in their order, so that full disks leave few files incomplete."""

    def __init__(self, store: ClusterTrees, peer: PeerStorage) -> None:
        self.missing: set[AwaitedVersion] = set()  # versions of which the peer lacks a chunk
        self.refused_bytes = 0  # plain bytes, from the first chunk that did not fit
        self._store = store
        self._peer = peer
        self._group: list[tuple[AwaitedVersion, bytes, bytes, int]] = []
        self._group_bytes = 0

    async def add(self, awaited: AwaitedVersion, chunks: list[tuple[bytes, bytes, int]]) -> None:
        """Copy chunks of a file, now or with the next `flush`."""
        self._group += [(awaited, *chunk) for chunk in chunks]
        self._group_bytes += sum(length for *_, length in chunks)
        if self._group_bytes >= GROUP_BYTES or len(self._group) >= ASKED:
            await self.flush()

    async def flush(self) -> None:
        """Copy all added chunks. Raises the errors of the link."""
        left = iter(self._group)
        self._group = []
        self._group_bytes = 0
        errors: list[DfsError] = []

        async def work() -> None:
            for awaited, key, chunk_id, length in left:
                if self.refused_bytes:
                    self.refused_bytes += length
                elif not errors and awaited not in self.missing:
                    try:
                        await self._copy(awaited, key, chunk_id)
                    except DiskFull:
                        self.refused_bytes += length
                    except DfsError as e:
                        errors.append(e)

        async with trio.open_nursery() as nursery:
            for _ in range(PARALLEL):
                nursery.start_soon(work)
        if errors:
            raise errors[0]

    async def _copy(self, awaited: AwaitedVersion, key: bytes, chunk_id: bytes) -> None:
        try:
            encoded = await self._peer.read_chunk(key, chunk_id)
        except NotFound, Corrupt:
            self.missing.add(awaited)
            return
        least = self._store.volumes.session.min_gc_epoch
        with transferring(Urgency.BACKGROUND):
            chunk = PreparedChunk(chunk_id, (encoded,), ())
            await self._store.chunks.put_prepared(chunk, durable=True, least=least)
