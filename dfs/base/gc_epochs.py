"""Conversion between GC cycles and the GC epochs that are stored with chunks.

The garbage collector numbers its cycles (`metadata/gc/README.md`). Before the first cycle, a
chunk's GC epoch is a wall-clock time. Afterwards it is `CYCLE_BASE` plus the cycle, which exceeds
every time. One store can therefore hold both kinds, and the later epoch is always the larger.
"""

CYCLE_BASE = 1 << 62


def gc_epoch_of(number: int) -> int:
    """The GC epoch of an object that is written or touched in this GC cycle."""
    return CYCLE_BASE + number


def gc_cycle_of(stamp: int) -> int:
    """The GC cycle of a GC epoch; 0 for a wall-clock time."""
    return max(0, stamp - CYCLE_BASE)
