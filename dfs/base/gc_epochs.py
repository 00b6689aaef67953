"""Rounds: the collector's time, in stamps of stored data and in commits.

A round is a number that the collector gives out (`metadata/gc/README.md`).  Stamps of chunks
are times of the wall clock where no round has begun yet, and `CYCLE_BASE` + the round from then on:
above every time of day, so both can stand in one store and the later is always the larger.
"""

CYCLE_BASE = 1 << 62


def gc_epoch_of(number: int) -> int:
    """The stamp of what is put or touched in a round."""
    return CYCLE_BASE + number


def gc_cycle_of(stamp: int) -> int:
    """The round of a stamp; 0 for a time of day."""
    return max(0, stamp - CYCLE_BASE)
