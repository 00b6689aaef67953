"""Copies a tree and its chunks from another cluster, by Merkle difference.

The copy is a named tree that starts as one which this cluster has, and moves towards the peer's in
batches. After an interruption it continues towards the peer's newest tree. The peer therefore
retains nothing for its readers.

Batches shrink with the window of the line, so a fetch saves its progress regularly on a slow line
too. They also shrink when the disks are full. Otherwise the chunks of a failed batch would become
garbage, whose deletion makes just enough room to fail again, so that no history would give way.

A *named tree* is a root that is stored under a name, so that garbage collection retains it. The
*line* is the connection to the peer, and its *window* is the number of bytes that may be in flight
(`line.py`).
"""

from collections.abc import Awaitable, Callable
from typing import NamedTuple

import trio

from dfs.base.codec import Buffer
from dfs.client.backup.known_chunks import KnownChunks
from dfs.client.backup.sending import chunk_of
from dfs.client.chunks.store import PreparedChunk
from dfs.client.data.replication import admit_chunk, admit_class
from dfs.client.scheduler.demand import Urgency, transferring
from dfs.errors import DfsError, DiskFull, NotFound
from dfs.geo.peer_reader import PeerReader
from dfs.geo.space.demand import SpaceCheck
from dfs.geo.storage import INCOMING, ClusterTrees, FreshChunks
from dfs.geo.trees import TreeDraft, TreeReader
from dfs.volume import items

BATCH_ITEMS, BATCH_ITEM_BYTES, BATCH_CHUNKS, BATCH_CHUNK_BYTES = 8192, 8 << 20, 1000, 128 << 20
BATCH_WINDOWS = 32  # A batch is also limited to so many windows of the line, about half a minute.
MAX_WINDOW = 32 << 20  # bytes of chunks that are being read or stored
MIN_CHUNK = 256 << 10  # bytes of the window that even a small chunk takes

# Whether to copy an item. It may read the items with smaller keys from the copy.
ItemFilter = Callable[[TreeDraft, bytes], Awaitable[bool]]


class PeerStorage(NamedTuple):
    """Read access to another cluster."""

    trees: TreeReader
    chunks: PeerReader
    # Finds the data of an unreadable chunk elsewhere, by the key of its extent and its ID.
    substitute: Callable[[bytes, bytes], Awaitable[Buffer | None]] | None = None
    # Set if the peer awaits chunks. It is called before an extent is saved without such a chunk.
    allow_missing: Callable[[], Awaitable[None]] | None = None

    async def read_chunk(self, key: bytes, chunk_id: bytes) -> Buffer:
        """The encoded chunk of the extent with this key."""
        try:
            return await self.chunks.read_encoded(chunk_id)
        except DfsError:
            if self.substitute and (encoded := await self.substitute(key, chunk_id)):
                return encoded
            raise


