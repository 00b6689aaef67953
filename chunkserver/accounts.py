"""Accounts: what each user has put here that nothing names, as far as the collector has looked.

`README.md` says why there are any, and who may have how much.
"""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from dfs.auth.grants import Grants
from dfs.base.formatting import human_size
from dfs.errors import DiskFull

MIN_LIMIT = 512 << 20  # bytes that everybody may have on an account, however little is left
MIN_CHARGE = 64 << 10  # bytes that a chunk counts for at least
CHARGE_LIFETIME = 24 * 3600.0  # seconds for which a chunk counts that is not here any more
ENFORCE_FOR = 300.0  # seconds since the collector has looked, after which nobody is refused
RETRY_AFTER = 2.0  # seconds after which it is worth trying again
URGENT_DIVISOR = 2  # the collector is asked to hurry from one in so many parts of the limit on


class Charge(NamedTuple):
    """A chunk on an account."""

    owner: bytes  # credential of a user
    size: int
    since: float  # monotonic seconds


class UserAccounts:
    """Of one run of a server; see the module's docstring."""

    def __init__(
        self,
        now: Callable[[], float],
        room: Callable[[], int],
        held: Callable[[bytes], bool],
        hurry: Callable[[], None],
    ) -> None:
        """`room`: bytes that are left for users; `held`: whether a chunk is here.

        `hurry` asks the collector to look soon.
        """
        self._now = now
        self._room = room
        self._held = held
        self._hurry = hurry
        self._charges: dict[bytes, Charge] = {}  # by chunk
        self._sums: dict[bytes, int] = {}  # by owner
        self._spared: set[bytes] = set()  # garbage that is left since somebody has touched it
        self._used = False  # by any user
        self._shown: list[bytes] = []  # to the collector, in this round
        self._looked_at = float("-inf")  # when it did so last
        self._asked_at = float("-inf")  # when it was asked to
        self.refused = 0

    def check(self, user: Grants, chunk_id: bytes, size: int) -> None:
        """Raise `DiskFull` if a user may not put or renew a chunk; `add` it when that is done."""
        self._used = True
        charge = self._charges.get(chunk_id)
        owner = user.credential if charge is None else charge.owner
        size = max(size, MIN_CHARGE)
        if charge is not None:
            size = 0
        elif self._held(chunk_id) and chunk_id not in self._spared:
            return
        taken, limit = self._sums.get(owner, 0) + size, self._limit()
        if taken * URGENT_DIVISOR > limit:
            self._ask()
        if taken > limit and self._now() - self._looked_at < ENFORCE_FOR:
            self.refused += 1
            name, has = user.user or owner.hex(), human_size(self._sums.get(owner, 0))
            raise DiskFull(
                f"user {name} has {has} of unreferenced chunks on this chunkserver (limit"
                f" {human_size(limit)}); retry after the next GC cycle",
                RETRY_AFTER,
            )

    def add(self, user: Grants, chunk_id: bytes, size: int, *, new: bool) -> None:
        """A user has put a chunk, which is `new` here, or renewed it."""
        if (new or chunk_id in self._spared) and chunk_id not in self._charges:
            size = max(size, MIN_CHARGE)
            self._spared.discard(chunk_id)
            self._charges[chunk_id] = Charge(user.credential, size, self._now())
            self._sums[user.credential] = self._sums.get(user.credential, 0) + size

    def note_spared(self, chunk_ids: Iterable[bytes]) -> None:
        """The collector wanted to delete these, but somebody has touched them lately."""
        if self._used:
            self._spared.update(i for i in chunk_ids if i not in self._charges)

    def release(self, chunk_ids: Iterable[bytes]) -> None:
        """Something names these, or they are deleted."""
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
        """Some of what is on accounts, for the collector: (where to go on, [(chunk, hurry)]).

        0 begins; the end is where it does not go on.  `hurry`: the owner is near the limit.
        """
        if at == 0:
            self._looked_at = now = self._now()
            old = [
                i
                for i, c in self._charges.items()
                if now - c.since > CHARGE_LIFETIME and not self._held(i)
            ]
            self.release(old)
            self._spared = {i for i in self._spared if self._held(i)}
            self._shown = list(self._charges)
        page = self._shown[at : at + count]
        limit, get = self._limit(), self._charges.get
        found = [(i, self._sums[c.owner] * URGENT_DIVISOR > limit) for i in page if (c := get(i))]
        return at + len(page), found

    def _limit(self) -> int:
        return max(MIN_LIMIT, self._room())

    def _ask(self) -> None:
        now = self._now()
        if now - self._asked_at >= RETRY_AFTER:
            self._asked_at = now
            self._hurry()
