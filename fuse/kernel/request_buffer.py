"""The buffer into which requests are read, with the hooks that crash recovery needs.

`dfs.fuse.survive` overrides the hooks to keep unanswered requests in the handoff log. They do
nothing for a mount that ends with its process.
"""

from collections.abc import Awaitable, Iterable
from typing import TYPE_CHECKING

from dfs.base.codec import Buffer
from dfs.fuse import protocol as wire

if TYPE_CHECKING:
    import trio

    from dfs.fuse.kernel.requests import Handler, Head


class RequestBuffer:
    """The memory that holds the request that was read last."""

    buffer: Buffer
    agreement: wire.InitAgreement | None = None  # set if a previous process has answered INIT

    def __init__(self) -> None:
        self.buffer = bytearray(wire.MAX_REQUEST)

    def agreed(self, agreement: wire.InitAgreement) -> None:
        """Note the result of INIT."""

    def keep(self, data: memoryview) -> Buffer:
        """Return a copy of a WRITE's data, which outlasts the next read."""
        return bytes(data)

    def park(self, size: int, by: "trio.lowlevel.Task | None" = None) -> None:
        """Note that the next read overwrites an unanswered request; the task `by` handles it."""

    def answered(self, unique: int) -> None:
        """Note that a request was answered."""

    def inherited(self) -> Iterable[bytes]:
        """Return the requests that a previous process had read; it may have answered some."""
        return ()

    def replay(
        self, handler: "Handler", head: "Head", body: memoryview
    ) -> Awaitable[Buffer | None]:
        """Handle an inherited request, which may already have taken effect."""
        return handler(head, body)
