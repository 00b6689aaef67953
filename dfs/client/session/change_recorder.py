"""What a client has acknowledged and not committed yet, told to whoever wants to keep it.

The death of its process loses that.  A mount whose next process goes on with the same programs
keeps it elsewhere (`dfs.fuse.survive.change_log`); this one, which all others have, keeps nothing.
"""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from dfs.client.session.commit_trace import CommitTrace

Ranges = Iterable[tuple[bytes, bytes]]


class ChangeRecorder:
    """Each method is called in the step in which it becomes so."""

    @property
    def backlogged(self) -> bool:
        """Whether so much is kept that who writes has to wait for commits."""
        return False

    def inode_allocated(self, ino: int) -> None:
        """A new inode will have this number."""

    def trace_next_commit(self) -> "CommitTrace | None":
        """Told of the operation that this task commits next; None: nobody wants to know."""
        return None

    # ------------------------------------------------------------------ under the delegation

    def operation_applied(
        self, batch: int, changes: Mapping[bytes, bytes | None], ranges: Ranges, oldest: int
    ) -> None:
        """An operation was done here, as of `dfs.volume.localtxn`, and is in that batch."""

    def batch_sending(self, batch: int, no: int) -> None:
        """All of the batch so far, and those before it, may become the session's commit `no`."""

    def operations_witnessed(self, upto: int) -> None:
        """The operations until `mark` gave that will be in the journal, whatever happens."""

    def batch_committed(self, batch: int) -> None:
        """It is in the journal."""

    def batches_lost(self) -> None:
        """No batch that is not will ever be."""

    # ------------------------------------------------------------------ data of files

    def position(self, ino: int = 0) -> int:
        """Stands for all that was written (to this file), or done here, until now."""
        return 0

    def data_written(self, ino: int, offset: int, data: bytes | bytearray | memoryview) -> None:
        """A write was accepted."""

    def data_committing(self, ino: int, upto: int, appended: bool, no: int, index: int) -> None:
        """What was written until a `mark` is part `index` of commit `no`; 0: of none.

        `appended`: some of it has no other place than the end of the file.
        """

    def append_placing(self, ino: int, upto: int) -> None:
        """What was written until a `mark`, and partly appended, is in what is `changed` next."""

    def data_truncated(self, ino: int, size: int) -> int:
        """What was written beyond that size is gone; returns a number for `restored`."""
        return 0

    def truncation_undone(self, ino: int, number: int) -> None:
        """It is there after all."""

    def data_committed(self, ino: int, upto: int) -> None:
        """What was written to the file until a `mark` is committed, or given up."""
