"""Enforces the quotas of directories in one client.

No item counts the usage of a directory, because an operation under a subtree lease may write
nothing above its root. The client estimates it instead:

    usage = the sums of a recent checkpoint, from a metadata node
          + the growth of this client's transactions that the checkpoint lacks
          + the reservations of its buffered writes

The estimate is exact while no other session writes, and the sums are then rarely read. Otherwise
the client renews them as it writes, and always before it refuses something. An operation that must
wait for sums raises `Missing`, as it does for a tree node.

Ancestors are read from the view, outside the transaction. They must neither cause conflicts nor
take an operation out of its lease, and no rename changes the quotas above a directory.
"""

import errno
import logging
from collections import Counter, deque
from collections.abc import Callable, Sequence
from math import inf

import trio

from dfs.base.formatting import human_size
from dfs.base.ids import ROOT_INO
from dfs.client.data.openfile import OpenFile
from dfs.client.directory_sums import DirectoryTotals, SumsReader
from dfs.client.posix.attributes import fs_error
from dfs.client.session.hooks import DIRECTORY_SUMS
from dfs.client.session.session import Session
from dfs.errors import DfsError, FsError
from dfs.volume import items
from dfs.volume.directory_quotas import MAX_SUMS_WAIT, DirectoryQuota, decode_quotas
from dfs.volume.items import Inode
from dfs.volume.node import Missing
from dfs.volume.view import Txn

log = logging.getLogger(__name__)

# Seconds since the sums were read, if other sessions have written since:
RENEW_AFTER = 5.0  # they are read again in the background
USE_FOR = 15.0  # growth waits for new sums
REFUSE_FOR = 1.0  # a refusal waits for new sums, even if no other session has written
RENEW_ANYWAY = 120.0  # otherwise; recovery after a crash or a lost lease counts no growth
WAIT = 2.0  # seconds that a node may take to update sums of which the client has older ones
TIMEOUT = MAX_SUMS_WAIT + 5  # seconds for reading the sums from any node
TOLERATED_AGE = 120.0  # seconds; older sums cause a warning
MAX_STEPS = 4096  # own journal entries with growth, after which the sums are read again
CACHED = 50_000  # directories whose quotas are remembered

Growth = dict[int, tuple[int, int]]  # the directory of a quota -> bytes and inodes


def _add(growth: Growth, more: Growth, sign: int = 1) -> None:
    for ino, (size, inodes) in more.items():
        before = growth.get(ino, (0, 0))
        growth[ino] = before[0] + sign * size, before[1] + sign * inodes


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

    def cover(self, seq: int) -> None:
        """Drop what the sums of entry `seq` contain."""
        self.covered = seq
        while self.steps and self.steps[0][0] <= seq:
            _add(self.total, self.steps.popleft()[1], -1)


class _TxnGrowth:
    """The `Tally` of one transaction, which counts only if the transaction takes effect."""

    __slots__ = ("_own", "growth")

    def __init__(self, own: OwnGrowth) -> None:
        self._own = own
        self.growth: Growth = {}

    def applied(self) -> None:
        _add(self._own.total, self.growth)

    def journaled(self, seq: int) -> None:
        self._own.note_journaled(seq, self.growth)


