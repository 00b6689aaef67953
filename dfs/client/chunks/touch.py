"""Touching chunks: servers renew their copies as if the chunks had just been put.

Data that the cluster already has then need not be sent again, and a commit can still reference
chunks that have waited for a long time.
"""

from collections.abc import Callable, Iterable

import trio

from dfs.base.clock import Clock
from dfs.base.gc_epochs import gc_cycle_of, gc_epoch_of
from dfs.base.ids import scheme_of, stored_ids
from dfs.client.chunks.reader import learn_map
from dfs.client.chunks.stripe_quorum import StripeQuorum
from dfs.client.scheduler.transfer import REQUEST_TIMEOUT
from dfs.cluster import chunk_replicas
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.env import Buffer, Rpc
from dfs.errors import DfsError, UnknownMethod
from dfs.rpc import calls
from dfs.rpc.peers import peers_of
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method
from dfs.wire.methods import chunk_rpc
from dfs.wire.methods.chunk_rpc import ChunkReuseRequest, ChunkTouchReply, ChunkTouchRequest

REPLY_TIMEOUT = 2.0  # least seconds without a reply after which the remaining servers are given up
GRACE = 0.1  # the same if their replies could only improve the GC epoch

_TouchAnswer = tuple[ChunkTouchReply, Buffer] | DfsError


class ChunkTouch:
    """One touch request to all replicas of some chunks; see `ChunkClient.renew`."""

    def __init__(
        self,
        rpc: Rpc,
        get_map: Callable[[], ClusterMap],
        clock: Clock,
        quorum: Callable[[ClusterMap, bytes], int],
        *,
        least: int,
        stripe_quorum: type[StripeQuorum] = StripeQuorum,
        verify: bool = False,
    ) -> None:
        self._verify = verify
        self._rpc = rpc
        self._get_map = get_map
        self._clock = clock
        self._quorum = quorum
        self._stripe_quorum = stripe_quorum
        self._least = gc_cycle_of(least)
        self._peers = peers_of(rpc, clock)
        self._gc_cycles: dict[bytes, list[int]] = {}  # of the copies of each chunk or fragment
        self._pending: dict[int, tuple[bytes, ...]] = {}  # server -> chunks, until it replies
        self._replied = trio.Event()

    async def ask(self, ids: Iterable[bytes]) -> list[int]:
        """Return the GC epoch that W copies of each chunk have, or -1 if fewer servers have it."""
        wanted = list(ids)
        cluster = self._get_map()
        self._gc_cycles = {stored: [] for chunk_id in wanted for stored in stored_ids(chunk_id)}
        by_node: dict[int, list[bytes]] = {}
        for chunk_id in self._gc_cycles:
            for node in chunk_replicas.replicas_of(cluster, chunk_id):
                by_node.setdefault(node, []).append(chunk_id)
        self._pending = {node: tuple(asked) for node, asked in by_node.items()}
        for node in [*self._pending]:
            self._send(cluster, node, verify=self._verify)
        await self._wait(cluster, wanted)
        return [self._gc_epoch(cluster, chunk_id, self._gc_cycles) for chunk_id in wanted]

    def _send(self, cluster: ClusterMap, node: int, *, verify: bool) -> None:
        def on_reply(answer: _TouchAnswer) -> None:
            if verify and isinstance(answer, UnknownMethod):  # COMPAT(0.4)
                self._send(cluster, node, verify=False)
            else:
                self._answered(node, answer)

        def send[RequestT: WireTuple](
            method: Method[RequestT, ChunkTouchReply], request: RequestT
        ) -> None:
            calls.call_with_callback(
                self._rpc,
                cluster.address(CHUNK, node),
                method,
                request,
                timeout=REQUEST_TIMEOUT,
                on_reply=on_reply,
                epoch=cluster.epoch,
            )

        chunk_ids = self._pending[node]
        stamp = self._clock.time_ns()
        if verify:
            send(chunk_rpc.REUSE, ChunkReuseRequest(chunk_ids, stamp))
        else:
            send(chunk_rpc.TOUCH, ChunkTouchRequest(chunk_ids, stamp=stamp))

    def _answered(self, node: int, answer: _TouchAnswer) -> None:
        asked = self._pending.pop(node)
        if isinstance(answer, DfsError):
            learn_map(self._get_map, answer)
        else:
            self._peers.answered(CHUNK, node)
            reply, _ = answer
            cycle = self._least if reply.cycle is None else reply.cycle  # COMPAT(0.1)
            for chunk_id, has in zip(asked, reply.renewed, strict=True):
                if has:
                    self._gc_cycles[chunk_id].append(cycle)
        self._replied.set()

    async def _wait(self, cluster: ClusterMap, wanted: list[bytes]) -> None:
        """Wait for all replies, except from servers that are unresponsive while others reply.

        If the replies so far were slow, the link or all disks are busy. The remaining servers then
        get more time, because giving them up would mean sending the chunks.
        """
        began = self._clock.monotonic()
        asked = len(self._pending)
        avoids = self._peers.avoids
        while self._pending and (
            len(self._pending) == asked or not all(avoids(CHUNK, node) for node in self._pending)
        ):
            undecided = self._is_undecided(cluster, wanted)
            patience = max(REPLY_TIMEOUT, 2 * (self._clock.monotonic() - began))
            with trio.move_on_after(patience if undecided else GRACE) as scope:
                await self._replied.wait()
            if scope.cancelled_caught and len(self._pending) < asked:
                for node in self._pending:
                    self._peers.failed(CHUNK, node)
            self._replied = trio.Event()

    def _is_undecided(self, cluster: ClusterMap, wanted: list[bytes]) -> bool:
        """Whether the missing replies could change which chunks must be put."""
        at_best = {stored_id: [*cycles] for stored_id, cycles in self._gc_cycles.items()}
        for asked in self._pending.values():
            for stored_id in asked:
                at_best[stored_id].append(self._least)
        least = gc_epoch_of(self._least) if self._least else 0
        return any(
            self._gc_epoch(cluster, chunk_id, self._gc_cycles)
            < least
            <= self._gc_epoch(cluster, chunk_id, at_best)
            for chunk_id in wanted
        )

    def _gc_epoch(self, cluster: ClusterMap, chunk_id: bytes, found: dict[bytes, list[int]]) -> int:
        """The GC epoch that a quorum has according to `found`, or -1."""
        if scheme_of(chunk_id):
            held = {i: found[f][0] for i, f in enumerate(stored_ids(chunk_id)) if found[f]}
            return self._stripe_quorum(cluster, chunk_id).gc_epoch(held)
        cycles = sorted(found[chunk_id], reverse=True)
        quorum = self._quorum(cluster, chunk_id)
        if len(cycles) < quorum:
            return -1
        return gc_epoch_of(cycles[quorum - 1]) if cycles[quorum - 1] else 0
