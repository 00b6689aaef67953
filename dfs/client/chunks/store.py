"""The interface between the data path and the chunk client, which tests replace with a fake."""

import contextlib
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from itertools import accumulate
from typing import Protocol, runtime_checkable

import trio

from dfs.base.codec import Buffer
from dfs.base.ids import Scheme, is_paged
from dfs.base.overrides import has_parameter
from dfs.chunks.fragments import split
from dfs.env import Buffers
from dfs.errors import InvalidArgument


class PreparedChunk:
    """An immutable chunk that is hashed and encoded, but possibly not sent yet.

    `pieces` are its `length` plain bytes, and `buffers` are its wire format, with the header first.
    They share memory if nothing was compressed.
    """

    __slots__ = ("__weakref__", "buffers", "chunk_id", "length", "pieces", "starts")

    def __init__(
        self, chunk_id: bytes, buffers: Sequence[Buffer], pieces: Sequence[Buffer]
    ) -> None:
        self.chunk_id = chunk_id
        self.buffers = buffers
        self.pieces = [memoryview(p).cast("B") for p in pieces if len(p)]
        self.starts = [0, *accumulate(map(len, self.pieces))]
        self.length = self.starts.pop()

    def read(self, offset: int, length: int) -> Buffer:
        """Return a range of the plain bytes, as a view if possible. Raises `InvalidArgument`."""
        if not 0 <= offset <= offset + length <= self.length:
            raise InvalidArgument(f"bytes {offset}+{length} of a chunk of {self.length} bytes")
        found = slice_pieces(self.pieces, self.starts, offset, length)
        return found[0] if len(found) == 1 else b"".join(found)


class PreparedStripe(PreparedChunk):
    """A chunk that is also split into fragments, which total `size` bytes.

    With a `fallback_id`, a put that cannot store the fragments replicates the chunk instead, and
    changes `chunk_id` to that ID.
    """

    __slots__ = ("fallback_id", "fragments", "size")

    def __init__(
        self,
        scheme: Scheme,
        buffers: Sequence[Buffer],
        pieces: Sequence[Buffer] = (),
        fallback_id: bytes = b"",
    ) -> None:
        """Compute the parity, which takes milliseconds. May run on a thread."""
        stripe_id, self.fragments = split(buffers, scheme)
        super().__init__(stripe_id, buffers, pieces)
        self.fallback_id = fallback_id
        self.size = sum(len(part) for fragment in self.fragments for part in fragment)


def slice_pieces(
    pieces: list[memoryview], starts: list[int], offset: int, length: int
) -> list[memoryview]:
    """Return views of a range of concatenated pieces, which begin at the offsets `starts`."""
    found: list[memoryview] = []
    i = bisect_right(starts, offset) - 1
    while length > 0:
        begin = offset - starts[i]
        found.append(pieces[i][begin : begin + length])
        offset += len(found[-1])
        length -= len(found[-1])
        i += 1
    return found


class ChunkStore(Protocol):
    """Stores chunks by ID. The implementation is `dfs.client.chunks.client.ChunkClient`."""

    threads: int  # how many chunks it can prepare at once
    reserve_shares: list[int]  # one for each task that is `using_reserve`

    @property
    def encrypts(self) -> bool:
        """Whether it has the key of an encrypted volume."""

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None: ...  # noqa: D102 - see the implementation

    async def prepare(self, data: Buffers) -> PreparedChunk:
        """Hash and encode a chunk, so that its ID is known before it is sent.

        Extents that only this client sees may reference the chunk at once. Until the put has ended,
        `read` is served from the result, as long as the caller keeps it. Neither holds for a
        `PreparedStripe`, whose ID is final only after the put.
        """

    async def put_prepared(
        self, prepared: PreparedChunk, *, durable: bool = False, least: int = 0
    ) -> int:
        """Send a prepared chunk to W servers and return its GC epoch. May be repeated on failure.

        The commit that references the chunk must pass that epoch as `oldest` to `Session.transact`,
        or the chunk could be collected first (`dfs.base.gc_epochs`). Before the first GC cycle the
        result is 0, and the commit passes the `Clock.elapsed_ns` of this call instead. Copies with
        an epoch below `least` do not count. A chunk that is put again may have only `buffers`.
        """

    async def renew(self, ids: Iterable[bytes], *, least: int = 0) -> list[int]:
        """Renew chunks and return their GC epochs, or -1 if fewer than W servers have one.

        An epoch means the same as in `put_prepared`, but may be below `least`.
        """

    async def keep_stripe(self, stripe_id: bytes, *, least: int = 0) -> int:
        """Renew at least k fragments of a stripe that was written earlier; return their GC epoch.

        Unlike `renew`, this works while a host is down. Raises the errors of a read or a put.
        """

    async def sync(self) -> None:
        """Make all chunks put so far durable on W servers. See also `sync_chunks`."""

    async def read(self, chunk_id: bytes, offset: int, length: int) -> Buffer:
        """Verified bytes of a chunk."""

    def read_nowait(self, chunk_id: bytes, offset: int, length: int) -> Buffer | None:
        """Return verified bytes if that needs no wait, otherwise None."""

    def statistics(self) -> dict[str, int]:
        """Return counters for metrics and tests."""


def prepare_chunk(store: ChunkStore, data: Buffers, *, paged: bool) -> Awaitable[PreparedChunk]:
    """Like `ChunkStore.prepare`. `paged` suits data that is read at random (`dfs.chunks.pages`).

    The caller must know that the volume may have paged chunks.

    COMPAT(0.5): a program's own store, or its override of `prepare`, knows only the other form.
    """
    prepare: Callable[..., Awaitable[PreparedChunk]] = store.prepare
    return prepare(data, paged=True) if paged and has_parameter(prepare, "paged") else prepare(data)


@runtime_checkable
class _ReadsEncoded(Protocol):
    """A store that also returns chunks as they are stored. COMPAT(0.5): `ChunkStore` need not."""

    async def read_encoded(self, chunk_id: bytes) -> Buffer:
        """Return a verified, whole chunk with its header."""


async def prepare_again(store: ChunkStore, chunk_id: bytes, length: int) -> PreparedChunk:
    """Read a replicated chunk, so that it can be put under the same ID. Raises as `read`."""
    if is_paged(chunk_id) and isinstance(store, _ReadsEncoded):
        # Encoding the plain data anew could compress it differently, which changes this ID.
        return PreparedChunk(chunk_id, [await store.read_encoded(chunk_id)], ())
    data = await store.read(chunk_id, 0, length)
    prepared = await prepare_chunk(store, data, paged=is_paged(chunk_id))
    if prepared.chunk_id != chunk_id:  # the volume's redundancy class has changed
        return PreparedChunk(chunk_id, prepared.buffers, prepared.pieces)
    return prepared


def sync_chunks(store: ChunkStore, ids: Sequence[bytes]) -> Awaitable[None]:
    """Make at least these chunks durable, and no others if the store's `sync` takes `ids`.

    COMPAT(0.5): a program's own store, or its override of `sync`, takes no arguments.
    """
    sync: Callable[..., Awaitable[None]] = store.sync
    return sync(ids=ids) if has_parameter(sync, "ids") else sync()


@contextlib.contextmanager
def using_reserve(store: ChunkStore, share: int) -> Iterator[None]:
    """Let puts use `share` per cent of the reserve of full disks."""
    store.reserve_shares.append(share)
    try:
        yield
    finally:
        store.reserve_shares.remove(share)