class TreeFetcher:
    """Fetches the trees of one peer into the tree with the name `name`.

    `why_full` says why the metadata nodes have no room, or "". `progressed` is called after each
    batch.
    """

    def __init__(
        self,
        store: ClusterTrees,
        peer: str,
        why_full: Callable[[], str],
        progressed: Callable[[], None],
        space: SpaceCheck,
    ) -> None:
        self.space = space
        self.name = INCOMING + peer
        self.failing = False  # whether a fetch has failed since the last batch
        self._store = store
        self._progressed = progressed
        self._why_full = why_full
        self._known_bytes = 0  # of the last batch's chunks that this cluster already had
        self._space_limit = BATCH_CHUNK_BYTES  # on a batch's chunks; 1 allows a single chunk
        self._reached = b""  # the last key of an interrupted pass
        # The chunks of the batches that the current fetch has saved. The copy keeps them from GC,
        # so the many later batches that share them in an aged file need not ask for them again.
        self._saved = KnownChunks()
        self._saved_root = b""  # of the copy that refers to them

    async def begin(self, base: str) -> None:
        """Start a copy from the tree with the name `base`, unless there is one."""
        store = self._store
        if self.name not in store.roots:
            await store.save_rows(lambda: [store.row(self.name, store.root(base))])

    async def fetch(
        self,
        peer: PeerStorage,
        root: bytes,
        base: str,
        wanted: ItemFilter | None = None,
        awaited: ItemFilter | None = None,
    ) -> None:
        """Make the copy equal to `root`. The `awaited` extents come without their chunks."""
        await self.begin(base)
        try:
            if self._reached:  # Otherwise, files that keep changing could starve the later ones.
                await self._pass(peer, root, wanted, awaited)
            await self._pass(peer, root, wanted, awaited)
            self.space.forget()
        except DfsError as e:
            self.failing = True
            if isinstance(e, DiskFull):
                await self.drop_outdated(peer, root)
                raise DiskFull(f"the receiving cluster has no space: {e}") from e
            if not isinstance(e, NotFound):
                raise
            raise NotFound(
                f"data is missing ({e}). That is normal when the other side has deleted it during"
                " a long transfer; if this error stays, run `dfs fsck --lost` on both sides"
            ) from e
        finally:
            self._forget_saved()  # The next fetch may remove their extents.

    async def drop_outdated(self, peer: PeerStorage, root: bytes) -> None:
        """Remove the extents that `root` lacks, so that the copy retains no intermediate state."""
        store = self._store
        if self.name not in store.roots:
            return
        rows = store.differences(store.root(self.name), root, b"", peer.trees)
        keys = []
        async for key, ours, _ in rows:
            if ours is not None and key[8] == items.EXTENT and chunk_of(ours):
                keys.append(key)
            if len(keys) >= BATCH_ITEMS:
                await self._remove(keys)
                keys = []
        if keys:
            await self._remove(keys)

    async def _remove(self, keys: list[bytes]) -> None:
        copy = self._store.open(self._store.root(self.name))
        for key in keys:
            await copy.put(key, None)
        root, nodes = await copy.build()
        await self._store.save(
            {self.name: root}, nodes, FreshChunks(self._store.volumes, self._store.chunks)
        )

    def _forget_saved(self) -> None:
        self._saved.close()
        self._saved = KnownChunks()

    async def _pass(
        self, peer: PeerStorage, root: bytes, wanted: ItemFilter | None, awaited: ItemFilter | None
    ) -> None:
        """Copy the differences from the key `_reached` to the end of the tree."""
        while True:
            try:
                self._reached = await self._batch(peer, root, wanted, awaited)
            except DiskFull:
                if self._space_limit == 1:
                    raise
                self._space_limit = 1
            else:
                if not self._reached:
                    return

    async def _batch(
        self, peer: PeerStorage, root: bytes, wanted: ItemFilter | None, awaited: ItemFilter | None
    ) -> bytes:
        """Copy the next differences. Returns the last key, or b"" at the end of the tree."""
        store = self._store
        copy_root = self._store.root(self.name)
        if copy_root != self._saved_root:
            self._forget_saved()
        copy = store.open(copy_root)
        last = b""
        needed: dict[bytes, int] = {}  # chunk ID -> length
        keys: dict[bytes, bytes] = {}  # chunk ID -> the key of an extent
        count = size = chunk_bytes = 0
        line_budget = BATCH_WINDOWS * peer.chunks.line.window.size
        limit = min(self._space_limit, line_budget + self._known_bytes)
        async for key, _, value in store.differences(copy_root, root, self._reached, peer.trees):
            if value is not None and wanted is not None and not await wanted(copy, key):
                continue
            await copy.put(key, value)
            count = count + 1
            size = size + len(key) + len(value or b"")
            # Byte 8 of a key is the type of its item. A value of None removes the item.
            if value is not None and key[8] == items.EXTENT:
                if chunk := chunk_of(value):  # (ID, length), or None for inline data
                    await admit_chunk(store.volumes.cluster, chunk[0])
                    if chunk[0] not in self._saved and not (awaited and await awaited(copy, key)):
                        chunk_bytes += chunk[1] - needed.get(chunk[0], 0)
                        needed[chunk[0]], keys[chunk[0]] = chunk[1], key
                elif why := self._why_full():  # Tree nodes are accepted even by full disks.
                    raise DiskFull(why)
            elif value is not None and key == items.COPIES_KEY:
                await admit_class(store.volumes.cluster, items.decode_copies(value))
            many_items = count >= BATCH_ITEMS or size >= BATCH_ITEM_BYTES
            if many_items or len(needed) >= BATCH_CHUNKS or chunk_bytes >= limit:
                last = key
                break
        if count:
            fresh = FreshChunks(store.volumes, store.chunks)
            lacking = await fresh.lacking([*needed])
            await self._copy(peer, {c: needed[c] for c in lacking}, keys, fresh)
            # Chunks that are here already cost the line nothing, and do not open its window.
            self._known_bytes = chunk_bytes - sum(needed[c] for c in lacking)
            new_root, nodes = await copy.build()
            await store.save({self.name: new_root}, nodes, fresh)
            self._saved.update(needed)
            self._saved_root = new_root
            self._space_limit = min(BATCH_CHUNK_BYTES, max(self._space_limit, 2 * chunk_bytes))
            self.failing = False
            self._progressed()
        return last

    async def _copy(
        self,
        peer: PeerStorage,
        chunks: dict[bytes, int],
        keys: dict[bytes, bytes],
        fresh: FreshChunks,
    ) -> None:
        in_flight, freed = 0, trio.lowlevel.ParkingLot()
        errors: list[DfsError] = []
        missing: list[bytes] = []

        async def copy_one(chunk_id: bytes, share: int) -> None:
            nonlocal in_flight
            try:
                encoded = await peer.read_chunk(keys[chunk_id], chunk_id)
                with transferring(Urgency.BACKGROUND):
                    await fresh.put(PreparedChunk(chunk_id, (encoded,), ()))
            except DfsError as e:
                if peer.allow_missing and isinstance(e, NotFound):
                    missing.append(chunk_id)
                    fresh.forget(chunk_id)
                else:
                    errors.append(e)
            in_flight -= share
            freed.unpark_all()

        async with trio.open_nursery() as nursery:
            for chunk_id, length in chunks.items():
                share = max(length, MIN_CHUNK)
                while in_flight and in_flight + share > MAX_WINDOW:
                    await freed.park()
                if errors:
                    break
                in_flight += share
                nursery.start_soon(copy_one, chunk_id, share)
        if errors:
            raise errors[0]
        if missing and peer.allow_missing:
            await peer.allow_missing()
