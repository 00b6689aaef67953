"""Writes and reads a single stream in a bucket, with the same part names as in a directory."""

import contextlib
from collections import deque
from collections.abc import AsyncIterator
from itertools import count

from dfs.client.backup.decayed import ObjectRange
from dfs.client.backup.format import TAIL, PartEnd, StreamReader
from dfs.client.backup.parts import PART_SIZE, BufferedSink, StoredParts, part_name, read_parts
from dfs.client.backup.s3 import BucketStore
from dfs.client.backup.sending import StreamSink
from dfs.errors import Corrupt, Forbidden, InvalidArgument, NotFound
from dfs.system.scratch import Scratch, ScratchSorter


class BucketStream:
    """The parts under one s3:// URL."""

    def __init__(self, url: str) -> None:
        """Raises `ConfigError` or `InvalidArgument`."""
        self._store = BucketStore(url)
        self.location = self._store.location
        self.parts = 0  # that `stored` has found or `appending` has added

    async def stored(self) -> StoredParts:
        """Find the parts of an earlier attempt. Raises `Corrupt`."""
        self.parts = await self._count_parts()
        if not self.parts:
            return StoredParts(0, None, None)
        name = part_name(self.parts)
        last, size = await self._store.get_start(name)
        tail = last[-TAIL:]
        if len(last) < size:
            tail = await self._store.get_range(ObjectRange(name, size - TAIL, size))
        where = f"{self.location}/{name}"
        if (end := PartEnd.of_tail(tail)) is None:
            raise Corrupt(f"{where} is not a complete part: delete it, or choose another prefix")

        async def fetch() -> bytes:
            return last

        return StoredParts(self.parts, await read_parts(fetch, where).head(), end)

    async def _count_parts(self) -> int:
        try:  # A new stream needs no listing, however much else is under its prefix.
            with contextlib.suppress(Forbidden):  # The sender may be allowed to list but not read.
                await self._store.get_start(part_name(1))
        except NotFound:
            return 0
        numbers = ScratchSorter[int](Scratch())

        async def visit(page: dict[str, int]) -> None:
            for name in page:
                if (stem := name.partition(".")[0]).isdecimal() and part_name(int(stem)) == name:
                    numbers.add(int(stem))

        await self._store.scan("", visit)
        return sum(number == place for place, number in enumerate(filter(None, numbers), 1))

    @contextlib.asynccontextmanager
    async def appending(self, part_size: int) -> AsyncIterator[StreamSink]:
        """Add parts. Of two senders, the second to write a part gets `AlreadyExists`."""

        async def store(part: bytes) -> None:
            await self._store.put(part_name(self.parts + 1), part, exclusive=True)
            self.parts += 1

        sink = BufferedSink(store, min(part_size or PART_SIZE, PART_SIZE))
        yield sink
        await sink.flush()

    def reader(self) -> StreamReader:
        """Return a reader that starts at the first part."""
        numbers = count(1)
        rest = deque[ObjectRange]()  # A part that was copied from a directory can have any size.

        async def fetch() -> bytes:
            if rest:
                return await self._store.get_range(rest.popleft())
            number = next(numbers)
            try:
                start, size = await self._store.get_start(part_name(number))
            except NotFound as e:
                if number > 1:
                    return b""  # The reader knows whether the stream may end here.
                raise InvalidArgument(f"{self.location} holds no stream of `dfs send`: {e}") from e
            rest.extend(ObjectRange(part_name(number), len(start), size).split(PART_SIZE))
            return start

        return read_parts(fetch, self.location)

    def more(self) -> bool:
        """Whether another stream follows, which is only possible in a file or pipe."""
        return False
