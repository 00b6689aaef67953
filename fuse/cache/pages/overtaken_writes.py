"""Notices when a READ has put old bytes into the pages of an unanswered write(2).

The kernel copies a write into its pages and unlocks them before it sends the WRITE. If they are
dropped now, a READ can refill them before the mount has applied the write. The kernel keeps those
old bytes after the reply, so the mount must drop the pages once more. That drop would store a page
that a mapping has changed meanwhile, so the replies to READs already include a waiting write.

A file is *watched* while a WRITE waits, because the kernel drops pages by itself too. It is also
watched from each of the mount's own drops until the end of the next write(2), because the READ can
then even arrive before the WRITE. The kernel runs one write(2) to a file at a time.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

import trio

from dfs.base.codec import Buffer


@dataclass(slots=True, eq=False)
class WaitingWrite:
    """An unanswered write(2). Its `data` is empty if READs must not include it."""

    offset: int
    data: Buffer


@dataclass(slots=True)
class _FileWatch:
    drops: int = 0  # that are running
    span: range = range(0)  # covers all READs since the last write(2)
    unanswered: list[WatchedRead] = field(default_factory=list)
    # Only pyfuse3 can have several, because it does not tell write-backs from a write(2).
    waiting: list[WaitingWrite] = field(default_factory=list)


@dataclass(slots=True, eq=False)
class WatchedRead:
    """An unanswered READ of a watched file."""

    watch: _FileWatch
    wanted: range
    answered: trio.Event = field(default_factory=trio.Event)

    def with_waiting_write(self, data: Buffer) -> Buffer:
        """Return the bytes that the kernel had in these pages before they were dropped."""
        for write in self.watch.waiting:
            shift = write.offset - self.wanted.start
            start = max(0, shift)
            end = min(len(data), shift + len(write.data))
            if start < end:
                data = b"".join((data[:start], write.data[start - shift : end - shift], data[end:]))
        return data

    def end(self) -> None:
        """Note that the READ is answered, or has failed."""
        self.watch.unanswered.remove(self)
        self.answered.set()


class OvertakenWrites:
    """The watched files. Only `dropping` may be used outside the event loop."""

    def __init__(self) -> None:
        self.files: dict[int, _FileWatch] = {}  # by inode
        self._lock = threading.Lock()  # keeps a watch from ending just as a drop joins it

    @contextmanager
    def dropping(self, ino: int) -> Iterator[None]:
        """Surround a notification that drops pages."""
        with self._lock:
            watch = self.files.setdefault(ino, _FileWatch())
            watch.drops += 1
        try:
            yield
        except FileNotFoundError:  # The kernel lacks the inode, so no FORGET would end the watch.
            self.forget(ino)
            raise
        finally:
            with self._lock:
                watch.drops -= 1

    def forget(self, ino: int) -> None:
        """Drop the state of an inode that the kernel has forgotten."""
        self.files.pop(ino, None)

    def begin_read(self, ino: int, wanted: range) -> WatchedRead | None:
        """Note a READ of pages. The caller must `end` the result, if there is one."""
        watch = self.files.get(ino)
        if watch is None:
            return None
        span = watch.span or wanted
        watch.span = range(min(span.start, wanted.start), max(span.stop, wanted.stop))
        read = WatchedRead(watch, wanted)
        watch.unanswered.append(read)
        return read

    def begin_write(self, ino: int, write: WaitingWrite) -> None:
        """Note a write(2) that may have to wait."""
        self.files.setdefault(ino, _FileWatch()).waiting.append(write)

    def is_overtaken(self, ino: int, written: range) -> bool:
        """Return whether a READ may have replaced pages of the running write(2)."""
        watch = self.files.get(ino)
        return watch is not None and _overlap(watch.span, written)

    async def wait_for_reads(self, ino: int, written: range) -> None:
        """Wait until the READs that have begun so far no longer lock any of these pages."""
        for read in self.files.get(ino, _FileWatch()).unanswered.copy():
            if _overlap(read.wanted, written):
                await read.answered.wait()

    def end_write(self, ino: int, write: WaitingWrite | None = None) -> None:
        """Note the reply to a write(2). A drop that still runs can hit the next one."""
        if (watch := self.files.get(ino)) is None:
            return
        watch.waiting = [other for other in watch.waiting if other is not write]
        if watch.waiting:
            return
        with self._lock:
            if watch.drops:
                watch.span = range(0)
            else:
                self.forget(ino)


def _overlap(one: range, other: range) -> bool:
    return one.start < other.stop and other.start < one.stop
