"""One round of `chunk.sync`, which proves that acknowledged puts are durable."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

import trio

from dfs.client.chunks.put import ChunkPut
from dfs.client.scheduler.lane import MAX_SILENCE, Lane
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.env import Buffer, Priority
from dfs.errors import DfsError
from dfs.wire.methods import chunk_rpc
from dfs.wire.methods.chunk_rpc import ChunkSyncReply

if TYPE_CHECKING:
    from dfs.client.scheduler.transfer import TransferLeg

RunIds = dict[int, int]  # by node


class ChunkBarrier:
    """Asks the servers that have acknowledged some puts to sync. Barriers are independent."""

    def __init__(
        self, puts: Sequence[ChunkPut], provers: Callable[[RunIds, RunIds], list[int]]
    ) -> None:
        """`provers` is `ChunkClient.provers`."""
        self.waited = 0.0  # seconds for which servers were silent when `run` returned
        # The replies cover only the acknowledgements that arrived before the requests.
        self._acks = {put: put.holders() for put in puts}
        self._provers = provers
        self._runs: RunIds = {}
        self._pending: dict[int, TransferLeg] = {}
        self._has_prompt_reply = False

    async def run(self, lane: Lane, cluster: ClusterMap) -> None:
        """Return when every put is proven, or when the missing replies are overdue.

        Later replies still count for `proves`.
        """
        members = {node.number for node in cluster.nodes}  # removed nodes do not count
        with await lane.admit(0) as transfer:
            for node in sorted({n for acks in self._acks.values() for n in acks} & members):
                self._pending[node] = transfer.send(
                    cluster.address(CHUNK, node),
                    chunk_rpc.SYNC,
                    (),
                    on_reply=partial(self._answered, node),
                    priority=Priority.NORMAL,
                )
            while not all(map(self.proves, self._acks)) and self._expects_reply(lane):
                await transfer.wait()
        self.waited = max([leg.idle for leg in self._pending.values()], default=0.0)

    def proves(self, put: ChunkPut) -> bool:
        """Whether a write quorum has synced the chunk."""
        return put.is_quorum(self._provers(self._acks[put], self._runs))

    def holders(self, put: ChunkPut) -> RunIds:
        """The servers that have acknowledged the put by now, except those that have restarted."""
        return {n: run for n, run in put.holders().items() if self._runs.get(n, run) == run}

    def _expects_reply(self, lane: Lane) -> bool:
        """Servers get more time if none was prompt, because all disks may be busy."""
        legs = self._pending.values()
        if self._has_prompt_reply:
            return any(leg.idle < lane.patience for leg in legs)
        recently = trio.current_time() - MAX_SILENCE
        return any(leg.idle < 2 * lane.patience or leg.advanced_at > recently for leg in legs)

    def _answered(self, node: int, answer: tuple[ChunkSyncReply, Buffer] | DfsError) -> None:
        leg = self._pending.pop(node)
        if not isinstance(answer, DfsError):
            reply, _ = answer
            self._runs[node] = reply.run
            self._has_prompt_reply |= not leg.stalled
