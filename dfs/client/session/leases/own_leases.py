"""The leases that a session holds: their phases, and the timer that they share.

The write lease on `/` and the subtree leases differ only in the messages that begin, renew and end
them. `LeaseHolder` and `SubtreeLeases` send those messages. This module does no I/O.
"""

from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from math import inf
from typing import TYPE_CHECKING

from dfs.client.session.commit.write_lease import LEASE_SECONDS
from dfs.client.session.hooks import SessionHooks
from dfs.volume.grants.leases import Lease

if TYPE_CHECKING:
    from dfs.base.ids import Ino


class LeasePhase(Enum):
    """The life cycle of a lease, in order. A lost session ends a lease in any phase.

    | phase     | serves operations | entered when                                             |
    |-----------|-------------------|----------------------------------------------------------|
    | HELD      | yes               | the view has reached the grant                           |
    | WANTED    | yes               | `OwnLeases.release` is called, for example on a recall   |
    | DRAINING  | yes, unbuffered   | the recall hook has expired the kernel's caches          |
    | STOPPED   | no                | the writes that it covers have left their buffers        |
    | RETURNING | no                | its changes are in the journal, and the return is sent   |
    """

    HELD = auto()
    WANTED = auto()
    DRAINING = auto()
    STOPPED = auto()
    RETURNING = auto()


class FileLeaseUse(Enum):
    """Why a writer has taken the lease on a file, without the planner."""

    WRITES = auto()
    # Other sessions write the file too. The kernel caches nothing under such a lease, or each of
    # its returns would expire the names of all the others.
    TURN = auto()


class OwnLease:
    """A lease of this session."""

    __slots__ = (
        "allows_caching", "granted_at", "held", "path", "phase", "row", "stopped", "takes_bytes",
        "use", "used_at",
    )  # fmt: skip

    def __init__(self, row: Lease, now: float, use: FileLeaseUse | None = None) -> None:
        self.row = row
        self.use = use
        self.granted_at = now
        self.path: tuple[Ino, ...] = ()  # the root and its ancestors, once they were needed
        self.used_at = now
        self.enter(LeasePhase.HELD)

    def enter(self, phase: LeasePhase) -> None:
        """Move on to the next phase."""
        self.phase = phase
        # These are attributes because every operation reads them.
        self.held = phase is LeasePhase.HELD
        self.allows_caching = self.held and self.use is not FileLeaseUse.TURN
        self.takes_bytes = self.row.write and phase in (LeasePhase.HELD, LeasePhase.WANTED)
        self.stopped = phase in (LeasePhase.STOPPED, LeasePhase.RETURNING)


class OwnLeases:
    """The leases of one session: either the write lease on `/`, or subtree leases.

    They are valid for `LEASE_SECONDS` from the *sending* of the last request whose reply renewed
    them. The leader counts from the arrival of that request, and waits longer before it revokes
    them. A holder that was suspended or partitioned therefore finds its leases expired before any
    other session can change what they cover. An expired lease keeps its phase, and serves again
    after the next renewal.
    """

    __slots__ = ("_hooks", "_wake", "drain", "subtrees", "valid_until", "volume")

    def __init__(self, hooks: SessionHooks, wake: Callable[[], object]) -> None:
        """`wake` wakes the commit task, which returns the leases that have stopped."""
        self.volume: OwnLease | None = None  # the write lease on `/`; `LeaseHolder` writes it
        self.subtrees: dict[Ino, OwnLease] = {}  # by root; `SubtreeLeases` writes it
        self.valid_until = -inf  # a monotonic time
        # It commits the writes that a lease covers, and then calls back. `BufferRecalls` sets it.
        self.drain: Callable[[OwnLease, Callable[[], None]], None] | None = None
        self._hooks = hooks
        self._wake = wake

    def clear(self) -> None:
        """Drop all leases, because the session is lost."""
        self.volume = None
        self.subtrees = {}
        self.expire()

    # ------------------------------------------------------------------ the timer

    def renew(self, asked_at: float) -> None:
        """Record a reply that renews the leases, to a request that was sent at `asked_at`."""
        self.valid_until = max(self.valid_until, asked_at + LEASE_SECONDS)

    def expire(self) -> None:
        """Let no lease serve until the next renewal."""
        self.valid_until = -inf

    # ------------------------------------------------------------------ use

    def use(self, own: OwnLease | None, now: float) -> bool:
        """Whether a lease may serve an operation now, which counts as a use."""
        if own is None or own.stopped or now > self.valid_until:
            return False
        own.used_at = now
        return True

    def excludes_others(self, now: float) -> bool:
        """Whether the write lease on `/` proves that no other session has changed the volume.

        The proof ends when the return is sent, and not with its reply. The leader lets other
        sessions commit as soon as it has the request, and the reply may be slow or lost.
        """
        own = self.volume
        if own is None or now > self.valid_until:
            return False
        return not own.stopped or own.phase is not LeasePhase.RETURNING

    @property
    def is_stopping(self) -> bool:
        """Whether a lease waits for its return."""
        if self.volume is not None:
            return self.volume.stopped
        return any(own.stopped for own in self.subtrees.values())

    # ------------------------------------------------------------------ return

    def release(self, own: OwnLease) -> None:
        """Start to return a lease.

        The kernel may still answer from names that it has cached under the lease, so the lease
        stops only after the recall hook has expired them. Operations continue until then, because
        the hook may have to wait for one.
        """
        if not own.held:
            return
        may_be_cached = own.allows_caching
        own.enter(LeasePhase.WANTED)
        expire_caches = self._hooks.lease_recall
        if expire_caches is not None and may_be_cached:
            expire_caches(partial(self._drain, own))
        else:
            self._drain(own)

    def _drain(self, own: OwnLease) -> None:
        if self.drain is not None and own.row.write and own.phase is LeasePhase.WANTED:
            self.drain(own, partial(self._stop, own))
        else:
            self._stop(own)

    def _stop(self, own: OwnLease) -> None:
        # A hook may finish after the session has lost this lease and got another on the same
        # root. The new lease is another object, so it is not affected.
        if own.stopped:
            return
        own.enter(LeasePhase.STOPPED)
        if own.row.write:
            for end_loan in self._hooks.write_lease_stopped:
                end_loan()
        self._wake()
