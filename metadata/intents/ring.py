"""`IntentRing`: the intents that a node holds, in memory and in one file that is written round and round.

One frame is under way at a time.  On a quick medium whoever brings an intent writes it, and is
answered in the same step; else the ring's task does, with all that has gathered meanwhile.

Room never runs out.  What is held is a quarter of the ring at most, and so is a frame; an intent is
written again when it is a quarter behind.  So what the last frame needs, that frame, the one under
way and what one of them skips at the end of the file stay within one round.
"""

import logging
from collections import deque
from collections.abc import Callable, Iterable

import trio

from dfs.base.buffers import PAGE, allocate_aligned
from dfs.env import Deferred, Disk, DiskFile, Reply
from dfs.errors import Busy, Corrupt, DiskFull, NotFound, StoreFailed
from dfs.metadata.intents import format as frames
from dfs.metadata.leader.replay import Intent

log = logging.getLogger(__name__)

RING, MADE = "intents.ring", "intents.made"
RING_SIZE = 32 << 20  # bytes of a new ring
OVERHEAD = 80  # bytes that an intent takes in a frame beside its effects, at most
RETRY_FULL = 0.5  # seconds between attempts to write to a full disk that copies what is overwritten
_STEP = 1 << 20  # bytes of zeros at a time
_USUAL = 128 << 10  # bytes of frames for which memory is kept
_NOWHERE = 1 << 63  # the position of what is in no frame yet
_DONE: Reply = ((), b"")


class StoredIntent:
    """An intent of a volume, and the position of its frame."""

    __slots__ = ("at", "intent", "volume")

    def __init__(self, volume: bytes, intent: Intent, at: int) -> None:
        """See the class; `volume` is b"" once it is forgotten."""
        self.volume = volume
        self.intent = intent
        self.at = at


class IntentRing:
    """Made by `open` or `make`, driven by `run`; `held` has each volume's intents as they came."""

    def __init__(self, disk: Disk, file: DiskFile, size: int, salt: bytes) -> None:
        """Use `open` or `make`."""
        self.intents: dict[bytes, deque[StoredIntent]] = {}
        self.bytes = 0  # of those, with their `OVERHEAD`
        self.frames = 0  # written since the start
        self._disk, self._file, self._size, self._salt = disk, file, size, salt
        self._order: deque[StoredIntent] = (
            deque()
        )  # of all volumes; the forgotten leave from the left
        self._last = self._next = 0  # positions of the newest frame, and of the page after it
        self._spent = True  # the newest frame holds no intent and needs no other frame
        self._quarter = size // 4 - PAGE  # the rest is for a frame's head, and its last page
        self._pages = _zeros(_USUAL)
        self._frame = self._pages[:0]  # under way
        self._fresh: list[StoredIntent] = []
        self._waiting: list[Deferred] = []
        self._idle = False  # the task waits for work
        self._work = trio.Event()
        self._failure: StoreFailed | None = None

    # ------------------------------------------------------------------------------- beginning

    @classmethod
    def make(cls, disk: Disk, size: int, salt: bytes) -> "IntentRing":
        """A new one, all of whose blocks are on the medium; blocking.  Raises `DiskFull`."""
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
    def open(cls, disk: Disk) -> "IntentRing | None":
        """The one that is there, None if none was made; blocking.  Raises `StoreFailed`."""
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
        if ring._last == 0:  # nothing has relied on the names: are they durable?
            disk.write_atomic(MADE, made)
        return ring

    def _recover(self) -> None:
        data = self._file.pread(self._size, 0)
        if len(data) < self._size:
            raise Corrupt(f"has {len(data)} of its {self._size} bytes")
        chain = frames.needed(data, self._salt)
        for frame in chain:
            for volume, *intent in frames.intents_of(frame):
                self._keep(StoredIntent(volume, Intent(*intent), frame.at))
        newest = chain[-1]
        self._last, self._next, self._spent = newest.at, newest.end, not self.intents
        # The next frame will say that this one is durable: see `dfs.disk.resync`.
        self._fill(data[newest.at % self._size :][: newest.end - newest.at])
        self._write()

    # ---------------------------------------------------------------------------------- intents

    def append(self, volume: bytes, intent: Intent) -> Reply | Deferred:
        """Hold an intent; answered when it is durable.  Raises `Busy`, `StoreFailed`."""
        if self._failure is not None:
            raise StoreFailed(str(self._failure))
        if self.bytes + OVERHEAD + len(intent.effects) > self._quarter:
            raise Busy(f"the intent log holds {self.bytes} bytes that no journal has yet")
        kept = StoredIntent(volume, intent, _NOWHERE)
        self._keep(kept)
        self._fresh.append(kept)
        if self._idle:
            self._form()
            try:
                if self._disk.sync_nowait(self._write):
                    return _DONE
            except DiskFull as e:
                log.debug("the intent log's task will retry after this error: %s", e)
            except StoreFailed as e:
                self._failure = e
            self._wake()
        later = Deferred()
        self._waiting.append(later)
        return later

    def _keep(self, kept: StoredIntent) -> None:
        its = self.intents.get(kept.volume)
        if its is None:
            its = self.intents[kept.volume] = deque()
        its.append(kept)
        self._order.append(kept)
        self.bytes += OVERHEAD + len(kept.intent.effects)

    def forget(self, volume: bytes, done: Callable[[Intent], bool]) -> None:
        """Hold a volume's first intents no longer, as far as they are `done`."""
        its = self.intents.get(volume)
        if its is None:
            return
        while its and done(its[0].intent):
            kept = its.popleft()
            kept.volume = b""
            self.bytes -= OVERHEAD + len(kept.intent.effects)
        if not its:
            del self.intents[volume]

    @property
    def spent(self) -> bool:
        """Whether nothing is held, and the disk says so, too."""
        return self._spent and not self.intents

    def mark(self) -> None:
        """Have a frame say that those before it are durable, and which of them are needed."""
        if self.bytes <= self._quarter:  # a start finds more: also what was forgotten
            self._wake()

    # ---------------------------------------------------------------------------------- writing

    def _form(self) -> None:
        """Put the next frame together, of what has gathered."""
        order, fresh, at = self._order, self._fresh, self._next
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
        """What is left of the last page stays as it is: older frames, whose salt is elsewhere."""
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
        while True:
            if not self._waiting:
                self._idle = not self._work.is_set()
                await self._work.wait()
            if self._failure is not None:
                raise self._failure
            self._work = trio.Event()
            if self._frame:  # of who found the medium too slow: he waits first
                waiting = [self._waiting.pop(0)]
            else:
                waiting, self._waiting = self._waiting, []
                self._form()
            await self._write_until_done()
            _answer(waiting)

    async def _write_until_done(self) -> None:
        while True:
            try:
                return await self._disk.sync(self._write)
            except DiskFull as e:
                log.warning("the intent log is waiting for free space: %s", e)
            await trio.sleep(RETRY_FULL)


def _answer(waiting: Iterable[Deferred]) -> None:
    for later in waiting:
        later.answer(_DONE)


def _zeros(size: int) -> memoryview:
    pages = allocate_aligned(size)
    pages[:] = bytes(size)
    return pages
