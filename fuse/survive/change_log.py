"""What a mount has acknowledged and not committed, on its slate: the next process commits it.

So the death of the process loses nothing; only that of the machine does, and what is synced not
even then.  Operations that were done under the delegation are done again in their order, but for
those that are in the journal, as the volume's home says (`dfs.client.session.recovery`).  Nobody
else can have changed anything since, because the delegation went from the dead session to ours.
Then the data of files is written again, as far as no commit had it.  It keeps its records, and the
slate is the new session's by then: a commit may have some of it before this process dies, too.

If the home does not know the session any more, others may have changed the volume meanwhile.  Then
what was done and not synced is lost, and who syncs, closes or writes one of the files concerned
gets EIO, once.
"""

import logging
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from itertools import takewhile
from struct import Struct

from dfs.base.codec import Buffer, pack, unpack
from dfs.client.filesystem import FileSystem
from dfs.client.session.change_recorder import ChangeRecorder, Ranges
from dfs.client.session.commit_trace import was_committed
from dfs.client.session.recovery import LastCommit
from dfs.client.session.write_lease import inodes_of
from dfs.errors import DfsError
from dfs.fuse.survive.handoff_log import HandoffLog, HandoffLogFull
from dfs.volume.items import inode_key

log = logging.getLogger(__name__)

# Kinds of records.  APPENDING and COMMITTING: commits on their way, with and without something
# appended.  PLACING: one under the delegation, which is the CHANGED record with the next number.
WRITTEN, CHANGED, SENT, VOID, APPENDING, COMMITTING, PLACING = 1, 2, 3, 4, 5, 6, 7
WITNESSED = 0  # the number of a SENT record that names the last operation which witnesses have
_COMMIT = Struct("@QQQQ")  # inode, number of the last piece, commit and place in it
_PIECE = Struct("@QQQ")  # inode, offset, whether what is beyond was cut
_NUMBER = Struct("@Q")
Piece = tuple[int, int, int, bytes | None]  # number, inode, offset and data; None: cut there


