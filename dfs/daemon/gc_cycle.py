"""The collector's round as one daemon knows it: what it stamps with whatever is put or touched.

A daemon says that it knows a round only once that is durable.  So whoever relies on the answer may
also rely on every later stamp of this disk, after a power cut too.

A daemon that was away asks the others for the round, as writers take no stamps of older ones.  To
the collector it still answers what it was *told*: before that it may have stamped too low.
"""

import logging
from collections.abc import Callable, Collection
from typing import Any

import trio

from dfs.base.codec import pack, unpack
from dfs.env import Disk, Handler, Priority, Reply, RequestContext, Rpc
from dfs.errors import Corrupt, DfsError, NotFound, UnknownMethod

log = logging.getLogger(__name__)

FILE = "round"
VERSION = 1
ASK = 5.0  # seconds for another daemon to answer
AGAIN = 1.0  # before the others are asked again, twice as long each time
SELDOM = 30.0  # at most: in each round the collector tells those that are there


class GcCycleKeeper:
    """The newest round known here, 0 before the first one; `load` it before anything is stamped."""

    def __init__(self, disk: Disk, level: Callable[[], int] = lambda: 0) -> None:
        """Know none; `level` tells how full the disk is (`dfs.base.disk_limits.DiskLevel`)."""
        self._level = level
        self.now = 0
        self._told = 0  # the newest of which the collector itself told
        self._disk = disk
        self._turn = trio.Lock()

    async def load(self) -> None:
        """Read what was known; raises `Corrupt`."""
        self.now, self._told = await self._disk.run(self._read)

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
            version, number, told = unpack(data)
        except (DfsError, TypeError, ValueError) as e:
            version, number, told = e, None, None
        if version != VERSION or not isinstance(number, int) or not isinstance(told, int):
            raise Corrupt(
                f"{self._disk.path(FILE)} does not contain a valid GC cycle number ({version}):"
                " remove the file; the garbage collector will send this node the current number"
            )
        return number, told

    async def hear(self, number: int) -> int:
        """The collector tells of a round: know it, durably; returns the one it told of before.

        0 for one that another collector has overtaken: of the rounds between those that we were
        told of we know nothing, so its own may have begun long before we heard of any.
        `number` 0 only asks.
        """
        async with self._turn:
            before = self._told
            if number > before:
                await self._keep(max(number, self.now), number)
            elif number:
                return 0
            return before

    async def learn(self, number: int) -> None:
        """Know a round, durably, of which others have been told."""
        async with self._turn:
            if number > self.now:
                await self._keep(number, self._told)

    async def ask(self, rpc: Rpc, others: Callable[[], Collection[str]]) -> None:
        """Learn the round from those at the addresses `others()`; returns once most answered."""
        wait = AGAIN
        while True:
            addresses = tuple(others())
            answers = 0
            for address in addresses:
                try:
                    (number, _), _ = await rpc.call(
                        address, "gc.round", (0,), timeout=ASK, priority=Priority.BACKGROUND
                    )
                except UnknownMethod:
                    number = 0  # of a version without rounds
                except DfsError as e:
                    log.debug("cannot get the GC cycle number from %s: %s", address, e)
                    continue
                answers += 1
                await self.learn(number)
            if 2 * answers >= len(addresses):
                return
            await trio.sleep(wait)
            wait = min(2 * wait, SELDOM)

    async def _keep(self, number: int, told: int) -> None:
        data = pack((VERSION, number, told))
        await self._disk.run(self._disk.write_atomic, FILE, data)
        self.now, self._told = number, told

    def handlers(self) -> dict[str, Handler]:
        """`gc.round`."""

        async def hear(_ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
            return (await self.hear(args[0]), int(self._level())), b""

        return {"gc.round": hear}
