"""A connection's send queue, which orders frames by priority and never copies bulk data."""

from collections import deque
from collections.abc import Sequence
from itertools import islice
from typing import Protocol

from dfs.base.codec import Buffer
from dfs.wire.frame import PRIORITIES, stream_of

SMALL = 4096  # shorter data is copied behind its header: cheaper than one more buffer to gather
_BATCH = 256 << 10  # bytes after which a batch is closed, so that a higher priority can overtake
_GATHER = 256  # buffers handed out at once; the kernel's limit is 1024
_SEARCH = 1024  # frames of a priority among which `withdraw` looks; a peer can make it search


class FrameOwner(Protocol):
    """What learns the place of its frame among the bytes of the connection."""

    end: int  # the position after the frame, set once nothing can overtake or withdraw it


class SendQueue:
    """Queued frames; `batch()` returns the next buffers, and `sent(n)` reports the progress.

    Higher priorities overtake between frames, never within one. Bulk buffers are not copied, so the
    caller must not modify them until they are sent.
    """

    __slots__ = ("_batch", "_queues", "size", "total")

    def __init__(self) -> None:
        self._queues: tuple[deque[tuple[bytes, Sequence[Buffer], FrameOwner | None]], ...] = tuple(
            deque() for _ in range(PRIORITIES)
        )
        self._batch: list[Buffer] = []
        self.size = 0  # bytes not sent yet
        self.total = 0  # bytes of the connection so far, sent or not

    def put(
        self,
        priority: int,
        head: bytes,
        data: Sequence[Buffer],
        data_length: int,
        owner: FrameOwner | None = None,
    ) -> None:
        """Queue a frame: its encoded header and meta, its data."""
        if data and data_length <= SMALL:
            head = b"".join((head, *data))
            data = ()
            data_length = 0
        self._queues[priority].append((head, data, owner))
        size = len(head) + data_length
        self.size += size
        self.total += size

    def withdraw(self, stream: int) -> int:
        """Remove the frame of a stream unless it has begun; return its size, or else 0."""
        for queue in self._queues:
            for index, (head, data, _) in enumerate(islice(queue, _SEARCH)):
                if stream_of(head) == stream:
                    del queue[index]
                    size = len(head) + sum(map(len, data))
                    self.size -= size
                    self.total -= size
                    return size
        return 0

    def batch(self) -> list[Buffer]:
        """The next buffers to send, in order; empty when there is nothing."""
        if self._batch or not self.size:
            return self._batch[:_GATHER]
        out: list[Buffer] = []
        small: list[bytes] = []
        total = 0
        for queue in self._queues:
            while queue and total < _BATCH:
                head, data, owner = queue.popleft()
                small.append(head)
                total += len(head)
                for part in data:
                    if small:
                        out.append(b"".join(small))
                        small.clear()
                    out.append(part)
                    total += len(part)
                if owner is not None:
                    owner.end = self.total - self.size + total
        if small:
            out.append(small[0] if len(small) == 1 else b"".join(small))
        self._batch = out
        return out[:_GATHER]

    def take(self, limit: int) -> bytes:
        """Remove all queued frames and return them joined, for a caller that copies them anyway.

        Returns b"" if they exceed `limit` bytes, or if a `batch()` is only partly sent.
        """
        if self._batch or self.size > limit:
            return b""
        parts: list[Buffer] = []
        for queue in self._queues:
            while queue:
                head, data, owner = queue.popleft()
                if owner is not None:
                    owner.end = self.total  # They all arrive together.
                parts.append(head)
                parts.extend(data)
        self.size = 0
        return b"".join(parts)

    def begun(self, frame: bytes, n: int) -> None:
        """Queue the rest of a frame whose first `n` bytes bypassed the empty queue."""
        self._batch = [memoryview(frame)[n:]]
        self.size = len(frame) - n

    def sent(self, n: int) -> None:
        """`n` bytes of what `batch()` gave are with the kernel."""
        self.size -= n
        batch = self._batch
        done = 0
        for part in batch:
            length = len(part)
            if n < length:
                break
            n -= length
            done += 1
        del batch[:done]
        if n:
            batch[0] = memoryview(batch[0])[n:]

    def clear(self) -> None:
        """Drop everything. Nothing may be queued afterwards."""
        self._queues = ()
        self._batch = []
        self.size = 0