class LoggedChanges(ChangeRecorder):
    """Keeps them, once `restore` has seen to those of the process before."""

    def __init__(self, slate: HandoffLog) -> None:
        """Nothing is done about what is there."""
        self._slate = slate
        self._last = 0
        self._written: dict[int, list[int]] = {}  # inode -> numbers of what is not committed
        for number, piece in slate.records(WRITTEN):
            self._written.setdefault(_PIECE.unpack_from(piece)[0], []).append(number)
            self._last = max(self._last, number)
        self._batches: dict[int, list[int]] = {}  # batch -> numbers of its operations
        self._last = max([self._last, *(number for number, _ in slate.records(CHANGED))])
        self._committing: dict[int, tuple[int, int]] = {}  # inode -> kind and number of the record
        self._keeps = False
        self._owed: dict[int, deque[int]] = {}  # inode -> numbers that are yet to be written again
        self.redone = False  # whether `restore` had to do operations again

    @property
    def backlogged(self) -> bool:
        """What is written over is kept as well, until a commit."""
        return self._keeps and not self._owed and self._slate.half_full

    def _put(self, kind: int, *parts: Buffer) -> int:
        self._last += 1
        try:
            self._slate.put(kind, self._last, *parts)
        except HandoffLogFull as e:
            log.warning("a crash of this process would lose data: %s", e)
            self._slate.put(VOID, 0)
            self._keeps = False
        return self._last

    # ------------------------------------------------------------------ under the delegation

    def operation_applied(
        self, batch: int, changes: Mapping[bytes, bytes | None], ranges: Ranges, oldest: int
    ) -> None:
        """Keep an operation."""
        if self._keeps:
            done = pack((oldest, tuple(ranges), tuple(changes.items())))
            self._batches.setdefault(batch, []).append(self._put(CHANGED, done))

    def batch_sending(self, batch: int, no: int) -> None:
        """Note by which commit the home would know it."""
        if numbers := self._batches.get(batch):
            self._slate.put(SENT, numbers[-1], _NUMBER.pack(no))

    def operations_witnessed(self, upto: int) -> None:
        """Note that they cannot be lost."""
        if self._keeps:
            self._slate.put(SENT, WITNESSED, _NUMBER.pack(upto))

    def batch_committed(self, batch: int) -> None:
        """Forget a batch."""
        if numbers := self._batches.pop(batch, None):
            self._slate.drop(CHANGED, *numbers)
            self._slate.drop(SENT, *numbers)

    def batches_lost(self) -> None:
        """Forget all of them."""
        for batch in list(self._batches):
            self.batch_committed(batch)

    # ------------------------------------------------------------------ data of files

    def position(self, ino: int = 0) -> int:
        """The number of the last record, or the one before the first that the file still lacks."""
        owed = self._owed.get(ino)
        return owed[0] - 1 if owed else self._last

    def data_written(self, ino: int, offset: int, data: Buffer) -> None:
        """Keep a copy, unless it is being written from one."""
        if owed := self._owed.get(ino):
            owed.popleft()
        elif self._keeps:
            number = self._put(WRITTEN, _PIECE.pack(ino, offset, False), data)
            self._written.setdefault(ino, []).append(number)

    def data_committing(self, ino: int, upto: int, appended: bool, no: int, index: int) -> None:
        """Note by which commit the home would know it.

        Done again, what was appended would be there twice, and the rest would lie over what others
        have written since.
        """
        if self._keeps:
            self._arrived(ino)
            if no:
                kind = APPENDING if appended else COMMITTING
                self._committing[ino] = kind, self._put(kind, _COMMIT.pack(ino, upto, no, index))

    def append_placing(self, ino: int, upto: int) -> None:
        """Note it: the process may die after that is kept and before the pieces are forgotten."""
        if self._keeps:
            self._arrived(ino)
            self._committing[ino] = PLACING, self._put(PLACING, _COMMIT.pack(ino, upto, 0, 0))

    def _arrived(self, ino: int) -> None:
        record = self._committing.pop(ino, None)
        if record is not None:
            self._slate.drop(*record)

    def data_truncated(self, ino: int, size: int) -> int:
        """Note it, if something is kept that it may cut."""
        if not self._keeps or ino not in self._written:
            return 0
        number = self._put(WRITTEN, _PIECE.pack(ino, size, True))
        self._written[ino].append(number)
        return number

    def truncation_undone(self, ino: int, number: int) -> None:
        """Forget that it was cut."""
        if number in self._written.get(ino, ()):
            self._written[ino].remove(number)
            self._slate.drop(WRITTEN, number)

    def data_committed(self, ino: int, upto: int) -> None:
        """Forget what was written until then."""
        if self._keeps:
            self._forget(ino, upto)

    def _forget(self, ino: int, upto: int) -> None:
        numbers = self._written.get(ino)
        if not numbers:
            return
        done = numbers if numbers[-1] <= upto else [*takewhile(lambda n: n <= upto, numbers)]
        if len(done) == len(numbers):
            del self._written[ino]
        else:
            del numbers[: len(done)]
        self._slate.drop(WRITTEN, *done)
        self._arrived(ino)

    # ------------------------------------------------------------------ the next process

    async def restore(
        self, fs: FileSystem, outcome: LastCommit, own: Callable[[bool], None]
    ) -> bool:
        """Commit what the process before had done, or say that it is lost; then keep what comes.

        `outcome`: of the last commit of its session that is in the journal, () if nobody knows.
        Returns whether all went on as if nothing had been; `own` is told that before, as soon as no
        record speaks of commits of that session any more.
        """
        slate = self._slate
        sent = [(n, _NUMBER.unpack(no)[0]) for n, no in slate.records(SENT)]
        saved = max((n for n, no in sent if outcome and no <= outcome[0]), default=0)
        done = [(number, unpack(data)) for number, data in slate.records(CHANGED)]
        there, unknown = self._arrivals(outcome)
        pieces = [
            piece
            for number, data in slate.records(WRITTEN)
            if number > there.get((piece := _piece(number, data))[1], 0)
        ]
        known = bool(outcome) and not any(slate.records(VOID))
        lacking = [what for number, what in done if number > saved]
        self.redone = bool(lacking)
        if known:
            try:
                await fs.session.redo(lacking)
            except DfsError as e:
                log.warning("cannot replay the operations of the previous mount process: %s", e)
                known = False
        if unknown:  # what was appended there may be in the file or not
            fs.files.record_loss(unknown, dirty=False)
        if lacking or pieces:
            log.info(
                "the previous mount process left %d operations and %d writes uncommitted",
                len(lacking),
                len(pieces),
            )
        if not known:
            await self._rewrite(fs, pieces)  # first, so that who has these files open is told
            durable = dict(sent).get(WITNESSED, 0)
            lost = inodes_of(key for n, (_, _, items) in done if n > durable for key, _ in items)
            fs.session.forfeit(lost, dirty=bool(done) or fs.session.exclusive)
        for ino, upto in there.items():  # first: nothing else tells the next process of them
            self._forget(ino, upto)
        for kind in (APPENDING, COMMITTING, PLACING):
            slate.drop(kind, *(number for number, _ in slate.records(kind)))
        slate.drop(CHANGED, *(number for number, _ in done))
        slate.drop(SENT, *(number for number, _ in sent))
        slate.drop(VOID, 0)
        self._keeps = True
        own(known)
        if known:
            await self._rewrite(fs, pieces)
        for ino in [ino for ino in self._written if not fs.files.is_dirty(ino)]:
            self.data_committed(ino, self._last)
        return known

    async def _rewrite(self, fs: FileSystem, pieces: Sequence[Piece]) -> None:
        files = _uncut(pieces)
        self._owed = {ino: deque(number for number, _, _ in left) for ino, left in files.items()}
        for ino, left in files.items():
            if await _exists(fs, ino):
                await fs.files.replay_writes(ino, [(offset, data) for _, offset, data in left])
            del self._owed[ino]

    def _arrivals(self, outcome: LastCommit) -> tuple[dict[int, int], set[int]]:
        """Inode -> number of the last piece that is in the file already; and where nobody knows.

        A commit is only sent when what became of the one before is on the slate.
        """
        there, unknown = {}, set()
        for kind in (APPENDING, COMMITTING):
            for _, data in self._slate.records(kind):
                ino, upto, no, index = _COMMIT.unpack(data)
                if not outcome and kind == APPENDING:
                    unknown.add(ino)
                    there[ino] = upto
                elif was_committed(outcome, no, index):
                    there[ino] = upto
        done = {number for number, _ in self._slate.records(CHANGED)}
        for number, data in self._slate.records(PLACING):
            if number + 1 in done:
                ino, upto, _, _ = _COMMIT.unpack(data)
                there[ino] = upto
        return there, unknown


async def _exists(fs: FileSystem, ino: int) -> bool:
    return await fs.session.read(lambda txn: txn.get(inode_key(ino))) is not None


def _piece(number: int, data: bytes) -> Piece:
    ino, offset, cut = _PIECE.unpack_from(data)
    return number, ino, offset, None if cut else data[_PIECE.size :]


def _uncut(pieces: Sequence[Piece]) -> dict[int, list[tuple[int, int, bytes]]]:
    """What is left of pieces, by inode: (number, offset, data), in the order they were written."""
    found: dict[int, list[tuple[int, int, bytes]]] = {}
    for number, ino, offset, data in pieces:
        known = found.setdefault(ino, [])
        if data is not None:
            known.append((number, offset, data))
        else:
            found[ino] = [(n, at, old[: offset - at]) for n, at, old in known if at < offset]
    return {ino: left for ino, left in found.items() if left}
