"""Simple readers of tree nodes and chunks for the programs of `scenario_sweep`."""

from collections.abc import Iterable, Sequence
from functools import partial

from dfs.base.hashing import digest, partition_of
from dfs.client.chunks.reader import ChunkReader
from dfs.cluster.map import CHUNK, METADATA
from dfs.env import Buffer
from dfs.errors import DfsError, NoQuorum, NotFound
from dfs.testing.gc.fast_loop import Event, sleep
from dfs.testing.gc.model_cluster import NODES, WAY, Answer, SweepCluster, SweepNetwork


class SweepBlobs:
    """One program's access to tree nodes; see `dfs.client.connect.BlobSource`."""

    def __init__(self, cluster: SweepCluster) -> None:
        self._cluster = cluster
        self._rpc = SweepNetwork(cluster)

    async def get_many(self, hashes: Iterable[bytes], *, timeout: float = 10) -> dict[bytes, bytes]:
        del timeout
        cluster = self._cluster
        await sleep(cluster.random.random() * WAY)
        found: dict[bytes, bytes] = {}
        for name in hashes:
            for server in cluster.metadata:
                if server.up and (blob := server.blobs.get(name)) is not None:
                    found[name] = blob
                    break
            else:
                if all(server.up for server in cluster.metadata):
                    raise NotFound(f"blob {name.hex()[:16]} is nowhere", name)
                raise NoQuorum(f"blob {name.hex()[:16]} was not found")
        return found

    async def put_many(self, blobs: Sequence[bytes], *, timeout: float = 10) -> list[bytes]:
        cluster = self._cluster
        names = [digest(blob) for blob in blobs]
        todo = dict(zip(names, blobs, strict=True))
        cluster.made.update(todo)
        for _ in range(3):
            todo = await self._put(todo, timeout / 3) if todo else todo
        if todo:
            raise NoQuorum(f"{len(todo)} blobs are on too few nodes")
        return names

    async def _put(self, blobs: dict[bytes, bytes], timeout: float) -> dict[bytes, bytes]:
        """Send the blobs to all replicas, and return those that lack a quorum."""
        current = self._cluster.map
        sets = {name: current.write_sets(METADATA, partition_of(name)) for name in blobs}
        held: dict[bytes, set[int]] = {name: set() for name in blobs}
        done = Event()
        left = NODES

        def lacking() -> dict[bytes, bytes]:
            few = [n for n in blobs if any(len(held[n] & {*row}) < current.w for row in sets[n])]
            return {name: blobs[name] for name in few}

        def answered(node: int, wanted: Sequence[bytes], answer: Answer) -> None:
            nonlocal left
            left -= 1
            if not isinstance(answer, DfsError):
                for name in wanted:
                    held[name].add(node)
            if not left or not lacking():
                done.set()

        for node in range(1, NODES + 1):
            wanted = [name for name in blobs if any(node in row for row in sets[name])]
            if not wanted:
                left -= 1
                continue
            self._rpc.request(
                current.address(METADATA, node),
                "blob.put",
                (tuple((name, len(blobs[name])) for name in wanted),),
                [blobs[name] for name in wanted],
                timeout=timeout,
                on_reply=partial(answered, node, wanted),
                epoch=current.epoch,
            )
        await done.wait()
        return lacking()


class SweepReader(ChunkReader):
    """Reads a chunk from any server that has it, without hedging."""

    async def read(
        self, chunk_id: bytes, offset: int, length: int, detour: object = None
    ) -> Buffer:
        failed: DfsError | None = None
        cluster = self._get_map()
        for node in cluster.preference(CHUNK, partition_of(chunk_id)):
            try:
                _, data = await self._rpc.call(
                    cluster.address(CHUNK, node), "chunk.get", (chunk_id, 0, -1), timeout=5
                )
            except NotFound:
                continue
            except DfsError as e:
                failed = e
            else:
                return await self._verified(data, chunk_id, offset, length)
        raise NoQuorum(f"{failed}") if failed else NotFound(f"chunk {chunk_id.hex()} is gone")
