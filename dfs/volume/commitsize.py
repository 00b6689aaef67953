"""The size limit of a commit, which the leader and its clients both check with this module.

A client with the write lease acknowledges an operation before the leader has seen it. If the leader
then refused the commit, the client would lose its session and all uncommitted changes. The client
therefore calls `check` first, so that an oversized operation fails before it has any effect.
Operations whose size depends on their input use several transactions.
"""

import errno
from collections.abc import Iterable, Sequence

from dfs.errors import FsError
from dfs.volume.effects import KEY, OP, PUT, VALUE, Effect
from dfs.volume.items import MAX_ITEM
from dfs.volume.validation import MAX_EFFECTS

MAX_REQUEST = 8 << 20  # bytes of effects in one commit, as `size_of` counts them
MAX_READS = 1 << 16  # keys that one transaction reads, and likewise groups
EFFECT_OVERHEAD = 24  # rough bytes of encoding beyond keys and values


class TooLarge(FsError):
    """A transaction does not fit into one commit. Nothing of it was applied or sent."""

    def __init__(self, what: str, limit: int) -> None:
        """`what` names the quantity that is over `limit`."""
        super().__init__(
            f"the operation needs {what}, and one commit allows {limit}: do it in smaller parts",
            errno.E2BIG,
        )


def size_of(effects: Iterable[Effect]) -> int:
    """The approximate encoded size of effects, in bytes."""
    size = 0
    for effect in effects:
        size += EFFECT_OVERHEAD + len(effect[KEY])
        if len(effect) == 3:
            operand = effect[2]  # a value, the end of a range, or a tuple of changes or charges
            size += len(operand) if type(operand) is bytes else EFFECT_OVERHEAD * len(operand)
    return size


def check(effects: Sequence[Effect], reads: int = 0) -> int:
    """Return `size_of` a transaction, or raise `TooLarge` if a leader would refuse it for its size.

    `reads` is the number of keys or of groups that it has read, whichever is larger.
    """
    if reads > MAX_READS:
        raise TooLarge(f"{reads} reads", MAX_READS)
    if len(effects) > MAX_EFFECTS:
        raise TooLarge(f"{len(effects)} changes", MAX_EFFECTS)
    size = size_of(effects)
    if size > MAX_REQUEST:
        raise TooLarge(f"{size} bytes of changes", MAX_REQUEST)
    if size > MAX_ITEM:
        sizes = (len(effect[KEY]) + len(effect[VALUE]) for effect in effects if effect[OP] == PUT)
        largest = max(sizes, default=0)
        if largest > MAX_ITEM:
            raise TooLarge(f"an item of {largest} bytes", MAX_ITEM)
    return size
