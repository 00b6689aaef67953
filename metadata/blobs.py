"""The blobs of a metadata node: immutable bytes in the store, addressed by their BLAKE3 hash.

The blobs are the nodes of the volumes' trees. A blob's hash is also called its *name*, and its key
in the store is its *row*. A *hint* marks a blob that this node keeps for replicas that are down.

Every read and write verifies the hash. A corrupt copy is reported, removed and treated as absent,
so the reader tries another replica. A put of an existing blob costs a lookup, and is also
acknowledged only when the stored copy is durable.

A blob and its digests (`digests.py`) change in one batch. The digests allow one writer at a time,
so a lock is held until the batch is in the store's log, but not until the sync. Deletions by the
garbage collector take the same lock, and spare blobs that were put since it made its decision.

A blob of a sloppy quorum is stored like any other, and also has a hint (`blob_hints.py`).

The row of a node with many extents can point to a patch (`patches/format.py`). Callers always put
and get whole blobs.
"""

from collections.abc import Awaitable, Callable, Sequence

import trio

from dfs.base.hashing import DIGEST_SIZE, digest
from dfs.daemon.arrivals import ArrivalLog
from dfs.env import Answer, Buffer, Handler, RequestContext
from dfs.errors import Busy, Corrupt, InvalidArgument
from dfs.metadata.blob_hints import BlobHint, BlobHints
from dfs.metadata.digests import BLOBS, Op, PartitionDigests, partition_of_row
from dfs.metadata.patches.batch import BlobRowBatch
from dfs.metadata.patches.format import BLOB_PREFIX, expand
from dfs.metadata.store.engine import Store
from dfs.metadata.store.options import MAX_VALUE
from dfs.rpc import calls
from dfs.wire.methods import blob_rpc
from dfs.wire.methods.blob_rpc import (
    ArrivedReply,
    ArrivedRequest,
    BlobDeleteReply,
    BlobDeleteRequest,
    BlobGetReply,
    BlobHasReply,
    BlobPutReply,
    BlobPutRequest,
    BlobsRequest,
)

PREFIX = BLOB_PREFIX  # of the keys in the store: PREFIX + hash
MAX_ERRORS = 100  # texts kept
BATCH = 128 << 10  # bytes checked or written to the store at once: commits wait meanwhile
DELETE_BATCH = 64  # blobs deleted at once, for the same reason
REPLY = 48 << 20  # bytes of data in one answer
MAX_HINTS = 1_000_000  # bounds their index in memory
PATCH_GAIN = 8  # the usual ratio of a compressed leaf of an aged file to its patch
LIST_LIMIT = 1000  # names in one answer; their blobs are read to find them


