"""The worker's trees and chunks in its own cluster.

A named tree is a snapshot row of the volume in the system volume, so the collector of any release
retains it. One more row names the worker that may change the others. A new worker overwrites that
row and a change of the settings removes it, which fences the previous worker.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import count

import trio

from dfs.base.codec import Buffer
from dfs.base.ids import scheme_of
from dfs.client import states
from dfs.client.chunks.client import ChunkClient
from dfs.client.chunks.store import PreparedChunk
from dfs.client.connect import Cluster
from dfs.client.registry import Registry, VolumeInfo, links_in
from dfs.client.snapshots import list_found
from dfs.client.states import State
from dfs.errors import Fenced, NoQuorum, NotFound, Outdated
from dfs.geo.trees import TreeReader, TreeStore
from dfs.volume.trees.nodecache import NodeCache
from dfs.volume.trees.tree import EMPTY
from dfs.volume.trees.treeedit import Nodes
from dfs.volume.view import Txn
from dfs.wire.geo_report import SESSION_NAME

WORKER = ".worker"
MARKED = ".marked"  # the volume's newest checkpoint
INCOMING = ".from-"  # followed by the name of a peer
TIMEOUT = 30.0  # seconds for reading or storing tree nodes
NODES_AT_ONCE = READS_PER_YIELD = 128


def reader_of(cluster: Cluster, nodes: NodeCache, salt: bytes = b"") -> TreeReader:
    """A reader of the trees in a cluster."""
    return TreeReader(partial(cluster.blobs.get_many, timeout=TIMEOUT), nodes, salt)


class FreshChunks:
    """Chunks that a tree is about to reference, with the GC epochs that protect them until then."""

    def __init__(self, volumes: Registry, client: ChunkClient) -> None:
        self._system = volumes.session
        self._client = client
        self._epochs: dict[bytes, int] = {}

    async def lacking(self, ids: Sequence[bytes]) -> list[bytes]:
        """Renew those of the chunks that the cluster has intact, and return the others."""
        least = self._system.min_gc_epoch
        epochs = await self._client.reuse(ids, least=least)
        self._epochs.update(zip(ids, epochs, strict=True))
        return [chunk_id for chunk_id in ids if self._epochs[chunk_id] < least]

    async def put(self, chunk: PreparedChunk) -> None:
        """Store a chunk."""
        least = self._system.min_gc_epoch
        self._epochs[chunk.chunk_id] = await self._client.put_prepared(chunk, least=least)

    async def read(self, chunk_id: bytes, offset: int, length: int) -> Buffer:
        """See `PlainChunks.read`."""
        return await self._client.read(chunk_id, offset, length)

    async def write(self, data: bytes) -> bytes:
        """See `PlainChunks.write`."""
        await self.put(chunk := await self._client.prepare(data))
        return chunk.chunk_id

    async def secure(self) -> None:
        """Make the chunks durable, and safe for the rest of this GC cycle. Raises `Outdated`."""
        if self._epochs:
            await self._client.sync()
            least = self._system.min_gc_epoch
            old = [c for c, epoch in self._epochs.items() if epoch < least]
            for chunk_id in await self.lacking(old):
                if not (scheme_of(chunk_id) and await self._put_again(chunk_id)):
                    raise Outdated(
                        "garbage collection deleted new chunks, which will be stored again"
                    )

    async def _put_again(self, stripe_id: bytes) -> bool:
        """Store a stripe again from this cluster's fragments. Returns whether enough were left.

        A renewal asks only the homes, so it misses the fragments on servers that stand in for them.
        """
        try:
            encoded = await self._client.read_encoded(stripe_id)
        except NotFound, NoQuorum:
            return False
        await self.put(PreparedChunk(stripe_id, (encoded,), ()))
        return True

    def forget(self, chunk_id: bytes) -> None:
        """Leave out a chunk that the tree references although the cluster lacks it."""
        del self._epochs[chunk_id]

    def clear(self) -> None:
        """Forget the chunks, because a saved tree references all that are needed."""
        self._epochs.clear()


class ClusterTrees(TreeStore):
    """The named trees of one volume. Every method raises `Fenced` in a superseded worker."""

    def __init__(
        self, volumes: Registry, info: VolumeInfo, nodes: NodeCache, chunks: ChunkClient
    ) -> None:
        super().__init__(reader_of(volumes.cluster, nodes).load, nodes, info.params["salt"])
        self.roots = {}
        self.rows: dict[str, State] = {}
        self.volumes = volumes
        self.info = info
        self.chunks = chunks
        self.written = FreshChunks(volumes, chunks)  # by the merge
        self._token = volumes.cluster.random.randbytes(8).hex()
        self._reads = count()
        self._saving = trio.Lock()
        self._certain = True  # whether `rows` equals what is stored

    async def run[T](self, read: Callable[[], T], unsaved: Nodes | None = None) -> T:
        """See `TreeReader.run`. A long merge of cached nodes must let other tasks run."""
        if next(self._reads) % READS_PER_YIELD == 0:
            await trio.lowlevel.checkpoint()
        return await super().run(read, unsaved)

    async def become_worker(self, revision: int) -> None:
        """Become the volume's worker, if its settings still have this revision."""
        volume = self.info.volume_id

        def op(txn: Txn) -> None:
            if (links := links_in(txn, self.info)) is None or links.revision != revision:
                raise Fenced(f"the links of volume {self.info.name} have changed")
            states.put_snapshot(txn, volume, State(0, 0, EMPTY, WORKER, (self._token,)))

        await self.volumes.session.transact(op)
        self._remember(await self.volumes.read(partial(states.named_trees, volume_id=volume)))

    async def confirm(self) -> int:
        """Check the token, and return `oldest` for a commit that uses the named trees' chunks."""
        await self.volumes.read(self._check_token)
        return self.volumes.session.min_gc_epoch

    def _check_token(self, txn: Txn) -> None:
        row = states.snapshot(txn, self.info.volume_id, WORKER)
        if row is None or row.made_by != (self._token,) or not self._certain:
            raise Fenced(f"the worker of volume {self.info.name} is being restarted")

    def row(self, name: str, root: bytes, note: str = SESSION_NAME) -> State:
        """A row with the current time. With the empty root, it removes the name."""
        return State(0, self.volumes.cluster.clock.time_ns(), root, name, (note,))

    async def save(
        self, roots: Mapping[str, bytes], nodes: Nodes, chunks: FreshChunks | None = None
    ) -> None:
        """See `TreeStore.save`. `chunks` are those that no named tree references yet."""

        async def store() -> list[State]:
            await (chunks or self.written).secure()
            blobs = [*nodes.values()]
            for first in range(0, len(blobs), NODES_AT_ONCE):
                part = blobs[first : first + NODES_AT_ONCE]
                await self.volumes.cluster.blobs.put_many(part, timeout=TIMEOUT)
            return [self.row(name, root) for name, root in roots.items()]

        await self.save_found(store)

    async def save_rows(self, rows: Callable[[], list[State]]) -> None:
        """Write rows whose roots have other names, which cannot change after the call of `rows`."""

        async def find() -> list[State]:
            return rows()

        await self.save_found(find)

    async def save_found(self, find: Callable[[], Awaitable[list[State]]]) -> None:
        """Write the rows that `find` returns, within the GC cycle in which it began."""
        volume = self.info.volume_id
        sent = False

        def write(txn: Txn, rows: list[State]) -> list[State]:
            nonlocal sent
            self._check_token(txn)
            for row in rows:
                # An operator may have deleted the snapshot from which the new tree was made.
                if (old := self.rows.get(row.name)) and not states.is_kept(txn, volume, old):
                    raise Fenced(f"snapshot {row.name} was deleted, so the worker is restarted")
                if row.root:
                    states.put_snapshot(txn, volume, row)
                else:
                    states.drop_snapshot(txn, volume, row.name)
            sent = True
            return rows

        async with self._saving:
            try:
                self._remember(await list_found(self.volumes, find, write))
            except BaseException:
                self._certain &= not sent
                raise

    def _remember(self, rows: Iterable[State]) -> None:
        changed = self.rows | {row.name: row for row in rows}
        self.rows = {name: row for name, row in changed.items() if row.root}
        self.roots = {name: row.root for name, row in self.rows.items()}
