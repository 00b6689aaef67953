"""What a task declares for all its transfers: their urgency, and since when a call waits."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from enum import IntEnum

import trio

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
_call_began: ContextVar[float | None] = ContextVar("call_began", default=None)


def current_demand() -> Demand | None:
    """Return the demand that applies to the running task, if any."""
    return _current.get()


def demand_for(size: int) -> Demand:
    """Return the demand of a transfer of `size` bytes by the running task."""
    return _current.get() or Demand(Urgency.URGENT if size <= SMALL else Urgency.BULK)


def transferring(urgency: Urgency) -> AbstractContextManager[None]:
    """Give this urgency to the transfers of a block, and of the tasks that it starts."""
    return Demand(urgency).applied()


def call_began() -> float:
    """Return trio's time at the start of the outermost `as_one_call`, or else the current one."""
    began = _call_began.get()
    return trio.current_time() if began is None else began


@contextmanager
def as_one_call() -> Iterator[None]:
    """Let the writes of a block, and of the tasks that it starts, share one wait for a quorum."""
    outer = _call_began.get()
    _call_began.set(call_began())
    try:
        yield
    finally:
        _call_began.set(outer)
