"""What a lost session leaves unfinished, and what its reintegration reports back."""

from collections.abc import Callable
from types import MappingProxyType
from typing import NamedTuple

from dfs.base.ids import NO_SESSION, SessionId
from dfs.client.session.commit.retained_chunks import Retained
from dfs.client.session.recovery import LastCommit
from dfs.volume.grants.locks import LockTarget, RangeLock
from dfs.volume.localtxn import LocalTxn
from dfs.volume.view import View

HeldLock = tuple[LockTarget, RangeLock]


class StrandedOperation(NamedTuple):
    """An operation that was acknowledged under a write lease, and is not known to be durable."""

    number: int
    txn: LocalTxn
    size: int  # estimated bytes
    time: float  # monotonic
    copies_again: bool = False  # The chunks of `txn.copied` are gone, so it needs its source.


class StrandedChanges(NamedTuple):
    """The input of `dfs.client.reintegration`."""

    sid: SessionId
    nonce: bytes
    view: View  # a copy of the session's last view, which includes the operations
    operations: list[StrandedOperation]
    last_sent: int  # Operations with higher numbers never left the client.
    since: int  # The journal up to this entry has no commit whose result is unknown.
    had_write_lease: bool
    had_commit_in_flight: bool  # a validated one, whose callers wait for its result
    # The locks that the session held, and those under which it made the operations. The owner of
    # each is only a label.
    locks: list[HeldLock]
    was_due: bool = False  # see `SessionState.lose_before_next_change`
    retained: Retained = MappingProxyType({})
    # A reintegration starts with these two only if another process has saved the changes.
    in_doubt: bool = False  # Unknown sessions may have committed any part of them.
    has_conflict: bool = False  # None of them may be applied.


class ReintegrationResult(NamedTuple):
    """How the next session of the client continues."""

    complete: bool  # Programs have lost nothing.
    last_commit: LastCommit = ()  # of the lost session
    lock_keeper: bytes = b""  # the nonce of an open session that passes its locks on
    # Whether programs have since buffered writes that nothing has checked, and no keeper protects.
    has_unchecked_writes: Callable[[], bool] = lambda: False
    lock_keeper_id: SessionId = NO_SESSION
