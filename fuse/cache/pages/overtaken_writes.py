"""Notices when a READ has put old bytes into the pages of an unanswered write(2).

The kernel copies a write into its pages and unlocks them before it sends the WRITE. If they are
dropped now, a READ can refill them before the mount has applied the write. The kernel keeps those
old bytes after the reply, so the mount must drop the pages once more.

A file is *watched* while a WRITE waits, because the kernel drops pages by itself too. It is also
watched from each of the mount's own drops until the end of the next write(2), because the READ can
then even arrive before the WRITE. The kernel runs one write(2) to a file at a time.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

import trio


@dataclass(slots=True)
class _FileWatch:
    drops: int = 0  # that are running
    span: range = range(0)  # covers all READs since the last write(2)
    unanswered: dict[trio.Event, range] = field(default_factory=dict)  # READs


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

    def begin_read(self, ino: int, wanted: range) -> Callable[[], None] | None:
        """Note a READ of pages. Call the result, if there is one, when the READ has ended."""
        watch = self.files.get(ino)
        if watch is None:
            return None
        span = watch.span or wanted
        watch.span = range(min(span.start, wanted.start), max(span.stop, wanted.stop))
        answered = trio.Event()
        watch.unanswered[answered] = wanted

        def end_read() -> None:
            watch.unanswered.pop(answered, None)
            answered.set()

        return end_read

    def begin_write(self, ino: int) -> None:
        """Note a write(2) that may have to wait."""
        self.files.setdefault(ino, _FileWatch())

    def is_overtaken(self, ino: int, written: range) -> bool:
        """Return whether a READ may have replaced pages of the running write(2)."""
        watch = self.files.get(ino)
        return watch is not None and _overlap(watch.span, written)

    async def wait_for_reads(self, ino: int, written: range) -> None:
        """Wait until the READs that have begun so far no longer lock any of these pages."""
        for answered, wanted in [*self.files.get(ino, _FileWatch()).unanswered.items()]:
            if _overlap(wanted, written):
                await answered.wait()

    def end_write(self, ino: int) -> None:
        """Note the reply to a write(2). A drop that still runs can hit the next one."""
        with self._lock:
            watch = self.files.get(ino)
            if watch is not None and watch.drops:
                watch.span = range(0)
            else:
                self.forget(ino)


def _overlap(one: range, other: range) -> bool:
    return one.start < other.stop and other.start < one.stop
