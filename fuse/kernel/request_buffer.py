"""Desk: where requests lie until they are answered.

This one is as good as any for a process whose mount ends with it.  `dfs.fuse.survive.recovery` has another,
from which the next process takes what this one did not come to.
"""

from collections.abc import Awaitable, Iterable
from typing import TYPE_CHECKING

from dfs.base.codec import Buffer
from dfs.fuse import protocol as wire

if TYPE_CHECKING:
    import trio

    from dfs.fuse.kernel.requests import Handler, Head


class RequestBuffer:
    """The request that was read last is in `buffer`; those read before are only parked."""

    buffer: Buffer
    agreement: wire.InitAgreement | None = None  # with the kernel, if another process has made it

    def __init__(self) -> None:
        """Empty."""
        self.buffer = bytearray(wire.MAX_REQUEST)

    def agreed(self, agreement: wire.InitAgreement) -> None:
        """INIT was answered."""

    def park(self, size: int, by: "trio.lowlevel.Task | None" = None) -> None:
        """The request in `buffer` will be answered after another one was read into it.

        `by`: the task that has begun with it.
        """

    def answered(self, unique: int) -> None:
        """The kernel has an answer."""

    def inherited(self) -> Iterable[bytes]:
        """Requests that another process had read, answered or not."""
        return ()

    def replay(
        self, handler: "Handler", head: "Head", body: memoryview
    ) -> Awaitable[Buffer | None]:
        """Handle one of those: it may have been done, and only not been answered."""
        return handler(head, body)
