"""Reads an object around the places at which its download always breaks.

A server that finds bit rot in an object can only break the connection or fail the request, which is
also what an outage looks like. The difference is that other data stays readable. Each failed read
is therefore followed by a *control read* of data that has been readable before. One failed control
read means an outage. A block is damaged only if it fails in each of several rounds.
"""

import logging
from collections.abc import Awaitable, Callable
from typing import NamedTuple

import trio

from dfs.errors import StoreFailed, Unreachable

log = logging.getLogger(__name__)

STRIDE = 1 << 20  # bytes that are read at a time
BLOCK = 64 << 10  # bytes that are read at a time where a stride has failed
ROUND_DELAYS = (0.25, 0.5, 1.0, 2.0)  # seconds before each round that confirms damage
OTHERS = 8  # objects that are tried for the control read


class ObjectRange(NamedTuple):
    """The bytes of an object from `start` to before `end`."""

    name: str
    start: int
    end: int

    def split(self, size: int) -> list[ObjectRange]:
        """Divide it into ranges of at most `size` bytes."""
        starts = range(self.start, self.end, size)
        return [ObjectRange(self.name, at, min(at + size, self.end)) for at in starts]


class DecayedObject:
    """One attempt to read an object whose download has failed."""

    def __init__(
        self,
        location: str,
        whole: ObjectRange,
        fetch: Callable[[ObjectRange], Awaitable[bytes]],
        some_objects: Callable[[], Awaitable[dict[str, int]]],
    ) -> None:
        """`fetch` makes one request without retries. `some_objects` returns names and sizes."""
        self._where = f"{location}/{whole.name}"
        self._whole = whole
        self._fetch = fetch
        self._some_objects = some_objects
        self._data = bytearray(whole.end)

    async def read(self) -> bytes:
        """Return the object with zeros for its damaged blocks, which checksums then detect.

        Raises `Unreachable` in an outage, and `StoreFailed` if all blocks are damaged.
        """
        control = await self._find_control()
        failed = await self._read_ranges(self._whole.split(STRIDE), control)
        blocks = [block for stride in failed for block in stride.split(BLOCK)]
        rounds = 0  # in a row in which the same blocks have failed
        while blocks and rounds < len(ROUND_DELAYS):
            await trio.sleep(ROUND_DELAYS[rounds])
            failed = await self._read_ranges(blocks, control)
            blocks, rounds = failed, rounds + 1 if failed == blocks else 0
        if lost := sum(block.end - block.start for block in blocks):
            if lost == self._whole.end:
                raise StoreFailed(f"{self._where}: the server cannot read it; check its disks")
            log.warning("%s: the server cannot read %d bytes; check its disks", self._where, lost)
        return bytes(self._data)

    async def _find_control(self) -> ObjectRange:
        """Find a readable range. A small one would not show that a whole block can pass."""
        size = self._whole.end
        starts = sorted({0, max(0, size - BLOCK)})
        own = [ObjectRange(self._whole.name, at, min(at + BLOCK, size)) for at in starts]
        for control in own:
            if await self._is_readable(control):
                return control
        first_bytes = (block._replace(end=block.start + 1) for block in own)
        if size >= 2 * BLOCK and all([await self._is_readable(byte) for byte in first_bytes]):
            raise self._outage()  # Downloads break after some length, and not at some place.
        sizes = await self._some_objects()
        others = [
            ObjectRange(name, 0, min(length, BLOCK))
            for name, length in sizes.items()
            if length and name != self._whole.name
        ]
        large = [other for other in others if other.end == BLOCK <= size]
        for control in (large or others)[:OTHERS]:
            if await self._is_readable(control):
                return control
        raise self._outage()

    async def _is_readable(self, wanted: ObjectRange) -> bool:
        return await self._attempt(wanted) is not None

    async def _attempt(self, wanted: ObjectRange) -> bytes | None:
        try:
            data = await self._fetch(wanted)
        except (StoreFailed, Unreachable) as e:
            log.debug("cannot read %s: %s", wanted, e)
            return None
        return data if len(data) == wanted.end - wanted.start else None

    async def _read_ranges(
        self, ranges: list[ObjectRange], control: ObjectRange
    ) -> list[ObjectRange]:
        """Return the ranges that have failed."""
        failed = []
        for wanted in ranges:
            if (data := await self._attempt(wanted)) is not None:
                self._data[wanted.start : wanted.end] = data
            elif await self._is_readable(control):
                failed.append(wanted)
            else:
                raise self._outage()
        return failed

    def _outage(self) -> Unreachable:
        return Unreachable(
            f"{self._where}: its download fails, and so do others; check the network and the server"
        )
