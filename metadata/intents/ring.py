"""The intents that a node stores, in memory and in one circular file.

One frame is written at a time. For a lone holder on a fast disk, `append` writes it inline and
replies in the same step. Otherwise the ring's task writes it, with all intents that have arrived
meanwhile, so that several holders share a sync. That task waits as the leader of
`dfs.system.scheduling.poller`, and thus needs no scheduler pass either.

The ring cannot overflow. The live intents, and any one frame, take at most a quarter of it, and an
intent is rewritten when it falls a quarter behind. The last frame, the frames that it needs, the
frame being written and any gap at the end of the file therefore fit into one lap.
"""

import logging
from collections import deque
from collections.abc import Callable, Iterable

import trio

from dfs.base.buffers import PAGE, allocate_aligned
from dfs.env import Answer, Deferred, Disk, DiskFile
from dfs.errors import Busy, Corrupt, DiskFull, NotFound, StoreFailed
from dfs.metadata.intents import format as frames
from dfs.metadata.leader.commit.replay import Intent
from dfs.system.scheduling.poller import current_poller

log = logging.getLogger(__name__)

RING, MADE = "intents.ring", "intents.made"
RING_SIZE = 32 << 20  # bytes of a new ring
OVERHEAD = 80  # bytes that an intent takes in a frame beside its effects, at most
RETRY_FULL = 0.5  # seconds between attempts to write to a full disk that copies what is overwritten
_STEP = 1 << 20  # bytes of zeros at a time
_USUAL = 128 << 10  # bytes of frames for which memory is kept
_NOWHERE = 1 << 63  # the position of an intent that is in no frame yet
_DONE: Answer[tuple[()]] = ((), b"")


class StoredIntent:
    """An intent of a volume, and the position of its frame."""

    __slots__ = ("at", "intent", "volume")

    def __init__(self, volume: bytes, intent: Intent, at: int) -> None:
        """`volume` becomes b"" when the intent is discarded."""
        self.volume = volume
        self.intent = intent
        self.at = at


