"""Copies of chunks: counting the good ones, and waiting until servers have made missing ones.

Each server verifies its own copy, block by block against the chunk's id (`chunk.report`), so no
data crosses the network.  A copy found bad is quarantined, and a bad or missing one is fetched from
another server by the one that should have it: whoever asks here has begun the repair by that.
"""

from collections.abc import Callable, Iterable, Iterator

import trio

from dfs.client.connect import Cluster
from dfs.cluster import chunk_replicas
from dfs.cluster.map import CHUNK
from dfs.errors import DfsError

AT_ONCE = 8  # chunks being verified at a time
LOCATED = 1000  # chunks that a server looks up in one request
TIMEOUT = 60.0  # seconds; a server reads and hashes up to 4 MiB for each
AGAIN = 1.0  # seconds between looks at copies that are being made
PATIENCE = 30.0  # seconds without any progress after which no more is expected

GOOD = "ok"
ABSENT = ("absent", "quarantined")  # a server's word that it has none

Progress = Callable[[str, int, int], None]  # (what, done, total)


class ChunkReplicas:
    """What the servers say of one chunk: node number -> "ok", "absent", "quarantined", or why not.

    `homes` should have it; `others` are asked only when no home has a good one.
    """

    __slots__ = ("others", "replicas")

    def __init__(self, homes: dict[int, str], others: dict[int, str]) -> None:
        """As the servers answered."""
        self.replicas = homes
        self.others = others

    @property
    def good(self) -> int:
        """Good copies where they belong."""
        return sum(state == GOOD for state in self.replicas.values())

    @property
    def lost(self) -> bool:
        """Whether nobody has a good copy, as far as anybody answers."""
        return not self.good and GOOD not in self.others.values()

    @property
    def repairable(self) -> bool:
        """Whether a server that answers has none, and somebody has one that it can fetch."""
        return not self.lost and any(state in ABSENT for state in self.replicas.values())

    def unresponsive(self) -> list[int]:
        """Servers that may have a copy: they did not answer."""
        said = {**self.replicas, **self.others}
        return [n for n, state in said.items() if state != GOOD and state not in ABSENT]


async def check_replicas(
    cluster: Cluster, chunks: Iterable[bytes], progress: Progress | None = None
) -> dict[bytes, ChunkReplicas]:
    """What the servers say of each chunk."""
    wanted = sorted(chunks)
    found: dict[bytes, ChunkReplicas] = {}

    async def worker(pending: Iterator[bytes]) -> None:
        for chunk_id in pending:
            found[chunk_id] = await _ask_all(cluster, chunk_id)
            if progress is not None:
                progress("chunks", len(found), len(wanted))

    pending = iter(wanted)
    async with trio.open_nursery() as nursery:
        for _ in range(AT_ONCE):
            nursery.start_soon(worker, pending)
    return found


async def find_missing(cluster: Cluster, chunks: Iterable[bytes]) -> dict[bytes, tuple[int, ...]]:
    """Those that no server which answers holds -> the numbers of the servers that do not answer.

    Servers look into their indexes, a thousand chunks at a time, and read nothing.  Most chunks are
    found at the first home; only those that no home has are asked for everywhere.
    """
    node_map = cluster.get_map()
    left = dict.fromkeys(sorted(chunks))
    silent: set[int] = set()

    async def ask(number: int, wanted: list[bytes]) -> None:
        address = node_map.address(CHUNK, number)
        for start in range(0, len(wanted), LOCATED):
            part = tuple(wanted[start : start + LOCATED])
            if number in silent:
                return
            try:
                (_, places), _ = await cluster.rpc.call(
                    address, "chunk.locate", (part,), timeout=TIMEOUT
                )
            except DfsError:
                silent.add(number)
                return
            for chunk_id, place in zip(part, places, strict=True):
                if place is not None:
                    left.pop(chunk_id, None)

    async def ask_all(wanted: dict[int, list[bytes]]) -> None:
        async with trio.open_nursery() as nursery:
            for number, part in wanted.items():
                nursery.start_soon(ask, number, part)

    turn = 0
    while True:
        first: dict[int, list[bytes]] = {}
        for chunk_id in left:
            for home in chunk_replicas.replicas_of(node_map, chunk_id)[turn : turn + 1]:
                first.setdefault(home, []).append(chunk_id)
        if not first:
            break
        await ask_all(first)
        turn += 1
    if left:
        everybody = [n.number for n in node_map.nodes if n.chunk_addr]
        await ask_all({number: list(left) for number in everybody if number not in silent})
    return dict.fromkeys(left, tuple(sorted(silent)))


async def wait_repaired(
    cluster: Cluster, chunks: Iterable[bytes], *, patience: float = PATIENCE
) -> dict[bytes, ChunkReplicas]:
    """Wait until each home that answers has a good copy; returns what the servers said last.

    Gives up what has no good copy anywhere, and the rest when nothing got better for `patience`
    seconds.
    """
    found = await check_replicas(cluster, chunks)
    best, since = -1, trio.current_time()
    while True:
        left = [chunk_id for chunk_id, copies in found.items() if copies.repairable]
        good = sum(copies.good for copies in found.values())
        if good > best:
            best, since = good, trio.current_time()
        if not left or trio.current_time() - since >= patience:
            return found
        await trio.sleep(AGAIN)
        found.update(await check_replicas(cluster, left))


async def _ask_all(cluster: Cluster, chunk_id: bytes) -> ChunkReplicas:
    node_map = cluster.get_map()
    homes = chunk_replicas.replicas_of(node_map, chunk_id)
    copies = ChunkReplicas({n: await _ask(cluster, n, chunk_id) for n in homes}, {})
    if not copies.good:
        numbers = [n.number for n in node_map.nodes if n.chunk_addr and n.number not in homes]
        copies.others = {n: await _ask(cluster, n, chunk_id) for n in numbers}
    return copies


async def _ask(cluster: Cluster, number: int, chunk_id: bytes) -> str:
    node_map = cluster.get_map()
    try:
        (state,), _ = await cluster.rpc.call(
            node_map.address(CHUNK, number),
            "chunk.report",
            (chunk_id,),
            timeout=TIMEOUT,
            epoch=node_map.epoch,
        )
    except DfsError as e:
        return f"unknown ({e})"
    return str(state)
