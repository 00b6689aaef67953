"""One client's estimate of the bytes that a volume and its directories hold.

No item counts them. An operation under a subtree lease may write nothing above its root, and older
clients would not keep such a count. The client estimates them instead:

    usage = the sums of a recent checkpoint, from a metadata node
          + the growth of this client's transactions that the checkpoint lacks

The estimate is exact while no other session writes, and the sums are then rarely read. Otherwise
the client renews them as it writes, and always before it refuses something. An operation that must
wait for sums raises `Missing`, as it does for a tree node.
"""

import logging
from collections import deque
from collections.abc import Callable, Collection, Sequence
from math import inf
from typing import NamedTuple

import trio

from dfs.client.session.hooks import DIRECTORY_SUMS
from dfs.client.session.session import Session
from dfs.client.volumes.directory_sums import SumsAnswer, SumsReader
from dfs.errors import DfsError, UnknownMethod
from dfs.volume.directory_quotas import MAX_SUMS_WAIT
from dfs.volume.held import WHOLE_VOLUME
from dfs.volume.trees.node import Missing
from dfs.volume.view import Txn

log = logging.getLogger(__name__)

# Seconds since the sums were read, if other sessions have written since:
RENEW_AFTER = 5.0  # they are read again in the background
USE_FOR = 15.0  # growth waits for new sums
# The same if no other session has written. Recovery after a crash or a lost lease counts no growth.
REFUSE_FOR = 1.0  # a refusal waits for new sums
RENEW_ANYWAY = 120.0  # they are read again in the background
WAIT = 2.0  # seconds that a node may take to update sums of which the client has older ones
TIMEOUT = MAX_SUMS_WAIT + 5  # seconds for reading the sums from any node
TOLERATED_AGE = 120.0  # seconds; older sums cause a warning
MAX_STEPS = 4096  # own journal entries with growth, after which the sums are read again
POLL_WAIT = 2.0  # seconds that `statfs` waits for new sums; health probes allow it 5
POLL_BURST = 12.0  # seconds in which calls of `statfs` may together wait for `POLL_SHARE` of them
POLL_SHARE = 0.25


class HeldTotals(NamedTuple):
    """What is below a directory, or a change of that."""

    held: int = 0  # bytes; see `dfs.volume.held`
    inodes: int = 0
    size: int = 0  # the sum of the file sizes

    def plus(self, other: HeldTotals, sign: int = 1) -> HeldTotals:
        """Return the sum, or with `sign` -1 the difference."""
        return HeldTotals(
            self.held + sign * other.held,
            self.inodes + sign * other.inodes,
            self.size + sign * other.size,
        )


Growth = dict[int, HeldTotals]  # by the directory of a quota, or `WHOLE_VOLUME`
_NOTHING = HeldTotals()


def _add(growth: Growth, more: Growth, sign: int = 1) -> None:
    for ino, totals in more.items():
        growth[ino] = growth.get(ino, _NOTHING).plus(totals, sign)


class OwnGrowth:
    """What this client has added below each quota since the checkpoint of its sums."""

    def __init__(self) -> None:
        self.total: Growth = {}
        self.steps: deque[tuple[int, Growth]] = deque()  # the part in the journal, by entry
        self.covered = 0  # the last entry that the sums contain

    def note_journaled(self, seq: int, growth: Growth) -> None:
        """Record in which entry a part of `total` is."""
        if seq <= self.covered:
            _add(self.total, growth, -1)
        elif self.steps and self.steps[-1][0] >= seq:
            _add(self.steps[-1][1], growth)
        else:
            self.steps.append((seq, growth))
        if len(self.steps) > 16 * MAX_STEPS:  # No node has sums, so these entries are long past.
            _, oldest = self.steps.popleft()
            _add(self.steps[0][1], oldest)

    def cover(self, seq: int) -> None:
        """Drop what the sums of entry `seq` contain."""
        self.covered = seq
        while self.steps and self.steps[0][0] <= seq:
            _add(self.total, self.steps.popleft()[1], -1)


class _TxnGrowth:
    """The `Tally` of one transaction, which counts only if the transaction takes effect."""

    __slots__ = ("_on_change", "_own", "growth")

    def __init__(self, own: OwnGrowth, on_change: Callable[[], None]) -> None:
        self._own = own
        self._on_change = on_change
        self.growth: Growth = {}

    def applied(self) -> None:
        _add(self._own.total, self.growth)
        self._on_change()

    def journaled(self, seq: int) -> None:
        self._own.note_journaled(seq, self.growth)
        self._on_change()


