"""Per-user accounts that limit the chunks a user may store without a reference from any file.

Volume quotas do not count such chunks. "Accounts of users" in `README.md` explains the limits.

The limit is not derived from quotas. It would have to be as large as the quota, since one file may
use all of it. Quotas also tend to exceed the total disk space, and a user who keeps replacing files
writes many times the quota.

Touching garbage keeps it alive. A chunk that the collector would have deleted without a touch is
therefore charged to the next user who touches it, and a user over the limit cannot touch the chunks
on that account. Each chunk counts as at least `MIN_CHARGE`, because it also uses memory.
"""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from dfs.auth.grants import Grants
from dfs.base.formatting import human_size
from dfs.errors import DiskFull

MIN_LIMIT = 512 << 20  # bytes that every user may have charged, however full the disk is
MIN_CHARGE = 64 << 10  # bytes that are charged for the smallest chunk
CHARGE_LIFETIME = 24 * 3600.0  # seconds for which a chunk that has left stays charged
ENFORCE_FOR = 300.0  # seconds without a GC cycle after which limits are not enforced
RETRY_AFTER = 2.0  # seconds
URGENT_DIVISOR = 2  # an account above limit / URGENT_DIVISOR requests a GC cycle


class Charge(NamedTuple):
    """A chunk that is charged to a user's account."""

    owner: bytes  # credential of a user
    size: int
    since: float  # monotonic seconds


class UserAccounts:
    """The accounts of all users on one chunkserver. They exist only in memory."""

    def __init__(
        self,
        now: Callable[[], float],
        room: Callable[[], int],
        held: Callable[[bytes], bool],
        hurry: Callable[[], None],
    ) -> None:
        """Start with empty accounts.

        `room` returns the free bytes that users may still fill, and `held` whether a chunk is
        stored here. `hurry` asks the garbage collector to start a cycle soon.
        """
        self._now = now
        self._free_bytes = room
        self._held = held
        self._hurry = hurry
        self._charges: dict[bytes, Charge] = {}  # by chunk
        self._sums: dict[bytes, int] = {}  # by owner
        self._spared: set[bytes] = set()  # garbage that survived because it was touched
        self._used = False  # whether any restricted user has written here
        self._listing: list[bytes] = []  # the listing that the collector is reading
        self._listed_at = float("-inf")  # when the collector last began a listing
        self._asked_at = float("-inf")  # when a GC cycle was last requested
        self.refused = 0

    def check(self, user: Grants, chunk_id: bytes, size: int) -> None:
        """Raise `DiskFull` if the user may not put or renew a chunk. Call `add` after the write."""
        self._used = True
        charge = self._charges.get(chunk_id)
        owner = user.credential if charge is None else charge.owner
        size = max(size, MIN_CHARGE)
        if charge is not None:
            size = 0
        elif self._held(chunk_id) and chunk_id not in self._spared:
            return
        taken = self._sums.get(owner, 0) + size
        limit = self._limit()
        if taken * URGENT_DIVISOR > limit:
            self._request_gc()
        if taken > limit and self._now() - self._listed_at < ENFORCE_FOR:
            self.refused += 1
            name = user.user or owner.hex()
            has = human_size(self._sums.get(owner, 0))
            raise DiskFull(
                f"user {name} has {has} of unreferenced chunks on this chunkserver (limit"
                f" {human_size(limit)}); retry after the next GC cycle",
                RETRY_AFTER,
            )

    def add(self, user: Grants, chunk_id: bytes, size: int, *, new: bool) -> None:
        """Record that the user has stored a `new` chunk or renewed an existing one."""
        if (new or chunk_id in self._spared) and chunk_id not in self._charges:
            size = max(size, MIN_CHARGE)
            self._spared.discard(chunk_id)
            self._charges[chunk_id] = Charge(user.credential, size, self._now())
            self._sums[user.credential] = self._sums.get(user.credential, 0) + size

    def note_spared(self, chunk_ids: Iterable[bytes]) -> None:
        """Note garbage that the collector could not delete because it was touched recently."""
        if self._used:
            self._spared.update(i for i in chunk_ids if i not in self._charges)

    def release(self, chunk_ids: Iterable[bytes]) -> None:
        """Remove the charges for chunks that are referenced or were deleted."""
        for chunk_id in chunk_ids:
            self._spared.discard(chunk_id)
            charge = self._charges.pop(chunk_id, None)
            if charge is not None:
                left = self._sums[charge.owner] - charge.size
                if left:
                    self._sums[charge.owner] = left
                else:
                    del self._sums[charge.owner]

    def page_for_gc(self, at: int, count: int) -> tuple[int, list[tuple[bytes, bool]]]:
        """Return a page of charged chunks for the collector: (next position, [(id, urgent)]).

        Position 0 starts a listing, which ends when the position stops advancing. `urgent` means
        that the chunk's owner is near the limit.
        """
        if at == 0:
            self._listed_at = now = self._now()
            old = [
                i
                for i, c in self._charges.items()
                if now - c.since > CHARGE_LIFETIME and not self._held(i)
            ]
            self.release(old)
            self._spared = {i for i in self._spared if self._held(i)}
            self._listing = list(self._charges)
        page = self._listing[at : at + count]
        limit = self._limit()
        get = self._charges.get
        found = [(i, self._sums[c.owner] * URGENT_DIVISOR > limit) for i in page if (c := get(i))]
        return at + len(page), found

    def _limit(self) -> int:
        return max(MIN_LIMIT, self._free_bytes())

    def _request_gc(self) -> None:
        now = self._now()
        if now - self._asked_at >= RETRY_AFTER:
            self._asked_at = now
            self._hurry()
