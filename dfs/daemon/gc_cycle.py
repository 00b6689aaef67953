"""The current GC cycle as one daemon knows it; the daemon tags written and touched objects with it.

A daemon acknowledges a cycle only after storing it durably. All its later GC epochs are therefore
at least that high, even after a power loss.

A daemon that was down asks its peers for the cycle, because writers reject older GC epochs. To the
collector it still reports the last cycle that the collector itself *announced*, because it may have
assigned too low an epoch before it caught up.
"""

import logging
from collections.abc import Callable, Collection

import trio

from dfs.base.codec import pack, unpack
from dfs.env import Answer, Disk, Handler, HandlerResult, Priority, RequestContext, Rpc
from dfs.errors import Corrupt, DfsError, NotFound, UnknownMethod
from dfs.rpc import calls
from dfs.wire.methods import gc_rpc

log = logging.getLogger(__name__)

FILE = "round"
VERSION = 1
REPLY_TIMEOUT = 5.0  # seconds for another daemon to answer
RETRY_DELAY = 1.0  # before the others are asked again, twice as long each time
MAX_RETRY_DELAY = 30.0  # the longest pause; the collector also announces each cycle


class GcCycleKeeper:
    """Stores the newest known GC cycle, which is 0 before the first. Call `load` before use."""

    def __init__(self, disk: Disk, level: Callable[[], int]) -> None:
        """`level` returns the `DiskLevel`, which replies to the collector include."""
        self._level = level
        self.now = 0
        self._announced = 0  # the newest cycle that the collector announced
        self._disk = disk
        self._lock = trio.Lock()

    async def load(self) -> None:
        """Read the stored cycle; raises `Corrupt`."""
        self.now, self._announced = await self._disk.run(self._read)

    def _read(self) -> tuple[int, int]:
        try:
            file = self._disk.open(FILE)
        except NotFound:
            return 0, 0
        try:
            data = file.pread(64, 0)
        finally:
            file.close()
        try:
            version, number, announced = unpack(data)
        except (DfsError, TypeError, ValueError) as e:
            version = e
            number = None
            announced = None
        if version != VERSION or not isinstance(number, int) or not isinstance(announced, int):
            raise Corrupt(
                f"{self._disk.path(FILE)} does not contain a valid GC cycle number ({version}):"
                " remove the file; the garbage collector will send this node the current number"
            )
        return number, announced

    async def hear(self, number: int) -> int:
        """Durably record a cycle that the collector announces; return the previous announcement.

        A `number` of 0 only queries. A collector that another one has overtaken gets 0, because its
        cycle may have begun long before this daemon learned of any.
        """
        async with self._lock:
            answer = self._answer_to(number)
            if number > self._announced:
                await self._save(max(number, self.now), number)
            return answer

    def _answer_to(self, number: int) -> int:
        return 0 if 0 < number <= self._announced else self._announced

    async def learn(self, number: int) -> None:
        """Durably record a cycle that a peer reported."""
        async with self._lock:
            if number > self.now:
                await self._save(number, self._announced)

    async def ask(self, rpc: Rpc, others: Callable[[], Collection[str]]) -> None:
        """Learn the cycle from the addresses in `others()`; retry until at least half reply."""
        wait = RETRY_DELAY
        while True:
            addresses = tuple(others())
            answers = 0
            for address in addresses:
                try:
                    reply, _ = await calls.call(
                        rpc,
                        address,
                        gc_rpc.ROUND,
                        gc_rpc.GcRoundRequest(round=0),
                        timeout=REPLY_TIMEOUT,
                        priority=Priority.BACKGROUND,
                    )
                    number = reply.previous_cycle
                except UnknownMethod:
                    number = 0  # a release without GC cycles
                except DfsError as e:
                    log.debug("cannot get the GC cycle number from %s: %s", address, e)
                    continue
                answers += 1
                await self.learn(number)
            if 2 * answers >= len(addresses):
                return
            await trio.sleep(wait)
            wait = min(2 * wait, MAX_RETRY_DELAY)

    async def _save(self, number: int, announced: int) -> None:
        data = pack((VERSION, number, announced))
        await self._disk.run(self._disk.write_atomic, FILE, data)
        self.now = number
        self._announced = announced

    def handlers(self) -> dict[str, Handler]:
        """The handler for `gc.round`, with which the collector announces a cycle."""

        def answer(previous_cycle: int) -> Answer[gc_rpc.GcRoundReply]:
            return gc_rpc.GcRoundReply(previous_cycle, level=int(self._level())), b""

        async def hear(number: int) -> Answer[gc_rpc.GcRoundReply]:
            return answer(await self.hear(number))

        def on_round(
            _ctx: RequestContext, request: gc_rpc.GcRoundRequest, _data: memoryview
        ) -> HandlerResult[gc_rpc.GcRoundReply]:
            number = request.round
            if number > self._announced or self._lock.locked():
                return hear(number)
            # The collector's frequent polls of the disk level store nothing, and need no task.
            return answer(self._answer_to(number))

        return dict([calls.serve(gc_rpc.ROUND, on_round)])
