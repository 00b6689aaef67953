"""The interface for recording acknowledged changes that would be lost if the process died."""

from collections.abc import Callable, Iterable, Mapping, Sequence

from dfs.client.session.commit.commit_trace import CommitTrace
from dfs.volume.effects import Effect

Ranges = Iterable[tuple[bytes, bytes]]
# Whether the transaction with this commit number and index took effect, or None if that is unknown.
OutcomeLookup = Callable[[int, int], bool | None]


class ChangeRecorder:
    """Records nothing; `dfs.fuse.survive.change_log` overrides it for `--survive` mounts.

    Each method is called in the same scheduling step as the event that it reports.
    """

    @property
    def backlogged(self) -> bool:
        """Whether so much is recorded that writers must wait for commits."""
        return False

    def inode_allocated(self, ino: int) -> None:
        """A new inode will have this number."""

    def trace_next_commit(self) -> CommitTrace | None:
        """A trace for the transaction that the current task commits next, if one is wanted."""
        return None

    def session_replaced(self, outcome: OutcomeLookup) -> None:
        """A new session will reuse the commit numbers, so no record may keep an earlier one."""

    def transactions_sending(self, no: int, txns: Sequence[Sequence[Effect]]) -> None:
        """The session sends commit `no`, with these effects. A batch of a lease reports none."""

    def transactions_applied(self, no: int, verdicts: Sequence[bool]) -> None:
        """The view has the transactions of commit `no` whose verdict is true."""

    # ------------------------------------------------------------------ under the write lease

    def operation_applied(
        self, batch: int, changes: Mapping[bytes, bytes | None], ranges: Ranges, oldest: int
    ) -> None:
        """An operation was applied to the view and added to this batch; see `LocalTxn`."""

    def batch_sending(self, batch: int, no: int) -> None:
        """This batch as it stands, and all earlier ones, may become the session's commit `no`."""

    def operations_witnessed(self, upto: int) -> None:
        """The operations up to this `position` are durable and will reach the journal."""

    def batch_committed(self, batch: int) -> None:
        """The batch is in the journal."""

    def batches_lost(self) -> None:
        """The batches that are not in the journal will never be."""

    # ------------------------------------------------------------------ file data

    def position(self, ino: int = 0) -> int:
        """A position after all writes to this file so far, or after all operations."""
        return 0

    def data_written(self, ino: int, offset: int, data: bytes | bytearray | memoryview) -> None:
        """A write was accepted."""

    def data_committing(self, ino: int, upto: int, appended: bool, no: int, index: int) -> None:
        """The writes up to a `position` are transaction `index` of commit `no`, or of none if 0.

        `appended` means that some of them are appends whose offset is not fixed yet.
        """

    def append_placing(self, ino: int, upto: int) -> None:
        """The writes up to a `position`, which include appends, are in the next operation."""

    def data_guarded(self, ino: int, version: int) -> None:
        """The file's writes may only be committed while its content has this version."""

    def data_withdrawing(self) -> None:
        """The write of the current task is about to be discarded, and must not count as done."""

    def data_truncated(self, ino: int, size: int) -> None:
        """The data beyond `size` was discarded."""

    def data_committed(self, ino: int, upto: int) -> None:
        """The file's writes up to a `position` were committed or discarded."""
