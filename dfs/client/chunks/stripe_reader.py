"""Reading erasure-coded chunks.

A range is read from the data fragment that has it, like a range of a replicated chunk. If that
fails or is slow, the same rows of k other fragments are requested too, and the range is decoded
from them (a *degraded read*). The first result wins. Decoded blocks are verified like any others.

A fragment is requested from its home, and during a transition from its old home. All other servers
are asked only if that yields fewer than k fragments.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import trio

from dfs.base.ids import fragment_id, rows_of
from dfs.chunks import fragments
from dfs.chunks.fragments import FragmentRows
from dfs.chunks.header import BLOCK, block_count, first_block
from dfs.client.chunks.damage import damage_in
from dfs.client.chunks.read_race import FragmentDetour
from dfs.client.chunks.reader import ChunkReader, read_pieces
from dfs.client.chunks.stripe_quorum import require_homes, stripe_scheme
from dfs.cluster import chunk_replicas
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.env import Buffer
from dfs.errors import Corrupt, DfsError, InvalidArgument, NoQuorum, NotFound
from dfs.rpc.peers import PeerRecords
from dfs.system.scheduling.threads import Offload


class StripeReader:
    """Reads stripes through a `ChunkReader`, and raises the same errors."""

    def __init__(
        self,
        reader: ChunkReader,
        get_map: Callable[[], ClusterMap],
        unresponsive: PeerRecords,
        offload: Offload,
        *,
        hedges: bool = True,
    ) -> None:
        """Without `hedges`, further fragments are requested only after a request has failed."""
        self.degraded_reads = 0
        self._hedges = hedges
        self._reader = reader
        self._get_map = get_map
        self._peers = unresponsive
        self._offload = offload

    def read_nowait(self, stripe_id: bytes, offset: int, length: int) -> Buffer | None:
        """COMPAT(0.6): return None, which means that the caller must use `read`."""
        return None

    async def read(self, stripe_id: bytes, offset: int, length: int) -> Buffer:
        """Return the verified plain bytes `[offset, offset + length)`."""
        parts = _parts(stripe_id, offset, length)
        await require_homes(self._get_map, stripe_id)
        if len(parts) == 1:
            return await self._read_part(stripe_id, *parts[0])
        reads = [partial(self._read_part, stripe_id, *part) for part in parts]
        return await read_pieces(reads, length)

    async def read_encoded(self, stripe_id: bytes) -> Buffer:
        """The verified whole chunk that was split into this stripe."""
        await require_homes(self._get_map, stripe_id)
        search = _Search(stripe_id, range(rows_of(stripe_id)))
        await self._run(search)
        self.degraded_reads += not search.known.keys() >= set(range(search.scheme.k))
        encoded: bytes = await self._offload(fragments.join, search.known)
        return encoded

    async def _read_part(self, stripe_id: bytes, index: int, offset: int, length: int) -> Buffer:
        """Read a range that lies within data fragment `index`."""
        first = index * rows_of(stripe_id)
        rows = range(offset // BLOCK - first, block_count(offset + length) - first)
        direct = partial(self._reader.read, fragment_id(stripe_id, index), offset, length)
        search = _Search(stripe_id, rows, index, direct)
        await self._run(search)
        if search.plain is not None:
            return search.plain

        def decode() -> Buffer:
            header, blocks = fragments.recover(search.known, index)
            header.check_range(offset, length)
            header.sealer = self._reader.sealer
            return header.range(offset, length, b"".join(blocks))

        self.degraded_reads += 1
        plain: Buffer = await self._offload(decode)
        return plain

    async def _run(self, search: _Search) -> None:
        """Request fragments until the search is complete, or raise."""
        servers = chunk_replicas.replicas_of(self._get_map(), search.stripe_id)
        avoided = [*map(self._avoids, servers)]
        search.queue += sorted(range(len(servers)), key=lambda i: (avoided[i], i != search.index))
        async with trio.open_nursery() as nursery:
            while not search.complete and not search.invalid and (search.queue or search.running):
                while search.queue and search.needs_more():
                    index = search.queue.popleft()
                    search.running.add(index)
                    detour = search.detour(index, servers) if self._hedges else None
                    nursery.start_soon(self._request, search, index, detour)
                await search.changed.wait()
                search.changed = trio.Event()
            nursery.cancel_scope.cancel()
        if not search.complete:
            raise search.invalid or search.error()

    def _avoids(self, node: int) -> bool:
        return self._peers.avoids(CHUNK, node) or self._reader.short_circuit.is_hung(node)

    async def _request(self, search: _Search, index: int, detour: FragmentDetour | None) -> None:
        """Request one fragment: first from its homes, and the second time from all servers."""
        again = index in search.errors
        try:
            if search.direct and index == search.index and not again:
                search.plain = await (search.direct(detour) if detour else search.direct())
            else:
                chunk_id = fragment_id(search.stripe_id, index)
                rows = search.rows
                first = first_block(search.scheme, rows_of(chunk_id), index) + rows.start
                fetch = partial(self._reader.fetch, detour=detour) if detour else self._reader.fetch
                search.known[index] = await fetch(
                    chunk_id,
                    first,
                    len(rows),
                    lambda answer: self._offload(FragmentRows, answer, chunk_id, rows),
                    everywhere=again,
                )
        except InvalidArgument as e:
            search.invalid = e
        except DfsError as e:
            # A server quarantines a corrupt fragment, so the second error would hide the cause.
            if not isinstance(search.errors.get(index), Corrupt):
                search.errors[index] = e
            if not again and index not in search.sought_everywhere:
                search.queue.append(index)
        else:
            search.errors.pop(index, None)
        search.running.discard(index)
        search.slow.discard(index)
        search.changed.set()


class _Search:
    """The search for some rows of any k fragments, or of fragment `index`, which `direct` reads."""

    def __init__(
        self,
        stripe_id: bytes,
        rows: range,
        index: int | None = None,
        direct: Callable[..., Awaitable[Buffer]] | None = None,
    ) -> None:
        self.stripe_id = stripe_id
        self.scheme = stripe_scheme(stripe_id)
        self.rows = rows
        self.index = index
        self.direct = direct
        self.queue: deque[int] = deque()  # the fragments to request next
        self.running: set[int] = set()
        self.slow: set[int] = set()  # running, but no longer counted on
        self.sought_everywhere: set[int] = set()  # already during their first request
        self.standstill = 0.0  # seconds; requests that replace a slow one share its deadline
        self.plain: Buffer | None = None  # the result of `direct`
        self.known: dict[int, FragmentRows] = {}
        self.errors: dict[int, DfsError] = {}
        self.invalid: InvalidArgument | None = None  # the range is outside the chunk
        self.changed = trio.Event()

    @property
    def complete(self) -> bool:
        """Whether the read can be served."""
        return self.plain is not None or self._suffice(set(self.known))

    def needs_more(self) -> bool:
        """Whether the requests that are on time cannot complete the search."""
        return not self._suffice(self.known.keys() | (self.running - self.slow))

    def detour(self, index: int, servers: Sequence[int]) -> FragmentDetour:
        """Return the way to do without a fragment whose request lags."""

        def take(standstill: float) -> None:
            self.standstill = standstill
            self.slow.add(index)
            self.changed.set()

        return FragmentDetour(
            nodes=[node for node in servers if node != servers[index]],
            cost=self.scheme.k if index == self.index else 1,
            is_hedge=bool(self.slow),
            standstill=self.standstill,
            take=take,
            on_wide_search=partial(self.sought_everywhere.add, index),
        )

    def _suffice(self, indexes: set[int]) -> bool:
        return self.index in indexes or len(indexes) >= self.scheme.k

    def error(self) -> DfsError:
        """`NoQuorum` if unresponsive servers may have what is missing; otherwise data is lost."""
        reasons = "; ".join(str(e) for _, e in sorted(self.errors.items()))
        text = (
            f"chunk {self.stripe_id.hex()[:16]} cannot be read: it needs {self.scheme.k} of its "
            f"{self.scheme} fragments, and has {len(self.known)}; {reasons}"
        )
        unknown = {i for i, e in self.errors.items() if not isinstance(e, NotFound | Corrupt)}
        damage = damage_in(self.errors.values())
        if self._suffice(self.known.keys() | unknown):
            return NoQuorum(text, *damage)
        corrupt = any(isinstance(e, Corrupt) for e in self.errors.values())
        return Corrupt(text, *damage) if corrupt else NotFound(text, *damage)


def _parts(stripe_id: bytes, offset: int, length: int) -> list[tuple[int, int, int]]:
    """Cut a range into (fragment index, offset, length). Raises `InvalidArgument`."""
    span = rows_of(stripe_id) * BLOCK
    end = offset + length
    if not 0 <= offset <= end <= span * stripe_scheme(stripe_id).k:
        raise InvalidArgument(f"bytes {offset}+{length} are outside chunk {stripe_id.hex()[:16]}")
    parts = []
    while offset < end:
        size = min(end - offset, span - offset % span)
        parts.append((offset // span, offset, size))
        offset += size
    return parts
