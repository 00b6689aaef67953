"""Touching chunks: servers that have them make them as young as if they were put now.

So data that the cluster has need not be sent again, and what waited long for its commit may still
be named in it.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import trio

from dfs.base.clock import Clock
from dfs.base.gc_epochs import gc_cycle_of, gc_epoch_of
from dfs.client.chunks.reader import learn_map
from dfs.cluster import chunk_replicas
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.env import Buffer, Rpc
from dfs.errors import DfsError
from dfs.rpc.unresponsive import unresponsive_nodes_of

TIMEOUT = 20.0
PATIENCE = 2.0  # seconds without an answer after which the silent servers are not waited for
GRACE = 0.1  # the same when they could only tell a newer stamp


class ChunkTouch:
    """One question to all servers that may have some chunks; see `ChunkClient.renew`."""

    def __init__(
        self,
        rpc: Rpc,
        get_map: Callable[[], ClusterMap],
        clock: Clock,
        quorum: Callable[[ClusterMap, bytes], int],
        *,
        least: int,
    ) -> None:
        """Nobody is asked before `ask`."""
        self._rpc = rpc
        self._get_map = get_map
        self._clock = clock
        self._quorum = quorum
        self._least = gc_cycle_of(least)
        self._silence = unresponsive_nodes_of(rpc, clock)
        self._rounds: dict[bytes, list[int]] = {}  # of the servers that have each chunk
        self._left: dict[int, tuple[bytes, ...]] = {}  # who has not answered -> what he was asked
        self._news = trio.Event()

    async def ask(self, ids: Iterable[bytes]) -> list[int]:
        """The stamp that W copies of each have at least; -1 if fewer servers say that they do."""
        wanted, cluster = list(ids), self._get_map()
        self._rounds = {chunk_id: [] for chunk_id in wanted}
        by_node: dict[int, list[bytes]] = {}
        for chunk_id in self._rounds:
            for node in chunk_replicas.replicas_of(cluster, chunk_id):
                by_node.setdefault(node, []).append(chunk_id)
        self._left = {node: tuple(asked) for node, asked in by_node.items()}
        stamp = self._clock.time_ns()
        for node, asked in [*self._left.items()]:
            self._rpc.request(
                cluster.address(CHUNK, node),
                "chunk.touch",
                (asked, stamp),
                timeout=TIMEOUT,
                on_reply=partial(self._answered, node),
                epoch=cluster.epoch,
            )
        quorums = {chunk_id: self._quorum(cluster, chunk_id) for chunk_id in self._rounds}
        await self._wait(quorums)
        return [self._stamp(chunk_id, quorums[chunk_id]) for chunk_id in wanted]

    def _answered(self, node: int, answer: tuple[Any, Buffer] | DfsError) -> None:
        asked = self._left.pop(node)
        if isinstance(answer, DfsError):
            learn_map(self._get_map, answer)
        else:
            self._silence.answered(CHUNK, node)
            yes, *known = answer[0]
            for chunk_id, has in zip(asked, yes, strict=True):
                if has:
                    self._rounds[chunk_id].append(known[0] if known else self._least)
        self._news.set()

    async def _wait(self, quorums: dict[bytes, int]) -> None:
        """Until all have answered, but for those that are silent while others answer."""
        asked = len(self._left)
        avoids = self._silence.avoids
        while self._left and (
            len(self._left) == asked or not all(avoids(CHUNK, node) for node in self._left)
        ):
            open_ = self._is_open(quorums)
            with trio.move_on_after(PATIENCE if open_ else GRACE) as scope:
                await self._news.wait()
            if scope.cancelled_caught and len(self._left) < asked:
                for node in self._left:
                    self._silence.failed(CHUNK, node)
            self._news = trio.Event()

    def _is_open(self, quorums: dict[bytes, int]) -> bool:
        """Whether those that have not answered could change which chunks must be put."""
        may: dict[bytes, int] = {}
        for asked in self._left.values():
            for chunk_id in asked:
                may[chunk_id] = may.get(chunk_id, 0) + 1
        for chunk_id, more in may.items():
            have = sum(known >= self._least for known in self._rounds[chunk_id])
            if have < quorums[chunk_id] <= have + more:
                return True
        return False

    def _stamp(self, chunk_id: bytes, quorum: int) -> int:
        rounds: Sequence[int] = sorted(self._rounds[chunk_id], reverse=True)
        if len(rounds) < quorum:
            return -1
        return gc_epoch_of(rounds[quorum - 1]) if rounds[quorum - 1] else 0
