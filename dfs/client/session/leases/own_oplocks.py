"""The oplocks of one session, from request to release; see `metadata/leader/OPLOCKS.md`.

This module does no I/O and reads no clock.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from math import inf

from dfs.client.session.commit.write_lease import LeaseBatch, WriteLease
from dfs.volume.items import GROUP_SIZE

UNUSED = 0.1  # seconds after which the next watch releases an oplock
MAX_GRANTS = 128  # above this number, the older half is dropped, which keeps releases short


@dataclass(slots=True, eq=False)
class OplockGrant:
    """The keys of one granted request."""

    serial: int
    keys: Collection[bytes]
    used_at: float
    keep_until: float  # until when a ticket does not end it, unless its operation has run


HeldOplocks = Mapping[bytes, OplockGrant]


class OwnOplocks:
    """A request is in flight, then granted, then dropped, and at last part of a release."""

    def __init__(self, pending: WriteLease) -> None:
        # The oplocks of the validated transactions that have no result yet. `Committer` sets it.
        self.committing: Callable[[], Collection[HeldOplocks]] = tuple
        # Whether a file has buffered writes, which need its oplock. `BufferRecalls` sets it.
        self.is_buffered: Callable[[int], bool] = lambda _ino: False
        self.trusted_ballot: object = None  # of the leader whose grants need no confirmation
        self._pending = pending
        self._serial = 0
        self._distrusted = 0  # the requests up to this one cannot set `trusted_ballot`
        self._in_flight: set[int] = set()
        self._grants: dict[int, OplockGrant] = {}
        self._usable: dict[bytes, OplockGrant] = {}
        # A release is (last serial number, *those that it omits). It waits for a batch.
        self._waiting: deque[tuple[LeaseBatch | None, tuple[int, ...]]] = deque()
        self._release: tuple[int, ...] = (0,)

    # ------------------------------------------------------------------ requests

    def begin_request(self) -> int:
        """Return the serial number of a new request, which `end_request` must follow."""
        self._serial += 1
        self._in_flight.add(self._serial)
        return self._serial

    def end_request(self, serial: int) -> None:
        """Record that no reply to this request will be used any more."""
        self._in_flight.discard(serial)

    def note_grant(self, grant: OplockGrant, ballot: object) -> None:
        """Start to use a grant, after the view has reached its reply."""
        if grant.serial not in self._in_flight:
            return
        if grant.serial > self._distrusted:
            self.trusted_ballot = ballot
        if len(self._grants) >= MAX_GRANTS:
            times = sorted(each.used_at for each in self._grants.values())
            self._drop(grant.used_at, times[len(times) // 2])
        self._grants[grant.serial] = grant
        for key in grant.keys:
            if (earlier := self._usable.get(key)) is not None:
                earlier.keep_until = -inf
            self._usable[key] = grant

    def distrust(self) -> None:
        """Require a confirmation for the next grant, because there may be a new leader."""
        self.trusted_ballot, self._distrusted = None, self._serial

    # ------------------------------------------------------------------ use

    def find(self, keys: Iterable[bytes], now: float) -> HeldOplocks | None:
        """The grants of all these keys, or None. This counts as a use."""
        found = {}
        for key in keys:
            if (grant := self._usable.get(key)) is None:
                return None
            grant.used_at = now
            found[key] = grant
        return found

    def holds(self, keys: Collection[bytes], now: float) -> bool:
        """Whether the view is current for these keys, and a local operation may change them."""
        if (found := self.find(keys, now)) is None:
            return False
        committing = self.committing()
        return not committing or all(map(found.keys().isdisjoint, committing))

    def note_done(self, keys: Iterable[bytes]) -> None:
        """Record that the operation which has collected these oplocks needs no more."""
        for key in keys:
            self._usable[key].keep_until = -inf

    def are_granted(self, oplocks: HeldOplocks) -> bool:
        """Whether a queued transaction still has its oplocks."""
        return all(grant.serial in self._grants for grant in oplocks.values())

    # ------------------------------------------------------------------ release

    def note_ticket(self, now: float) -> None:
        """Stop using the oplocks, because another session waits or the leader is new."""
        self.distrust()
        self._drop(now, inf)

    def clear(self) -> None:
        """Give up all oplocks and requests, because a shared lease or the session has ended."""
        self.distrust()
        self._in_flight = set()
        self._grants = {}
        self._usable = {}

    def _drop(self, now: float, used_by: float) -> None:
        needed = {grant for oplocks in self.committing() for grant in oplocks.values()}
        for grant in [*self._grants.values()]:
            if grant.used_at <= used_by and grant.keep_until <= now and not self._has_bytes(grant):
                for key in grant.keys:
                    if self._usable.get(key) is grant:
                        del self._usable[key]
                if grant not in needed:
                    del self._grants[grant.serial]

    def _has_bytes(self, grant: OplockGrant) -> bool:
        files = (key for key in grant.keys if len(key) == GROUP_SIZE)
        current = (key for key in files if self._usable.get(key) is grant)
        return any(self.is_buffered(int.from_bytes(key[:8])) for key in current)

    def report(self, now: float) -> tuple[int, ...]:
        """The last serial number and the newest release, for `vol.tail`."""
        self._drop(now, now - UNUSED)
        waiting = self._waiting
        batches = self._pending.batches
        last = batches[-1] if batches else None
        if waiting and waiting[-1][0] is last:
            waiting.pop()
        waiting.append((last, (self._serial, *self._grants, *self._in_flight)))
        while waiting and self._is_final(waiting[0][0]):
            self._release = waiting.popleft()[1]
        return self._serial, *self._release

    def _is_final(self, batch: LeaseBatch | None) -> bool:
        """Whether neither a commit nor a replay can write the values of this batch again."""
        batches = self._pending.batches
        return batch is None or not batches or batches[0].number > batch.repeated_until
