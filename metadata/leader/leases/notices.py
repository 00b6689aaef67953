"""What the leader asks of lease holders in its replies to `vol.tail`, and what they have answered.

Each new request to a holder gets a *ticket*, and the holder's watch returns at once until it
echoes the newest ticket. With the echo it names its last acknowledged operation. When the journal
has that operation, it has everything that was acknowledged before the ticket was issued. That
includes the buffered writes of the files that the ticket names.

This module does no I/O and reads no clock.
"""

from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import islice

from dfs.base.ids import Ino, SessionId
from dfs.volume.grants.leases import NO_ROOT, LeaseNeed
from dfs.wire.methods.watch_rpc import Access, LeaseNotice

MAX_ACCESSES = 16_384  # that wait for one holder; their senders repeat the others


@dataclass(slots=True)
class _Exchange:
    posted: int = 0  # the newest ticket
    answered: int = 0  # the newest ticket that the holder has echoed
    op: int = 0  # the holder's last operation at that time; 0 if the journal had them all
    shares: dict[Ino, Ino] = field(default_factory=dict)  # root -> an inode that a reader needs
    files: dict[Ino, int] = field(default_factory=dict)  # each with the last ticket that names it
    accesses: dict[Ino, Access] = field(default_factory=dict)


class HolderNotices:
    """The tickets of one term."""

    __slots__ = ("_exchanges", "_first", "_last")

    def __init__(self, first: int) -> None:
        """Tickets follow `first`, which must keep them apart from those of earlier terms."""
        self._first = self._last = first
        self._exchanges: dict[SessionId, _Exchange] = {}

    def post(
        self, holder: SessionId, share: tuple[Ino, Ino] | None = None, files: Iterable[Ino] = ()
    ) -> int:
        """Issue a ticket. `share` is the (root, wanted inode) of a `LeaseNeed.SHARE`."""
        exchange = self._exchanges.setdefault(holder, _Exchange())
        exchange.posted = self._last = self._last + 1
        if share is not None:
            exchange.shares[share[0]] = share[1]
        exchange.files.update(dict.fromkeys(files, self._last))
        return self._last

    def for_holder(self, holder: SessionId, recalled: Mapping[Ino, Ino]) -> LeaseNotice:
        """The notice for a reply; `recalled` maps the recalled roots to the wanted inodes."""
        exchange = self._exchanges.get(holder) or _Exchange()
        asked = [(root, want, int(LeaseNeed.SHARE)) for root, want in exchange.shares.items()]
        asked += [(root, want, int(LeaseNeed.RECALL)) for root, want in recalled.items()]
        asked += [(NO_ROOT, file, int(LeaseNeed.FLUSH)) for file in exchange.files]
        return LeaseNotice(ticket=exchange.posted, needs=tuple(asked))

    def post_accesses(self, holder: SessionId, accesses: Iterable[Access]) -> None:
        """Keep access times that the holder should commit. They need no ticket and no answer."""
        waiting = self._exchanges.setdefault(holder, _Exchange()).accesses
        for access in islice(accesses, max(0, MAX_ACCESSES - len(waiting))):
            waiting[access[0]] = access

    def take_accesses(self, holder: SessionId) -> tuple[Access, ...] | None:
        """Remove and return the access times for a reply to the holder, if there are any."""
        exchange = self._exchanges.get(holder)
        if exchange is None or not exchange.accesses:
            return None
        accesses = tuple(exchange.accesses.values())
        exchange.accesses.clear()
        return accesses

    def is_unanswered(self, holder: SessionId) -> bool:
        """Whether the holder has not echoed its newest ticket."""
        exchange = self._exchanges.get(holder)
        return exchange is not None and exchange.answered < exchange.posted

    def acknowledge(self, holder: SessionId, ticket: int, op: int) -> bool:
        """Record an echo that is neither outdated nor from another term; False if it is."""
        exchange = self._exchanges.get(holder)
        if exchange is None or not max(self._first, exchange.answered) < ticket <= exchange.posted:
            return False
        exchange.answered = ticket
        exchange.op = op
        exchange.files = {file: last for file, last in exchange.files.items() if last > ticket}
        if ticket == exchange.posted:
            exchange.shares.clear()
        return True

    def answer(self, holder: SessionId, ticket: int) -> dict[SessionId, int]:
        """`{holder: operation}` if the holder has echoed this ticket or a later one, else `{}`."""
        exchange = self._exchanges.get(holder)
        return {holder: exchange.op} if exchange and exchange.answered >= ticket else {}

    def retain(self, holders: Container[SessionId]) -> None:
        """Forget the sessions that hold no lease any more."""
        self._exchanges = {sid: e for sid, e in self._exchanges.items() if sid in holders}