class UsageEstimate:
    """The usage of a session's volume, and of its directories that have quotas."""

    def __init__(self, session: Session, on_change: Callable[[], None] = lambda: None) -> None:
        """`on_change` is called whenever the usage or `recent_until` may have changed."""
        self._on_change = on_change
        self._session = session
        self._now = session.cluster.clock.monotonic
        self._reader = SumsReader(session.cluster, session.volume)
        self._own = OwnGrowth()
        self._sums: Growth = {}
        self._wanted: set[int] = set()  # the directories whose sums are read
        self._read_for: set[int] = set()  # those that were known to the last attempt
        self._read_at = -inf  # when that attempt ended
        self._current_at = -inf  # likewise, of the attempts that did not accept older sums
        self._asked_after = -1  # the last entry of the view when the latest of those began
        self._changed = 0  # the last entry that may have a change which `_own` lacks
        self._excused = -1  # see `require_current`
        self._may_poll_at = -inf
        self._reading = trio.Lock()
        self._renewal: trio.Event | None = None  # set when the background task ends
        self.failing = False  # the sums are absent or outdated
        self.is_supported = True  # COMPAT(0.4): its nodes know only the sizes of files.
        self.nursery: trio.Nursery | None = None  # set by `FileSystem.run`

    def watch(self, directories: Collection[int]) -> None:
        """Set the directories that have quotas, and `WHOLE_VOLUME` if it has one."""
        if self._wanted != set(directories):
            self._wanted = set(directories)
            self._read_for &= self._wanted
            self.note_change()

    def note_change(self) -> None:
        """Note that the view has a change which this client has not counted."""
        self._changed = self._session.view.seq
        self._on_change()

    def count(self, txn: Txn, directories: Sequence[int], change: HeldTotals) -> None:
        """Add to the usage of these directories, if the transaction takes effect."""
        if not isinstance(tally := txn.tally, _TxnGrowth):
            tally = txn.tally = _TxnGrowth(self._own, self._on_change)
        _add(tally.growth, dict.fromkeys(directories, change))

    def of(self, directory: int, txn: Txn | None = None) -> HeldTotals:
        """Return the usage, including what a transaction has counted so far."""
        if self.failing:
            # The view can get a commit before the reply does. Without sums, its new holes would
            # then count as data, and the holes that it has filled would not count at all.
            self._session.tally_view()
        found = self._sums.get(directory, _NOTHING).plus(self._own.total.get(directory, _NOTHING))
        if txn is not None and isinstance(txn.tally, _TxnGrowth):
            return found.plus(txn.tally.growth.get(directory, _NOTHING))
        return found

    def knows(self, directory: int) -> bool:
        """Whether a node has sent the sums of this directory."""
        return directory in self._sums

    @property
    def is_renewing(self) -> bool:
        """Whether a background task is reading new sums."""
        return self._renewal is not None

    @property
    def covers_view(self) -> bool:
        """Whether the sums contain every journal entry of the view."""
        return self._session.view.seq <= self._own.covered

    # ------------------------------------------------------------------ the age of the sums

    def require_recent(self, *, may_wait: bool = True) -> None:
        """Raise `Missing` if the sums are too old to admit growth, and renew them before that.

        Without `may_wait`, any sums will do.
        """
        age = self._now() - self._read_at
        is_too_old = may_wait and age > USE_FOR and self._is_inexact()
        if len(self._read_for) < len(self._wanted) or is_too_old:
            raise Missing(DIRECTORY_SUMS)
        if age > self._renewal_age():
            self._renew_soon(RENEW_AFTER)

    @property
    def recent_until(self) -> float:
        """The monotonic time until which a repeated `require_recent` has nothing to do."""
        return self._read_at + self._renewal_age() if self._wanted else inf

    def _is_inexact(self) -> bool:
        return self.failing or self._changed > self._own.covered

    def _renewal_age(self) -> float:
        is_urgent = self._is_inexact() or len(self._own.steps) > MAX_STEPS
        return RENEW_AFTER if is_urgent else RENEW_ANYWAY

    def require_current(self) -> None:
        """Raise `Missing` if the sums are too old to refuse growth.

        They must contain all changes of other sessions that preceded the operation, because those
        may have freed room. Changes that arrive while it waits for sums are concurrent with it, and
        are excused for one refusal. Otherwise it would wait for as long as others write.
        """
        is_old = self._now() > self._current_at + REFUSE_FOR
        lacks_changes = self._changed > max(self._own.covered, self._excused)
        if is_old or (lacks_changes and not self.failing):
            raise Missing(DIRECTORY_SUMS)

    def note_refusal(self) -> None:
        """Make the next refusal wait for the changes that were excused for this one."""
        self._excused = -1

    async def poll(self) -> None:
        """Renew the sums for `statfs` if others have written, without delaying it for long."""
        is_known = len(self._read_for) == len(self._wanted)
        began = self._now()
        if (is_known and self._changed <= self._own.covered) or began < self._may_poll_at:
            return
        with trio.move_on_after(POLL_WAIT):
            if self._renewal is not None:  # It may have begun before the changes.
                await self._renewal.wait()
            if (renewal := self._renew_soon(0.0)) is not None:
                await renewal.wait()
        cost = (self._now() - began) / POLL_SHARE
        self._may_poll_at = max(self._may_poll_at, began - POLL_BURST) + cost

    def _renew_soon(self, max_age: float) -> trio.Event | None:
        if self._renewal is None and self.nursery is not None:
            self._renewal = trio.Event()
            self.nursery.start_soon(self._renew, max_age, self._renewal)
        return self._renewal

    async def _renew(self, max_age: float, done: trio.Event) -> None:
        try:
            await self._read_once(max_age)
        finally:
            self._renewal = None
            done.set()

    # ------------------------------------------------------------------ reading the sums

    async def read_sums(self, max_age: float = 0.0) -> None:
        """Read the sums for an operation. After a failure the estimate stays as it is."""
        await self._read_once(max_age)
        if not max_age:
            self._excused = self._changed

    async def _read_once(self, max_age: float) -> None:
        """Read the sums, unless another task has read good enough ones while this one waited."""
        read_at = self._read_at
        current_at = self._current_at
        changed = self._changed
        async with self._reading:
            if max_age and self._read_at != read_at:
                return
            if self._current_at != current_at and (self.failing or changed <= self._asked_after):
                return
            wanted = sorted(self._wanted)
            seen = self._session.view.seq
            problem = f"no metadata node has replied within {TIMEOUT:g} s"
            with trio.move_on_after(TIMEOUT):
                try:
                    problem = await self._ask(wanted, max_age, seen)
                except DfsError as e:
                    problem = str(e)
            self._read_at = self._now()
            self._read_for = self._wanted.intersection(wanted)
            if problem or not max_age:  # A failure is not repeated at once.
                self._current_at = self._read_at
                self._asked_after = seen
            if problem and not self.failing:
                log.warning(
                    "volume %s: quotas are checked against incomplete usage until their sums are up"
                    " to date: %s",
                    self._session.volume.hex(),
                    problem,
                )
            self.failing = bool(problem)
            self._on_change()

    async def _ask(self, wanted: list[int], max_age: float, seen: int) -> str:
        """Take the sums of a node, and return why they are too old, or ""."""
        is_first = not self._read_for.issuperset(wanted)
        lacks_changes = not (max_age or self.failing) and self._changed > self._own.covered
        wait = MAX_SUMS_WAIT if is_first or lacks_changes else WAIT
        try:
            answer = await self._reader.read(wanted, max_age=max_age, wait=wait)
        except UnknownMethod:
            self.is_supported = False
            raise
        self.is_supported = answer.sums is None or answer.held is not None
        # Entries after the checkpoint that precede the request have changed no file.
        seq = max(answer.seq, seen) if answer.is_current and not max_age else answer.seq
        if answer.sums is not None and seq >= self._own.covered:
            self._sums = _totals(answer)
            self._own.cover(seq)
        if not self.is_supported and WHOLE_VOLUME in wanted:
            return "the metadata nodes count holes as data: upgrade them to release 0.5"
        if answer.is_current or (answer.sums is not None and answer.age < TOLERATED_AGE):
            return ""
        return answer.problem or "the node is still counting"


def _totals(answer: SumsAnswer) -> Growth:
    return {
        ino: HeldTotals(answer.held_in(ino), sums.inodes, sums.bytes)
        for ino, sums in (answer.sums or {}).items()
    }
