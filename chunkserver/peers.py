"""The other chunkservers, as the workers of one see them."""

from collections.abc import Callable, Iterable
from typing import Any

from dfs.base.hashing import PARTITIONS
from dfs.chunks import format as chunks
from dfs.cluster import chunk_replicas
from dfs.cluster.address import is_nowhere
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.env import Buffer, Buffers, Env, Priority
from dfs.errors import Corrupt, DeadlineExceeded, DfsError, NoQuorum, NotFound

TIMEOUT = 10.0
BACKOFF = 60.0  # seconds for which a server that did not answer in time is not asked for chunks


class FetchedChunk:
    """A verified encoded chunk from another server."""

    __slots__ = ("data", "plain", "source", "stamp")

    def __init__(self, data: Buffer, plain: int, stamp: int, source: int) -> None:
        """Keep what `ChunkPeers.fetch` got."""
        self.data = data
        self.plain = plain
        self.stamp = stamp
        self.source = source


class ChunkPeers:
    """Calls to the other chunkservers of the map, in the background class of traffic."""

    def __init__(self, env: Env, number: int, get_map: Callable[[], ClusterMap]) -> None:
        """`number` is our own."""
        self._env = env
        self.number = number
        self._get_map = get_map
        self._flags: dict[int, tuple[int, bytes]] = {}  # number of copies -> (epoch, flags)
        self._mute: dict[int, float] = {}  # server -> until when it is left alone

    def map(self) -> ClusterMap:
        """The newest map known here."""
        return self._get_map()

    def own_partitions(self, copies: int = 0) -> bytes:
        """A flag per partition: 1 if we are a home of its chunks that ask for so many copies."""
        m = self._get_map()
        epoch, flags = self._flags.get(copies, (0, b""))
        if epoch != m.epoch:
            flags = bytes(
                self.number in chunk_replicas.partition_replicas(m, p, copies)
                for p in range(PARTITIONS)
            )
            self._flags[copies] = (m.epoch, flags)
        return flags

    def replicas(self, partition: int, copies: int) -> tuple[int, ...]:
        """The homes of chunks that ask for so many copies, perhaps with ourselves among them."""
        return chunk_replicas.partition_replicas(self._get_map(), partition, copies)

    def is_replica(self, chunk_id: bytes) -> bool:
        """Whether a chunk belongs here."""
        return self.number in chunk_replicas.replicas_of(self._get_map(), chunk_id)

    def others(self, chunk_id: bytes) -> list[int]:
        """Where a chunk may be: the other homes, then the fallbacks in their order."""
        homes, rest = chunk_replicas.preference(self._get_map(), chunk_id)
        return [n for n in (*homes, *rest) if n != self.number]

    def numbers(self) -> list[int]:
        """All other chunkservers."""
        return [n.number for n in self._get_map().nodes if n.chunk_addr and n.number != self.number]

    async def call(
        self, number: int, method: str, args: tuple[Any, ...] = (), data: Buffers = b""
    ) -> tuple[Any, Buffer]:
        """Call a peer; raises what `Rpc.call` raises."""
        return await self._env.rpc.call(
            self._get_map().address(CHUNK, number),
            method,
            args,
            data,
            timeout=TIMEOUT,
            priority=Priority.BACKGROUND,
        )

    async def fetch(self, chunk_id: bytes, sources: Iterable[int] | None = None) -> FetchedChunk:
        """A verified copy from the first of `sources` (default: everybody) that has a good one.

        A bad copy is reported to its holder.  Raises `NotFound` when everybody answered that it has
        none, else `NoQuorum` with what each said; details: the numbers of those that may have one.
        A server whose address was taken over by its replacement is gone, and not asked; one that is
        mute costs its deadline once, not once for every chunk, unless `sources` names it.
        """
        name = self._get_map().name_of
        said: list[str] = []
        doubt: list[int] = []
        for number in self.others(chunk_id) if sources is None else sources:
            if is_nowhere(self._get_map().address(CHUNK, number)):
                said.append(f"{name(number)}: replaced")
                continue
            if sources is None and self._mute.get(number, 0.0) > self._env.clock.monotonic():
                doubt.append(number)
                said.append(f"{name(number)}: did not answer a moment ago")
                continue
            try:
                (_, stamp), data = await self.call(number, "chunk.get", (chunk_id, 0, -1))
                header = await self._env.disk.run(chunks.verify, data, chunk_id)
            except NotFound:
                said.append(f"{name(number)}: absent")
            except Corrupt as e:
                doubt.append(number)
                said.append(f"{name(number)}: {e}")
                address = self._get_map().address(CHUNK, number)
                self._env.rpc.cast(address, "chunk.report", (chunk_id,), priority=Priority.NORMAL)
            except DfsError as e:
                if isinstance(e, DeadlineExceeded):
                    self._mute[number] = self._env.clock.monotonic() + BACKOFF
                doubt.append(number)
                said.append(f"{name(number)}: {e}")
            else:
                return FetchedChunk(data, header.length, stamp, number)
        text = (
            f"no good replica of chunk {chunk_id.hex()[:16]}: {'; '.join(said) or 'no other node'}"
        )
        raise NoQuorum(text, *doubt) if doubt else NotFound(text)