class BlobService:
    """The handlers of `blob.*`, and the node's local access to its blobs."""

    def __init__(
        self,
        store: Store,
        digests: PartitionDigests | None = None,
        *,
        run: int = 0,
        known_round: Callable[[], int] = lambda: 0,
        may_patch: Callable[[], bool] = lambda: False,
    ) -> None:
        """`run` is a random ID of this start of the node; `known_round` returns the GC cycle.

        `may_patch` is true once no release without patches can open the store, and stays true.
        """
        self.may_patch = may_patch
        self._arrivals = ArrivalLog(run, known_round, self._stored)
        self._store = store
        self._digests = digests
        self._writing = trio.Lock()
        self._bad: dict[bytes, None] = {}  # answered as absent until removed or put again
        self._deleting: set[bytes] = set()  # answered as absent too; see `_write_now`
        self.hints = BlobHints(store)
        self.errors: list[str] = []
        self.corrupt = 0  # bad copies met so far
        self.puts = 0
        self.held = 0  # puts of blobs that were here already
        self.patches = 0  # blobs that were stored as patches
        self.gets = 0

    def handlers(self) -> dict[str, Handler]:
        """For the node's dispatch table; see `dfs.wire.methods.blob_rpc`."""
        return dict(
            [
                calls.serve(blob_rpc.PUT, self._put),
                calls.serve(blob_rpc.HOLD, self._hold),
                calls.serve(blob_rpc.GET, self._get),
                calls.serve(blob_rpc.HAS, self._has),
                calls.serve(blob_rpc.ARRIVED, self._arrived),
                calls.serve(blob_rpc.DELETE, self._delete),
            ]
        )

    # -- the node's own

    def get(self, blob_hash: bytes) -> bytes | None:
        """The verified blob, or None when it is absent or its copy here is bad."""
        self.gets += 1
        if blob_hash in self._bad or blob_hash in self._deleting:
            return None
        try:
            stored = self._store.get(PREFIX + blob_hash)
            if stored is None:
                return None
            data = expand(self._store.get, blob_hash, stored)
        except Corrupt as e:
            self._report(f"blob {blob_hash.hex()[:16]}: {e}")
            return None
        if data is None or digest(data) != blob_hash:
            self._bad[blob_hash] = None
            self._report(f"blob {blob_hash.hex()[:16]}: stored bytes do not match the hash")
            return None
        return data

    async def put(self, blobs: Sequence[bytes]) -> list[bytes]:
        """Store blobs durably; returns their hashes.  Raises `DiskFull`, `StoreFailed`."""
        hashes = [digest(b) for b in blobs]
        await self._store_all(list(zip(hashes, blobs, strict=True)))
        return hashes

    async def _store_all(self, blobs: Sequence[tuple[bytes, bytes]]) -> None:
        missing: list[tuple[bytes, bytes | None]] = []
        size = 0
        for blob_hash, data in blobs:
            self._arrivals.note(blob_hash)  # first, so that the GC spares it from now on
            self.puts += 1
            if self.get(blob_hash) is not None:
                self.held += 1
                continue
            missing.append((blob_hash, data))
            size += len(data)
            if size >= BATCH:
                await self._write(missing)
                missing = []
                size = 0
                await trio.lowlevel.checkpoint()
        if missing:
            await self._write(missing)
        await self._store.sync()  # existing copies may not be durable yet

    async def hold(self, blobs: Sequence[tuple[bytes, bytes]]) -> None:
        """Durably store verified (hash, blob) pairs with hints; raises `Busy` at `MAX_HINTS`."""
        if len(self.hints) >= MAX_HINTS:
            raise Busy(
                f"it holds {MAX_HINTS:,} tree nodes for metadata nodes that are down, which is the"
                " limit: bring those nodes back"
            )
        # The lock keeps `discard` from seeing a blob without its hint.
        async with self._writing:
            for blob_hash, _ in blobs:
                self._arrivals.note(blob_hash)
            await self._write_now([pair for pair in blobs if self.get(pair[0]) is None])
            await self.hints.add([blob_hash for blob_hash, _ in blobs])
        await self._store.sync()

    async def release(self, hints: Sequence[BlobHint]) -> None:
        """Remove the hints of blobs that were handed over.

        A hint that was added again stays: the handoff may be too old to protect the blob from the
        collector on behalf of the later writer.
        """
        async with self._writing:
            await self.hints.remove(hint.name for hint in hints if self.hints.is_current(hint))

    async def merge(self, rows: Sequence[tuple[bytes, bytes]]) -> int:
        """Store rows (`PREFIX` + hash, blob) from a peer durably; returns how many were new.

        Raises `Corrupt` when one does not match its hash; none is stored then.
        """
        for row, data in rows:
            if row[:1] != PREFIX or digest(data) != row[1:]:
                raise Corrupt(f"blob {row[1:9].hex()} does not match its hash")
        held = self.held
        await self._store_all([(row[1:], data) for row, data in rows])
        return len(rows) - (self.held - held)

    async def _write(self, blobs: Sequence[tuple[bytes, bytes | None]]) -> None:
        """Put blobs, or remove them (None), and return when reads see it."""
        async with self._writing:
            await self._write_now(blobs)

    async def _write_now(self, blobs: Sequence[tuple[bytes, bytes | None]]) -> None:
        rows = BlobRowBatch(self._store, may_patch=self.may_patch())
        for blob_hash, data in dict(blobs).items():
            rows.change(blob_hash, data)
        ops = rows.operations()
        ops += self._digest_ops([(PREFIX + blob_hash, data) for blob_hash, data in blobs])
        # The store may flush before it applies the batch. A put that found one of the deleted blobs
        # meanwhile would be acknowledged without a write, and the blob would then disappear. The
        # blobs therefore count as absent from now on, so that such a put queues for the lock.
        self._deleting = {blob_hash for blob_hash, data in blobs if data is None}
        try:
            await self._batch(ops)
        finally:
            self._deleting = set()
        self.patches += rows.patches
        for blob_hash, _ in blobs:
            self._bad.pop(blob_hash, None)

    def _digest_ops(self, ops: Sequence[Op]) -> list[Op]:
        if self._digests is None:
            return []
        changes = {}
        for row, data in ops:  # a bad copy that is replaced was counted under its name already
            had = self._holds(row)
            # A blob's digest depends only on its name, so b"" can stand for the old value.
            changes[row] = (BLOBS, partition_of_row(BLOBS, row), row, b"" if had else None, data)
        return self._digests.ops(list(changes.values()))

    def _holds(self, row: bytes) -> bool:
        """Whether there is a row, good or bad; a lost one was counted, too."""
        try:
            return self._store.get(row) is not None
        except Corrupt:
            return True

    async def _batch(self, ops: list[Op]) -> None:
        try:
            await self._store.batch(ops, sync=False, essential=True)
        except BaseException:
            if self._digests is not None:
                self._digests.reload(ops)
            raise

    async def change_digests(self, make: Callable[[], list[Op]]) -> None:
        """Durably apply the digest operations that `make` returns, under the write lock."""
        async with self._writing:
            await self._batch(make())
        await self._store.sync()

    async def discard(self, hashes: Sequence[bytes], allowed: Callable[[], bool]) -> int:
        """Remove blobs of partitions that have moved away, and return their number.

        `allowed` is checked under the write lock, so blobs that are put later remain. So do blobs
        with a hint, because the copies on their replicas may be garbage that is about to go.
        """
        async with self._writing:
            if not allowed():
                return 0
            found = [h for h in hashes if h not in self.hints and self._holds(PREFIX + h)]
            await self._write_now([(h, None) for h in found])
        return len(found)

    def _stored(self, after: bytes, limit: int) -> list[bytes]:
        """Names of blobs that are held, in order."""
        start = PREFIX + after if after else b""
        return [row[1:] for row, _ in self._store.scan(PREFIX, start, limit, skip_lost=True)]

    async def collect(self, hashes: Sequence[bytes], before: int) -> list[bytes]:
        """Durably remove garbage; return the blobs that remain, as they were put since `before`.

        `before` is the number of a GC cycle.
        """
        young: list[bytes] = []
        for start in range(0, len(hashes), DELETE_BATCH):
            young += await self._collect(hashes[start : start + DELETE_BATCH], before)
        await self._store.sync()
        return young

    async def _collect(self, hashes: Sequence[bytes], before: int) -> list[bytes]:
        async with self._writing:
            young = [h for h in hashes if not self._arrivals.old(h, before)]
            kept = frozenset(young)
            await self._write_now(
                [(h, None) for h in hashes if h not in kept and self._holds(PREFIX + h)]
            )
            await self.hints.remove(h for h in hashes if h not in kept)
        return young

    async def reclaim(self, size: int) -> None:
        """Begin to free the space of deleted blobs, which would have `size` bytes without patches.

        The store ignores a request for far more than it can free. Its disk would then stay short of
        space, and the collector would expire more history in vain.
        """
        if self.may_patch():
            size = -(-size // PATCH_GAIN)
        await self._store.reclaim(size)

    async def drop_orphans(self, keys: Sequence[bytes]) -> None:
        """Delete those of these patches and bases that no blob needs. Raises `Corrupt`."""
        async with self._writing:
            rows = BlobRowBatch(self._store, may_patch=False)
            for key in keys:
                rows.drop_if_orphaned(key)
            await self._batch(rows.operations())

    async def remove_bad(self) -> int:
        """Remove the bad copies met so far from the store; returns how many."""
        async with self._writing:
            bad = list(self._bad)  # whatever was replaced by then is good
            if bad:
                await self._write_now([(h, None) for h in bad])
        if bad:
            await self._store.sync()
        return len(bad)

    def _report(self, text: str) -> None:
        self.corrupt += 1
        if text not in self.errors:
            self.errors.append(text)
            del self.errors[:-MAX_ERRORS]

    # -- handlers

    async def _put(
        self, _ctx: RequestContext, request: BlobPutRequest, data: memoryview
    ) -> Answer[BlobPutReply]:
        blobs = await _verified(request.blobs, data)
        await self._store_all(blobs)
        return BlobPutReply(durable_count=len(blobs)), b""

    async def _hold(
        self, _ctx: RequestContext, request: BlobPutRequest, data: memoryview
    ) -> Answer[BlobPutReply]:
        blobs = await _verified(request.blobs, data)
        await self.hold(blobs)
        return BlobPutReply(durable_count=len(blobs)), b""

    def _get(
        self, _ctx: RequestContext, request: BlobsRequest, _data: memoryview
    ) -> Answer[BlobGetReply] | Awaitable[Answer[BlobGetReply]]:
        lengths = []
        found: list[Buffer] = []
        remaining = REPLY
        for blob_hash in request.hashes:
            _check_hash(blob_hash)
            blob = self.get(blob_hash)
            if blob is None:
                lengths.append(-1)  # The blob is absent.
                continue
            remaining -= len(blob)
            if remaining < 0:  # -1 would say "absent"
                raise InvalidArgument(f"the blobs asked for exceed {REPLY} bytes; ask for fewer")
            lengths.append(len(blob))
            found.append(blob)
        reply = BlobGetReply(tuple(lengths)), found
        return self._remove_and_reply(reply) if self._bad else reply

    async def _remove_and_reply(self, reply: Answer[BlobGetReply]) -> Answer[BlobGetReply]:
        await self.remove_bad()
        return reply

    async def _has(
        self, _ctx: RequestContext, request: BlobsRequest, _data: memoryview
    ) -> Answer[BlobHasReply]:
        for blob_hash in request.hashes:
            _check_hash(blob_hash)
        present = tuple(self.get(h) is not None for h in request.hashes)
        await self._store.sync()  # True promises durability
        return BlobHasReply(present), b""

    def _arrived(
        self, _ctx: RequestContext, request: ArrivedRequest, _data: memoryview
    ) -> Answer[ArrivedReply]:
        limit = max(1, min(request.limit, LIST_LIMIT))
        after, names = self._arrivals.after(request.cursor, request.round, limit)
        # The collector expects (name, size) pairs, but sizes of blobs are not reported.
        return ArrivedReply(cursor=after, objects=tuple((name, 0) for name in names)), b""

    async def _delete(
        self, _ctx: RequestContext, request: BlobDeleteRequest, _data: memoryview
    ) -> Answer[BlobDeleteReply]:
        spared = await self.collect(request.hashes, request.before)
        return BlobDeleteReply(tuple(spared)), b""


async def _verified(
    wanted: Sequence[tuple[bytes, int]], data: memoryview
) -> list[tuple[bytes, bytes]]:
    """Split a request's data by its (hash, length) pairs, and return (hash, blob) pairs."""
    blobs = []
    offset = yielded_at = 0
    for blob_hash, length in wanted:
        _check_hash(blob_hash)
        if offset - yielded_at >= BATCH:
            yielded_at = offset
            await trio.lowlevel.checkpoint()
        if type(length) is not int or not 0 <= length <= min(MAX_VALUE, len(data) - offset):
            raise InvalidArgument(f"blob {blob_hash.hex()[:16]} of {length!r} bytes at {offset}")
        blob = bytes(data[offset : offset + length])
        offset += length
        if digest(blob) != blob_hash:
            raise Corrupt(f"blob {blob_hash.hex()[:16]} does not match its hash; send it again")
        blobs.append((blob_hash, blob))
    if offset != len(data):
        raise InvalidArgument(f"{len(data) - offset} bytes of data belong to no blob")
    return blobs


def _check_hash(blob_hash: object) -> None:
    if type(blob_hash) is not bytes or len(blob_hash) != DIGEST_SIZE:
        raise InvalidArgument(f"not a blob hash: {blob_hash!r:.80}")