class IntentRing:
    """The open ring, which `run` drives. `intents` has each volume's intents, oldest first."""

    def __init__(self, disk: Disk, file: DiskFile, size: int, salt: bytes) -> None:
        self.intents: dict[tuple[bytes, int], deque[StoredIntent]] = {}
        self.bytes = 0  # of those, with their `OVERHEAD`
        self.frames = 0  # written since the start
        self._disk = disk
        self._file = file
        self._size = size
        self._salt = salt
        self._order: deque[StoredIntent] = (
            deque()
        )  # of all volumes; the forgotten leave from the left
        self._last = self._next = 0  # positions of the newest frame, and of the page after it
        self._spent = True  # the newest frame holds no intent and needs no other frame
        self._quarter = size // 4 - PAGE  # the rest is for a frame's head, and its last page
        self._pages = _zeros(_USUAL)
        self._frame = self._pages[:0]  # under way
        self._fresh: list[StoredIntent] = []
        self._waiting: list[Deferred[tuple[()]]] = []
        self._holder = b"", 0  # the volume and epoch of the newest intent
        self._idle = False  # the task waits for work
        self._work = trio.Event()
        self._failure: StoreFailed | None = None

    # ------------------------------------------------------------------------------- beginning

    @classmethod
    def make(cls, disk: Disk, size: int, salt: bytes) -> IntentRing:
        """Create a ring and write all its blocks. It blocks, and raises `DiskFull`."""
        file = disk.open(RING, create=True, truncate=True)
        try:
            zeros = _zeros(_STEP)
            for at in range(0, size, _STEP):
                file.write_pages(zeros[: size - at], at)
            ring = cls(disk, file, size, salt)
            ring._form()
            ring._write()
            disk.sync_dir()
            disk.write_atomic(MADE, frames.made(size, salt))
        except DiskFull:
            file.close()
            disk.unlink(RING)
            raise
        return ring

    @classmethod
    def open(cls, disk: Disk) -> IntentRing | None:
        """Recover the ring, or return None if there is none. It blocks; raises `StoreFailed`."""
        if not disk.exists(MADE):
            return None
        name = MADE
        try:
            file = disk.open(name)
            made = file.pread(file.size(), 0)
            file.close()
            size, salt = frames.read_made(made)
            name = RING
            ring = cls(disk, disk.open(name), size, salt)
            ring._recover()
        except (Corrupt, NotFound) as e:
            raise StoreFailed(
                f"intent log {disk.path(name)} {'is gone' if isinstance(e, NotFound) else e};"
                " synced changes may be lost with it, so this node must not serve them: keep the"
                " directory for inspection and replace the node under a new id"
            ) from e
        if ring._last == 0:  # unused, so the file names may not be durable
            disk.write_atomic(MADE, made)
        return ring

    def _recover(self) -> None:
        data = self._file.pread(self._size, 0)
        if len(data) < self._size:
            raise Corrupt(f"has {len(data)} of its {self._size} bytes")
        chain = frames.needed(data, self._salt)
        for frame in chain:
            for volume, epoch, generation, after, upto, effects in frames.intents_of(frame):
                intent = Intent(epoch, generation, after, upto, effects)
                self._keep(StoredIntent(volume, intent, frame.at))
        newest = chain[-1]
        self._last, self._next, self._spent = newest.at, newest.end, not self.intents
        # The next frame will say that this one is durable: see `dfs.disk.resync`.
        self._fill(data[newest.at % self._size :][: newest.end - newest.at])
        self._write()

    # ---------------------------------------------------------------------------------- intents

    def append(self, volume: bytes, intent: Intent) -> Answer[tuple[()]] | Deferred[tuple[()]]:
        """Store an intent, and reply when it is durable. Raises `Busy` or `StoreFailed`."""
        if self._failure is not None:
            raise StoreFailed(str(self._failure))
        if self.bytes + OVERHEAD + len(intent.effects) > self._quarter:
            raise Busy(f"the intent log holds {self.bytes} bytes that no journal has yet")
        kept = StoredIntent(volume, intent, _NOWHERE)
        self._keep(kept)
        self._fresh.append(kept)
        previous = self._holder
        self._holder = (volume, intent.epoch)
        if self._idle and previous != self._holder and len(self.intents[self._holder]) > 1:
            self._wake()  # Holders take turns, so more intents may have arrived.
        elif self._idle:
            self._form()
            try:
                if self._disk.sync_nowait(self._write):
                    return _DONE
            except DiskFull as e:
                log.debug("the intent log's task will retry after this error: %s", e)
            except StoreFailed as e:
                self._failure = e
            self._wake()
        later: Deferred[tuple[()]] = Deferred()
        self._waiting.append(later)
        return later

    def _keep(self, kept: StoredIntent) -> None:
        its = self.intents.get(key := (kept.volume, kept.intent.epoch))
        if its is None:
            its = self.intents[key] = deque()
        its.append(kept)
        self._order.append(kept)
        self.bytes += OVERHEAD + len(kept.intent.effects)

    def forget(self, volume: bytes, epoch: int, done: Callable[[Intent], bool]) -> None:
        """Discard the oldest intents of a lease holder for as long as `done` accepts them."""
        its = self.intents.get((volume, epoch))
        if its is None:
            return
        while its and done(its[0].intent):
            kept = its.popleft()
            kept.volume = b""
            self.bytes -= OVERHEAD + len(kept.intent.effects)
        if not its:
            del self.intents[volume, epoch]

    def held(self, volume: bytes) -> list[Intent]:
        """The intents of all lease holders of a volume."""
        return [
            kept.intent for key, its in self.intents.items() if key[0] == volume for kept in its
        ]

    @property
    def spent(self) -> bool:
        """Whether the ring is empty, both in memory and on disk."""
        return self._spent and not self.intents

    def mark(self) -> None:
        """Write a frame that declares the earlier ones durable, and says which are still needed."""
        if self.bytes <= self._quarter:  # recovery also loads discarded intents, and may exceed it
            self._wake()

    # ---------------------------------------------------------------------------------- writing

    def _form(self) -> None:
        order = self._order
        fresh = self._fresh
        at = self._next
        self._fresh = []
        while order and (not order[0].volume or at - order[0].at > self._quarter):
            kept = order.popleft()
            if kept.volume:
                kept.at = _NOWHERE
                order.append(kept)
                fresh.append(kept)
        oldest = order[0].at if order else _NOWHERE
        intents = [(kept.volume, *kept.intent) for kept in fresh if kept.volume]
        at, data = frames.encode(self._salt, intents, at, self._last, oldest, self._size)
        for kept in fresh:
            kept.at = at
        self._fill(data)
        self._last, self._next, self._spent = at, at + len(self._frame), not order

    def _fill(self, data: bytes) -> None:
        """Copy a frame into the page buffer. Stale bytes remain, but never start a page."""
        size = len(data)
        whole = size + -size % PAGE
        self._frame = self._pages[:whole] if whole <= _USUAL else _zeros(whole)
        self._frame[:size] = data

    def _write(self) -> None:
        self._file.write_pages(self._frame, self._last % self._size)
        self._file.fdatasync()
        self._frame = self._pages[:0]
        self.frames += 1

    def _wake(self) -> None:
        self._idle = False
        self._work.set()

    async def run(self) -> None:
        """Write what has gathered, until cancelled; raises `StoreFailed` when the disk failed."""
        poller = current_poller()
        while True:
            if not self._waiting:
                self._idle = not self._work.is_set()
                if not poller.lead_until(self._work.is_set):
                    await self._work.wait()
            if self._failure is not None:
                raise self._failure
            self._work = trio.Event()
            if self._frame:  # `append` found the disk too slow for this frame; its caller is first
                waiting = [self._waiting.pop(0)]
            else:
                waiting = self._waiting
                self._waiting = []
                self._form()
            await self._write_until_done()
            _answer(waiting)

    async def _write_until_done(self) -> None:
        while True:
            try:
                return await self._disk.sync(self._write, turn=False)
            except DiskFull as e:
                log.warning("the intent log is waiting for free space: %s", e)
            await trio.sleep(RETRY_FULL)


def _answer(waiting: Iterable[Deferred[tuple[()]]]) -> None:
    for later in waiting:
        later.answer(_DONE)


def _zeros(size: int) -> memoryview:
    pages = allocate_aligned(size)
    pages[:] = bytes(size)
    return pages
