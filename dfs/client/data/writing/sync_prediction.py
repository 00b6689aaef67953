"""Predicting which write will be followed by an fsync, so that its commit can start early.

Programs repeat themselves: a few writes to a log, then fsync. If a file was synced twice after the
same number of writes, the next commit starts as soon as that many writes have been acknowledged,
before the program calls fsync. A wrong prediction only makes a commit slightly earlier.

Programs also create many files in the same way, such as the rollback journals of a database. A new
file is therefore expected to follow the first fsyncs of the previous few files.

With its writeback cache, the kernel sends the writes, then the file's times, then the fsync. The
commit then starts after the times, which would otherwise need a second commit.
"""

from collections import deque

from dfs.client.data.openfile import OpenFile

MIN_STREAK = 3  # consecutive files with the same pattern before a new file is expected to follow it
FIRST_SYNCS = 2  # fsyncs of a new file that are predicted from earlier files
MAX_DUE = 16  # without a mount nothing takes files from `due`, and the oldest are dropped


class SyncPredictor:
    """Counts the writes and fsyncs of files. `due` has the files whose fsync is expected now."""

    __slots__ = ("_patterns", "_times_follow", "due")

    def __init__(self, *, times_follow: bool = False) -> None:
        """`times_follow`: the kernel sets the file's times between the last write and the fsync."""
        self._times_follow = times_follow
        self.due: deque[OpenFile] = deque(maxlen=MAX_DUE)
        # For each of a file's first fsyncs: [writes before it in the last file, length of streak].
        self._patterns = [[0, 0] for _ in range(FIRST_SYNCS)]

    def _usual_writes(self, sync_number: int) -> int:
        if sync_number >= FIRST_SYNCS:
            return 0
        writes, streak = self._patterns[sync_number]
        return writes if streak >= MIN_STREAK else 0

    def opened(self, file: OpenFile) -> None:
        """Record the first open of a file."""
        file.expected_writes = self._usual_writes(0)

    def wrote(self, file: OpenFile) -> None:
        """Record a write."""
        file.writes += 1
        if file.writes == file.expected_writes and not self._times_follow:
            self.due.append(file)

    def times_set(self, file: OpenFile) -> None:
        """Record that the file's times were set."""
        if self._times_follow and file.writes and file.writes == file.expected_writes:
            self.due.append(file)

    def synced(self, file: OpenFile) -> None:
        """Record an fsync, and predict the next one."""
        writes = file.writes
        file.writes = 0
        if not writes:
            return
        if file.sync_count < FIRST_SYNCS:
            pattern = self._patterns[file.sync_count]
            pattern[:] = (writes, pattern[1] + 1 if writes == pattern[0] else 1)
        repeated = writes == (file.previous_writes or file.expected_writes)
        file.sync_count += 1
        file.expected_writes = self._usual_writes(file.sync_count) or (writes if repeated else 0)
        file.previous_writes = writes

    def closed(self, file: OpenFile) -> None:
        """Record the last close of a file. Writes without an fsync end the streak."""
        if file.writes and file.sync_count < FIRST_SYNCS:
            self._patterns[file.sync_count][1] = 0
