"""Notices the requests that the kernel has withdrawn, by the gaps that they leave among the IDs.

If a program is killed before the mount has read its request, the kernel removes that request from
the queue without any notice. It numbers requests as it queues them, with two exceptions. An
INTERRUPT borrows the ID of its request. A FORGET gets its ID only when it is read, and can overtake
queued requests, whose IDs are lower.
"""

from collections import deque

from dfs.fuse.protocol import Opcode

STEP = 2  # between two IDs
_FORGETS = (Opcode.FORGET, Opcode.BATCH_FORGET)


class RequestIds:
    """The IDs of one device. For the `expected` one, a caller may just add `STEP` to that field."""

    __slots__ = ("_early", "expected")

    def __init__(self) -> None:
        self.expected = -1  # before the first request
        self._early: deque[int] = deque()  # the IDs of FORGETs above `expected`, in order

    def follows_gap(self, unique: int, opcode: int) -> bool:
        """Record a request, and return whether one before it was withdrawn."""
        if opcode == Opcode.INTERRUPT:
            return False
        if opcode in _FORGETS:
            self._early.append(unique)
            return False
        missing = (unique - self.expected) // STEP if self.expected >= 0 else 0
        while self._early and self._early[0] < unique:
            self._early.popleft()
            missing -= 1
        self.expected = unique + STEP
        return missing > 0
