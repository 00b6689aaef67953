"""Keeps a saturated event loop from starving the threads of its pools.

CPython forces a switch of threads only after 5 ms without a release of the GIL. A busy event loop
releases the GIL at each poll, and may always have it back before a thread on another core has woken
up. A sync then takes many times as long as the disk needs. The loop therefore pauses briefly when
it has computed for some time while jobs were pending and none of them ended. An idle loop never
pauses, and needs no timer.
"""

from time import sleep, thread_time

import trio

OVERDUE = 0.002  # seconds of the loop's CPU time between two pauses
PAUSE = 0.00005  # seconds for a thread to wake up; the kernel's timer slack doubles them


class GilOffers(trio.abc.Instrument):
    """A trio instrument that counts the pending jobs of one run, and pauses the loop for them."""

    def __init__(self) -> None:
        self._jobs = 0
        self._due = 0.0  # the loop's CPU time at the next pause; 0 until the next pass sets it

    def __enter__(self) -> None:
        """Count a job as pending for the duration of the block."""
        self._jobs += 1

    def __exit__(self, *_: object) -> None:
        self._jobs -= 1
        self._due = 0.0

    def before_io_wait(self, _timeout: float) -> None:
        """Pause if the jobs are overdue. Trio calls this in each pass of its scheduler."""
        if self._jobs and (used := thread_time()) >= self._due:
            if self._due:
                sleep(PAUSE)
            self._due = used + OVERDUE


_offers: trio.lowlevel.RunVar[GilOffers] = trio.lowlevel.RunVar("gil_offers")


def offering_gil() -> GilOffers:
    """Return the context manager in which a task waits for a thread."""
    try:
        return _offers.get()
    except LookupError:
        _offers.set(offers := GilOffers())
        trio.lowlevel.add_instrument(offers)
        return offers
