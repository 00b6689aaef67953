"""The urgency of transfers, which a task declares for everything that it reads and puts."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from enum import IntEnum

SMALL = 256 << 10  # bytes up to which a transfer is urgent, unless its task declares otherwise


class Urgency(IntEnum):
    """The classes of transfers. Lower values go first."""

    URGENT = 0  # a program waits for it
    BULK = 1  # write-back, read-ahead and copies
    BACKGROUND = 2  # backups and maintenance


class Demand:
    """The urgency of some transfers, which can rise while they are queued."""

    __slots__ = ("on_promotion", "urgency")

    def __init__(self, urgency: Urgency) -> None:
        self.urgency = urgency
        self.on_promotion: list[Callable[[], None]] = []  # one for each queued transfer

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Apply this demand to the transfers of a block, and of the tasks that it starts."""
        outer = _current.get()
        _current.set(self)
        try:
            yield
        finally:
            _current.set(outer)

    def promote(self) -> None:
        """Make the transfers urgent, because a program now waits for them."""
        if self.urgency is not Urgency.URGENT:
            self.urgency = Urgency.URGENT
            for move_up in self.on_promotion:
                move_up()


_current: ContextVar[Demand | None] = ContextVar("demand", default=None)


def current_demand() -> Demand | None:
    """Return the demand that applies to the running task, if any."""
    return _current.get()


def demand_for(size: int) -> Demand:
    """Return the demand of a transfer of `size` bytes by the running task."""
    return _current.get() or Demand(Urgency.URGENT if size <= SMALL else Urgency.BULK)


def transferring(urgency: Urgency) -> AbstractContextManager[None]:
    """Give this urgency to the transfers of a block, and of the tasks that it starts."""
    return Demand(urgency).applied()
