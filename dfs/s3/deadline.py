"""The bounds on a request's wait for the metadata nodes, and on the age of its changes."""

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar
from math import inf
from typing import NamedTuple

import trio

from dfs.s3.errors import S3Error
from dfs.system.network.http_connection import CHANGE_DEADLINE, HttpConnection

LONG_BODY = 1 << 20  # bytes that may need the whole deadline to cross a slow link to the cluster


class WaitingClient(NamedTuple):
    """The sender of a request. See `HttpConnection` for the methods."""

    connection: HttpConnection
    copies_data: bool

    @property
    def _deadline(self) -> float:
        is_long = self.copies_data or self.connection.received > LONG_BODY
        return inf if is_long else CHANGE_DEADLINE

    def is_waiting(self) -> bool:
        """Return whether `require_waiting` would succeed at once."""
        return self.connection.is_waiting(self._deadline)

    async def require_waiting(self) -> None:
        """Raise `ClientGone` or `S3Error` unless a change may still begin."""
        await self.connection.require_waiting(self._deadline)


current_client: ContextVar[WaitingClient | None] = ContextVar("current_client", default=None)


@contextlib.contextmanager
def answer_within(seconds: float, what: str) -> Iterator[None]:
    """Raise ServiceUnavailable if the block, which waits for `what`, takes longer.

    A session's own deadline is not enough, because it applies to each step of the block.
    """
    with trio.move_on_after(seconds) as waiting:
        yield
    if waiting.cancelled_caught:
        raise S3Error(
            "ServiceUnavailable",
            f"The gateway could not reach {what} within {seconds:g} s. Try again;"
            " `dfs cluster status` shows whether the cluster has a quorum.",
        )
