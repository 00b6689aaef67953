"""The failure state of one file's buffered writes, which decides whether they are kept."""

from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import NamedTuple

from dfs.client.data.writing.writebuffer import DirtySegment
from dfs.client.session.commit.commit_trace import CommitTrace
from dfs.errors import FsError
from dfs.volume.items import Inode
from dfs.volume.view import Txn

UNKNOWN_VERSION = -1  # matches no `Inode.dataver`


class WriteFate(Enum):
    """What may still become of the buffered writes of a file."""

    COMMIT = auto()  # They are committed, like any write that races with another client's.
    # A call has reported that their commit failed, or an unlock has gone ahead of them. They are
    # committed only if no other client has changed the file since the first attempt. Otherwise
    # a mount has a conflict, and any other client discards them.
    GUARDED = auto()
    # As GUARDED, and the failure of every one was reported. They end with the last writer. In a
    # mount, only a write whose own call has failed gets here, and it outlasts its writer.
    FAILED = auto()


class CommitInDoubt(NamedTuple):
    """A commit that got no reply, so that its outcome is unknown."""

    trace: CommitTrace
    segments: list[DirtySegment]
    has_appends: bool
    position: int = 0  # It completes the writes up to this `ChangeRecorder.position`.


class WriteFailures:
    """What has gone wrong with a file's writes. Only the methods in this table change the fields.

    | method              | `fate`                 | other fields                                  |
    |---------------------|------------------------|-----------------------------------------------|
    | `commit_began`      |                        | sets `base_version`, unless it is set         |
    | `confirm_base`      |                        | replaces an unknown `base_version`            |
    | `commit_failed`     |                        | replaces an unknown `base_version` of COMMIT  |
    | `changed_here`      |                        | advances `base_version`, if it is known       |
    | `write_back_failed` |                        | sets `error`, unless it is set                |
    | `refuse_write`      |                        | clears `error`                                |
    | `guard`             | COMMIT to GUARDED (1)  | clears `range_check`                          |
    | `narrow_guard`      |                        | sets `range_check`                            |
    | `admit`             |                        | advances `base_version` past harmless changes |
    | `inherit_guard`     | COMMIT to GUARDED      | sets `base_version`                           |
    | `unlock_failed`     |                        | sets `failure_known`                          |
    | `sync_failed`       | COMMIT to GUARDED (1), | sets `failure_known`, clears `error`          |
    |                     | GUARDED to FAILED (2)  |                                               |
    | `no_space_reported` |                        | sets `failure_known`, clears `error`          |
    | `written_again`     | FAILED to GUARDED      |                                               |
    | `conflict_found`    |                        | sets `conflict`                               |
    | `reply_lost`        |                        | sets `in_doubt`                               |
    | `doubt_resolved`    |                        | clears `in_doubt`                             |
    | `writes_left`       | any to COMMIT          | clears all but `in_doubt` and `overdraft`     |
    | `writes_dropped`    | any to COMMIT          | clears all but `overdraft`                    |
    | `quota_exceeded`    |                        | sets `overdraft`                              |
    | `overdraft_settled` |                        | clears `overdraft`                            |

    1. Only with a `base_version`. Without one, no commit of these writes has failed.
    2. Only with `may_give_up`. One call can make both steps.

    The fields are plain attributes because every write reads them.
    """

    __slots__ = (
        "base_version", "conflict", "error", "failure_known", "fate", "in_doubt", "overdraft",
        "presumed_bases", "range_check",
    )  # fmt: skip

    def __init__(self) -> None:
        self.fate = WriteFate.COMMIT
        self.base_version: int | None = None  # `Inode.dataver` when the unfinished commits began
        self.presumed_bases: Sequence[Inode] = ()  # the candidates, if that version is unknown
        self.error: FsError | None = None  # of a background commit; it refuses the next write
        self.failure_known = False  # A call has failed because these writes were not committed.
        self.conflict = ""  # why a reintegration must save the writes; the file's path completes it
        self.in_doubt: CommitInDoubt | None = None
        self.overdraft: FsError | None = None  # of cached pages that were stored without room
        self.range_check: Callable[[Txn], bool] | None = None  # See `narrow_guard`.

    def commit_began(self, version: int, presumed: Sequence[Inode] = ()) -> None:
        """Record an attempt to commit the writes on top of this version of the content."""
        if self.base_version is None:
            self.base_version = version
            self.presumed_bases = presumed

    def confirm_base(self, inode: Inode) -> None:
        """Learn an unknown version, if the inode shows that no other client has changed it."""
        if self.base_version == UNKNOWN_VERSION and inode in self.presumed_bases:
            self.base_version = inode.dataver

    def commit_failed(self, version: int) -> None:
        """Record the version at the end of an attempt, if it was unknown at the beginning.

        No call has reported a failure yet, so the writes still race with every change up to now.
        """
        if self.base_version == UNKNOWN_VERSION and self.fate is WriteFate.COMMIT:
            self.base_version = version

    def changed_here(self) -> None:
        """Record that this client has changed the content, and has left writes buffered."""
        if self.base_version is not None and self.base_version != UNKNOWN_VERSION:
            self.base_version += 1

    def write_back_failed(self, error: FsError) -> None:
        """Record the failure of a commit whose error may not reach the file's writers."""
        self.error = self.error or error

    def refuse_write(self) -> None:
        """Raise the error of a background commit once, so that the program stops in time."""
        error = self.error
        self.error = None
        if error is not None:
            raise error

    def guard(self) -> None:
        """Keep the writes of a failed commit from landing on another client's newer data."""
        self.range_check = None
        if self.base_version is not None and self.fate is WriteFate.COMMIT:
            self.fate = WriteFate.GUARDED

    def narrow_guard(self, are_untouched: Callable[[Txn], bool]) -> None:
        """Let writes that have only lost their right land on any content that passes a test."""
        self.range_check = are_untouched

    def admit(self, txn: Txn, version: int) -> bool:
        """Return whether the writes may land on the content of `txn`, which has this version."""
        if self.fate is WriteFate.COMMIT or version == self.base_version:
            return True
        if self.range_check is None or not self.range_check(txn):
            return False
        self.base_version = version
        return True

    def inherit_guard(self, base_version: int) -> None:
        """Restore the guard that an earlier mount process had put on the writes."""
        self.base_version = base_version
        self.guard()

    def unlock_failed(self) -> None:
        """Record that the end of a lock has reported that the writes are not committed."""
        self.failure_known = True

    def sync_failed(self, *, may_give_up: bool) -> None:
        """Record that a writer's `fsync` or `close` has reported a failure."""
        self.error = None
        self.failure_known = True
        self.guard()
        if may_give_up and self.fate is WriteFate.GUARDED:
            self.fate = WriteFate.FAILED

    def no_space_reported(self) -> None:
        """Like `sync_failed`, for writes that `WriteRights` guards when that becomes necessary."""
        self.error = None
        self.failure_known = True

    def written_again(self) -> None:
        """Record a new write, which must not be given up with those whose failure was reported."""
        if self.fate is WriteFate.FAILED:
            self.fate = WriteFate.GUARDED

    def conflict_found(self, why: str) -> None:
        """Record that the writes can be neither committed nor discarded."""
        self.conflict = why

    def reply_lost(self, attempt: CommitInDoubt) -> None:
        """Record a commit that must not be repeated until its outcome is known."""
        self.in_doubt = attempt

    def doubt_resolved(self) -> None:
        """Record that the commit in doubt no longer holds up the next one."""
        self.in_doubt = None

    def writes_left(self) -> None:
        """Record that the writes of all earlier attempts were committed or truncated away."""
        self.error = None
        self.failure_known = False
        self.conflict = ""
        self.fate = WriteFate.COMMIT
        self.base_version = None
        self.presumed_bases = ()
        self.range_check = None

    def writes_dropped(self) -> None:
        """Record that the whole buffer was discarded."""
        self.in_doubt = None
        self.writes_left()

    def quota_exceeded(self, error: FsError) -> None:
        """Record that cached pages were accepted beyond a quota."""
        self.overdraft = error

    def overdraft_settled(self) -> None:
        """Record that the overdraft is reported, or needs no report."""
        self.overdraft = None


def _forwarded(field: str) -> property:
    return property(
        lambda file: getattr(file.failures, field),
        lambda file, value: setattr(file.failures, field, value),
    )


class OldFailureNames:
    """COMPAT(0.5): the members of `OpenFile` that `failures` replaces; dfs does not use them."""

    __slots__ = ()

    base_version = _forwarded("base_version")
    error = _forwarded("error")
    failure_known = _forwarded("failure_known")
    fate = _forwarded("fate")
    forget_failures = _forwarded("writes_left")
    guard_writes = _forwarded("guard")
    in_doubt = _forwarded("in_doubt")
    note_own_change = _forwarded("changed_here")
    overdraft = _forwarded("overdraft")
