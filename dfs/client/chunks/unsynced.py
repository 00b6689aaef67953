"""The chunks that servers have acknowledged from their page cache, until they are durable.

A barrier asks every server that has acknowledged a put to sync. Each reply contains the server's
`run_id`, which changes on a restart. A server with a new `run_id` may have lost the chunk and does
not count. The client keeps each chunk's buffers until W servers have proven it durable, and sends
it again if needed.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Protocol

import trio

from dfs.base.allowance import MemoryAllowance
from dfs.client.chunks.barrier import ChunkBarrier, RunIds
from dfs.client.chunks.put import ChunkPut, PutSender
from dfs.client.scheduler.lane import Lane
from dfs.errors import DfsError

log = logging.getLogger(__name__)

KEEP = 64 << 20  # unsynced bytes that start a barrier; at twice as many, puts wait for it
KEEP_TIME = 30.0  # seconds after which an unsynced chunk gets a barrier, at most twice as many
PARALLEL_RESENDS = 8  # concurrent puts when a barrier has to send chunks again


class BarrierClient(PutSender, Protocol):
    """The parts of `dfs.client.chunks.client.ChunkClient` that its barriers use."""

    allowance: MemoryAllowance

    def provers(self, acks: RunIds, runs: RunIds) -> list[int]: ...  # noqa: D102 - see the implementation


@dataclass(slots=True)
class _Resend:
    """A barrier's attempt to put a chunk again."""

    ended: trio.Event
    error: DfsError | None = None


class UnsyncedChunks:
    """The puts of one chunk client that await a barrier. Any number of tasks may use it."""

    def __init__(
        self, client: BarrierClient, lane: Lane, send: Callable[[ChunkPut], Awaitable[None]]
    ) -> None:
        """`send` runs a put until it has its quorum."""
        self.size = 0  # bytes
        self._client = client
        self._lane = lane
        self._send = send
        self._puts: dict[bytes, ChunkPut] = {}  # by chunk ID
        self._resending: dict[ChunkPut, _Resend] = {}
        self._nursery: trio.Nursery | None = None
        self._syncing_in_background = False
        self._watches_age = False
        self._syncs = self._reputs = 0

    def start(self, nursery: trio.Nursery) -> None:
        """Allow barriers in the background, which run in this nursery."""
        self._nursery = nursery

    async def keep(self, put: ChunkPut) -> None:
        """Keep a put. Start a barrier when many are kept, and wait for it when there are too many.

        The allowance applies too, because no limit on dirty data covers overwritten chunks.
        """
        old = self._puts.pop(put.chunk_id, None)
        self.size += put.size - (old.size if old else 0)
        self._puts[put.chunk_id] = put
        if self._nursery is not None and not self._watches_age:
            self._watches_age = True
            self._nursery.start_soon(self._sync_old_puts)
        self.shrink(KEEP - 1)
        if self.size >= 2 * KEEP or not self._client.allowance.allows(self.size):
            await self.sync()

    async def _sync_old_puts(self) -> None:
        """Free the chunks that no commit names, because their data was overwritten or deleted."""
        try:
            while ids := [*self._puts]:
                await trio.sleep(KEEP_TIME)
                await self.sync(ids)
        except DfsError as e:  # The buffers are kept, and the next put starts this task again.
            log.warning("a barrier in the background failed: %s", e)
        finally:
            self._watches_age = False

    def shrink(self, limit: int) -> None:
        """Start a barrier in the background if `size` exceeds `limit`."""
        if self.size <= limit:
            return
        if self._nursery is not None and not self._syncing_in_background:
            self._syncing_in_background = True
            self._nursery.start_soon(self._sync_in_background)

    async def _sync_in_background(self) -> None:
        try:
            await self.sync()
        except DfsError as e:  # the buffers are kept; the next `sync` tries again and raises
            log.warning("a barrier in the background failed: %s", e)
        finally:
            self._syncing_in_background = False

    async def sync(self, ids: Iterable[bytes] | None = None) -> None:
        """See `ChunkClient.sync`."""
        ids = self._puts if ids is None else dict.fromkeys(ids)
        puts = [self._puts[chunk_id] for chunk_id in ids if chunk_id in self._puts]
        if puts:
            make_durable = partial(self._make_durable, puts)
            await self._client.quorum_watch.limit(puts[0].chunk_id, make_durable)

    async def _make_durable(self, puts: list[ChunkPut]) -> None:
        self._syncs += 1
        barrier = ChunkBarrier(puts, self._client.provers)
        await barrier.run(self._lane, self._client.get_map())
        unproven = []
        for put in puts:
            if barrier.proves(put):
                self._mark_durable(put)
            else:
                unproven.append(put)
        if unproven:
            await self._put_all_again(unproven, barrier)

    def _mark_durable(self, put: ChunkPut) -> None:
        """Release the buffers of a durable put, unless the chunk has been put again since."""
        put.is_synced = True
        if self._puts.get(put.chunk_id) is put:
            del self._puts[put.chunk_id]
            self.size -= put.size

    async def _put_all_again(self, puts: list[ChunkPut], barrier: ChunkBarrier) -> None:
        """Put chunks again, durably, after their servers have restarted or fallen silent.

        Concurrent puts share the servers' disk syncs. After an error no further put starts.
        """
        left = iter(puts)
        errors: list[DfsError] = []

        async def send() -> None:
            for put in left:
                try:
                    await self._put_again(put, barrier)
                except DfsError as e:
                    errors.append(e)
                if errors:
                    return

        async with trio.open_nursery() as nursery:
            for _ in range(min(PARALLEL_RESENDS, len(puts))):
                nursery.start_soon(send)
        if errors:
            raise errors[0]

    async def _put_again(self, put: ChunkPut, barrier: ChunkBarrier) -> None:
        """Make one chunk durable. Only the servers that lack it get its bytes.

        Concurrent barriers share the attempt and its error, so that they do not fail in turns.
        """
        while (resend := self._resending.get(put)) is not None:
            await resend.ended.wait()
            if resend.error is not None:
                raise type(resend.error)(str(resend.error), *resend.error.details)
        if put.is_synced or barrier.proves(put):
            self._mark_durable(put)
            return
        again = ChunkPut(
            put.client,
            put.chunk_id,
            put.buffers,
            durable=True,
            least=put.least,
            held=barrier.holders(put),
            waited=barrier.waited,
        )
        self._reputs += 1
        resend = self._resending[put] = _Resend(trio.Event())
        try:
            await self._send(again)
            self._mark_durable(put)
        except DfsError as e:
            resend.error = e
            raise
        finally:
            del self._resending[put]
            resend.ended.set()

    def statistics(self) -> dict[str, int]:
        """Return its part of `ChunkClient.statistics`."""
        return {
            "unsynced": len(self._puts),
            "unsynced_bytes": self.size,
            "syncs": self._syncs,
            "reputs": self._reputs,
        }
