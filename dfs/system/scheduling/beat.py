"""Lets the periodic tasks of a daemon share one wake-up per second, which is called the *beat*.

Waking an idle process costs several times as much as a typical periodic check, because the CPU's
caches are cold. A daemon must wake once a second for its gossip probe anyway. The probe therefore
sets the beat, and tasks that need no exact period round their pauses to it, as `round_jiffies` does
in Linux. Without gossip there is no beat, and pauses keep their length.
"""

from math import inf

import trio
from trio.lowlevel import RunVar

_beat_at: RunVar[float | None] = RunVar("beat_at", None)


def set_beat(seconds: float) -> None:
    """Declare that this trio run will wake after `seconds`, and then once a second."""
    _beat_at.set(trio.current_time() + seconds)


def round_to_beat(seconds: float) -> float:
    """Change a pause by up to half a second, so that it ends on a beat.

    A pause of less than a second is returned as it is.
    """
    beat_at = _beat_at.get()
    if beat_at is None or not 1 <= seconds < inf:
        return seconds
    until_beat = beat_at - trio.current_time()
    return until_beat + round(seconds - until_beat)
