"""Stops a change whose client leaves while the change waits for the cluster.

That client repeats its request through another gateway and goes on, so the change would undo later
ones. Two things could still deliver it: the retries of the operation, and the kernel, which sends
the bytes of a connection whenever a network partition heals.
"""

from collections.abc import Awaitable, Callable
from typing import NoReturn

import trio

from dfs.env import Rpc
from dfs.kvgateway.errors import KvHttpError
from dfs.kvgateway.http import KvConnection
from dfs.rpc.endpoint import RpcEndpoint

POLL = 0.05  # seconds between two looks at the client of a slow change


class AwaitedChange:
    """One request that changes keys."""

    def __init__(self, connection: KvConnection, rpc: Rpc) -> None:
        self._connection = connection
        self._rpc = rpc
        self._begun = trio.Event()

    async def begin(self) -> None:
        """Precede the request to the cluster. Raises as `HttpConnection.require_waiting` does."""
        await self._connection.require_waiting()
        self._begun.set()

    async def run[T](self, operation: Callable[[], Awaitable[T]]) -> T:
        """Run an operation that calls `begin`. Raises its error, or that of `begin`."""
        results: list[T] = []
        errors: list[Exception] = []

        async def until_first_ends(step: Callable[[], Awaitable[T]]) -> None:
            try:
                results.append(await step())
            except Exception as e:  # It is raised below, without an exception group.
                errors.append(e)
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(until_first_ends, self._watch)
            await until_first_ends(operation)
        if results:
            return results[0]
        raise errors[0]

    async def _watch(self) -> NoReturn:
        await self._begun.wait()
        try:
            while True:
                await trio.sleep(POLL)
                await self._connection.require_waiting()
        except Exception as e:
            if isinstance(self._rpc, RpcEndpoint):
                self._rpc.recall_undelivered()
            if isinstance(e, KvHttpError):  # That refusal would say that nothing has begun.
                message = "The change has not ended in time; the write may still take effect."
                raise KvHttpError("outcome_unknown", message) from e
            raise