class DirectoryLimits:
    """The directory quotas of a session's volume. Methods without `async` raise `Missing`.

    Call `load` before the others, and again after `note_change`.
    """

    def __init__(self, session: Session, trim_reservations: Callable[[], None]) -> None:
        self._session = session
        self._trim_reservations = trim_reservations
        self._now = session.cluster.clock.monotonic
        self._reader = SumsReader(session.cluster, session.volume)
        self._quotas: dict[int, DirectoryQuota] = {}
        self._loaded = False
        self._above: dict[int, tuple[int, ...]] = {}  # see `quotas_above`
        self._reserved: Counter[int] = Counter()
        self._own = OwnGrowth()
        self._sums: dict[int, DirectoryTotals] = {}
        self._read_at = -inf  # when the last attempt to read them ended
        self._current_at = -inf  # likewise, of those that did not accept older sums
        self._read_for: set[int] = set()  # the quotas that were known to that attempt
        self._changed = inf  # the last entry that may have a change which `_own` lacks
        self._reading = trio.Lock()
        self._failing = False
        self._renewing = False
        self.nursery: trio.Nursery | None = None  # set by `FileSystem.run`

    # ------------------------------------------------------------------ the quotas

    def note_change(self, keys: Sequence[bytes] | None) -> bool:
        """Note changes that this client has not counted. Returns whether `load` is needed."""
        if keys is None or items.DIRECTORY_QUOTAS_KEY in keys:
            self._loaded = False
        if self._quotas:
            self._above.clear()  # Older clients and other sites move directories anywhere.
            self._changed = self._session.view.seq
        return not self._loaded

    def load(self) -> bool:
        """Return whether the volume has directory quotas."""
        if not self._loaded:
            view = self._session.view
            self._quotas = decode_quotas(view.get(items.DIRECTORY_QUOTAS_KEY))
            self._loaded, self._changed = True, view.seq
            self._above.clear()
            self._read_for &= self._quotas.keys()
        return bool(self._quotas)

    def quotas_above(self, directory: int, txn: Txn | None = None) -> tuple[int, ...]:
        """The directories with a quota from this one upwards. `txn` may have created it."""
        known, view = self._above, self._session.view
        if (found := known.get(directory)) is not None:
            return found
        below: dict[int, bool] = {}  # whether each has a quota
        ino, in_view = directory, True
        while ino not in known and ino not in below and ino > ROOT_INO:
            key = items.inode_key(ino)
            if (value := view.get(key)) is None:
                in_view = False
                if txn is None or (value := txn.get(key)) is None:
                    break
            inode = Inode.decode(value)
            below[ino] = ino in self._quotas and self._quotas[ino].applies_to(inode)
            ino = inode.parent
        found = known.get(ino, ())
        if len(known) > CACHED:
            known.clear()
        for ino, has_quota in reversed(below.items()):
            found = (ino, *found) if has_quota else found
            if in_view:
                known[ino] = found
        return found

    # ------------------------------------------------------------------ counting

    def count(self, txn: Txn, quotas: Sequence[int], size: int, inodes: int) -> None:
        """Add to the usage of these quotas, if the transaction takes effect."""
        if not isinstance(tally := txn.tally, _TxnGrowth):
            tally = txn.tally = _TxnGrowth(self._own)
        _add(tally.growth, dict.fromkeys(quotas, (size, inodes)))

    def admit_write(self, file: OpenFile, size: int) -> None:
        """Raise EDQUOT if the file cannot grow by `size`. Its reservation then counts here."""
        value = self._session.view.get(items.inode_key(file.ino))
        inode = None if value is None else Inode.decode(value)
        quotas = self.quotas_above(inode.parent) if inode is not None and inode.nlink else ()
        if quotas != file.quotas:
            self.reserve(file, -file.reserved)
            file.quotas = quotas
            self.reserve(file, file.reserved)
        self.admit(None, quotas, size, 0)

    def reserve(self, file: OpenFile, size: int) -> None:
        """Follow a change of the file's reservation."""
        for ino in file.quotas:
            self._reserved[ino] += size

    def _usage(self, ino: int, txn: Txn | None = None) -> tuple[int, int]:
        sums, own = self._sums.get(ino, _EMPTY), self._own.total.get(ino, (0, 0))
        size, inodes = sums.bytes + own[0] + self._reserved[ino], sums.inodes + own[1]
        if txn is not None and isinstance(txn.tally, _TxnGrowth):
            more = txn.tally.growth.get(ino, (0, 0))
            return size + more[0], inodes + more[1]
        return size, inodes

    def admit(
        self,
        txn: Txn | None,
        quotas: Sequence[int],
        size: int,
        inodes: int,
        freed: tuple[int, int] = (0, 0),
    ) -> None:
        """Raise EDQUOT if one of these quotas has no room; see `VolumeLimits.admit`."""
        if not quotas or (size <= 0 and inodes <= 0):
            return
        self._require_sums()
        if self._refusal(txn, quotas, size, inodes, freed) is None:
            return
        if self._now() > self._current_at + REFUSE_FOR:
            raise Missing(DIRECTORY_SUMS)
        self._trim_reservations()
        if error := self._refusal(txn, quotas, size, inodes, freed):
            raise error

    def _refusal(
        self, txn: Txn | None, quotas: Sequence[int], size: int, inodes: int, freed: tuple[int, int]
    ) -> FsError | None:
        for ino in quotas:
            quota, (used, files) = self._quotas[ino], self._usage(ino, txn)
            used, files = used - freed[0], files - freed[1]
            if size > 0 and 0 < quota.bytes < used + size:
                limit = f"{human_size(quota.bytes)} of file data"
                return _exceeded(limit, human_size(used), human_size(size))
            if inodes > 0 and 0 < quota.files < files + inodes:
                return _exceeded(f"{quota.files} files and directories", str(files), str(inodes))
        return None

    def tightest(self, directory: int) -> list[tuple[int, int] | None]:
        """For bytes and for inodes: (limit, usage) of the quota above that has the least room."""
        if quotas := self.quotas_above(directory):
            self._require_sums()
        found: list[list[tuple[int, int]]] = [[], []]
        for ino in quotas:
            limits = self._quotas[ino].bytes, self._quotas[ino].files
            for pairs, limit, used in zip(found, limits, self._usage(ino), strict=True):
                if limit:
                    pairs.append((limit, max(0, used)))
        return [min(pairs, key=lambda pair: pair[0] - pair[1], default=None) for pairs in found]

    # ------------------------------------------------------------------ the sums

    def _require_sums(self) -> None:
        age = self._now() - self._read_at
        inexact = self._failing or self._changed > self._own.covered
        if len(self._read_for) < len(self._quotas) or (inexact and age > USE_FOR):
            raise Missing(DIRECTORY_SUMS)
        due = age > (RENEW_AFTER if inexact or len(self._own.steps) > MAX_STEPS else RENEW_ANYWAY)
        if due and not self._renewing and self.nursery is not None:
            self._renewing = True
            self.nursery.start_soon(self._renew)

    async def _renew(self) -> None:
        try:
            await self.read_sums(RENEW_AFTER)
        finally:
            self._renewing = False

    async def read_sums(self, max_age: float = 0.0) -> None:
        """Read the sums, unless another task does. After a failure the estimate stays as it is."""
        before = self._read_at, self._current_at
        async with self._reading:
            if self._current_at != before[1] or (self._read_at != before[0] and max_age):
                return
            wanted = [*self._quotas]
            problem = f"no metadata node has replied within {TIMEOUT:g} s"
            with trio.move_on_after(TIMEOUT):
                try:
                    problem = await self._ask(wanted, max_age)
                except DfsError as e:
                    problem = str(e)
            self._read_at, self._read_for = self._now(), self._quotas.keys() & wanted
            if problem or not max_age:  # A failure is not repeated at once.
                self._current_at = self._read_at
            if problem and not self._failing:
                log.warning(
                    "volume %s: directory quotas are checked against incomplete usage until their"
                    " sums are up to date: %s",
                    self._session.volume.hex(),
                    problem,
                )
            self._failing = bool(problem)

    async def _ask(self, wanted: list[int], max_age: float) -> str:
        """Take the sums of a node, and return why they are too old, or ""."""
        seen = self._session.view.seq
        wait = WAIT if self._read_for.issuperset(wanted) else MAX_SUMS_WAIT
        answer = await self._reader.read(wanted, max_age=max_age, wait=wait)
        # Entries after the checkpoint that precede the request have changed no file.
        seq = max(answer.seq, seen) if answer.is_current and not max_age else answer.seq
        if answer.sums is not None and seq >= self._own.covered:
            self._sums = answer.sums
            self._own.cover(seq)
        if answer.is_current or (answer.sums is not None and answer.age < TOLERATED_AGE):
            return ""
        return answer.problem or "the node is still counting"


_EMPTY = DirectoryTotals()


def _exceeded(limit: str, used: str, wanted: str) -> FsError:
    return fs_error(
        errno.EDQUOT,
        f"the quota of a directory on this path is {limit}, with {used} in use, so there is no"
        f" room for {wanted} more; delete data or raise the quota with `dfs quota set`",
    )
