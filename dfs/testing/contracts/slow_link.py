"""The tests that every `dfs.env.Endpoint` passes on a slow link, whether real or simulated.

They judge outcomes, orders and bytes. A subclass supplies the link.
"""

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import cast

import pytest
import trio

from dfs.env import Buffer, Priority, Reply, RequestContext, Rpc, Transfer
from dfs.errors import DeadlineExceeded, DfsError
from dfs.rpc.client import was_interrupted
from dfs.testing.contracts.rpc import EndpointPair, RpcContract
from dfs.wire.message_format import WireTuple

RATE = 250_000  # bytes per second
TIMEOUT = 3.0  # seconds
LONG = 5 * RATE  # bytes that take longer than the timeout
ENDLESS = 100 * RATE  # bytes that no test waits for
PATIENT = 60.0  # seconds


async def _exchange(context: RequestContext, args: WireTuple, data: memoryview) -> Reply:
    size, seconds, _ = cast("tuple[int, float, bytes]", args)
    await trio.sleep(seconds)
    return len(data), bytes(size)


class _Exchange:
    """A request with `up` bytes, whose handler takes `seconds` and returns `down` bytes."""

    def __init__(
        self,
        route: tuple[Rpc, str],
        *,
        up: int = 0,
        down: int = 0,
        inline: int = 0,
        seconds: float = 0.0,
        priority: Priority = Priority.BULK,
        timeout: float = PATIENT,
    ) -> None:
        rpc, address = route
        self.ended = trio.Event()
        self._error: DfsError | None = None
        transfer = rpc.request(
            address,
            "exchange",
            (down, seconds, bytes(inline)),
            bytes(up),
            timeout=timeout,
            priority=priority,
            on_reply=self._answered,
        )
        assert transfer is not None
        self.transfer: Transfer = transfer

    def _answered(self, answer: tuple[object, Buffer] | DfsError) -> None:
        self._error = answer if isinstance(answer, DfsError) else None
        self.ended.set()

    async def wait(self) -> None:
        await self.ended.wait()
        if self._error is not None:
            raise self._error

    async def wait_until_moving(self) -> None:
        def moved() -> int:
            progress = self.transfer.progress()
            return progress.sent + progress.received

        await _until(lambda: moved() > RATE // 10)


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 - progress is polled
        await trio.sleep(0.05)


class SlowLinkContract:
    """The tests of two endpoints with a link of `RATE` between them."""

    def world(self) -> AbstractAsyncContextManager[EndpointPair]:
        """Return a context manager that yields two new, started endpoints."""
        raise NotImplementedError

    def drop_connections(self) -> None:
        """Silence the connections that exist."""
        raise NotImplementedError

    @asynccontextmanager
    async def _route(self) -> AsyncIterator[tuple[Rpc, str]]:
        """A test that has to wait for `ENDLESS` bytes fails here."""
        async with self.world() as world, trio.open_nursery() as nursery:
            address = await RpcContract().start(nursery, world, {"exchange": _exchange})
            await _Exchange((world.client, address)).wait()
            with trio.fail_after(PATIENT):
                yield world.client, address
            nursery.cancel_scope.cancel()

    async def test_a_slow_request_and_one_behind_it_outlast_their_timeout(self) -> None:
        async with self._route() as route:
            for each in [_Exchange(route, up=size, timeout=TIMEOUT) for size in (LONG, 10)]:
                await each.wait()

    async def test_a_slow_reply_and_one_behind_it_outlast_their_timeout(self) -> None:
        async with self._route() as route:
            first = _Exchange(route, down=LONG, timeout=TIMEOUT)
            await first.wait_until_moving()
            await _Exchange(route, timeout=TIMEOUT).wait()
            await first.wait()

    async def test_a_hung_handler_times_out_on_a_busy_connection(self) -> None:
        async with self._route() as route:
            hung = _Exchange(route, seconds=2 * PATIENT, timeout=TIMEOUT)
            window = [_Exchange(route, down=RATE // 2) for _ in range(3)]
            while not hung.ended.is_set():
                await window.pop(0).wait()
                window.append(_Exchange(route, down=RATE // 2))
            with pytest.raises(DeadlineExceeded):
                await hung.wait()

    async def test_a_cancelled_request_is_not_sent(self) -> None:
        async with self._route() as route:
            _Exchange(route, up=2 * RATE)
            loser = _Exchange(route, up=ENDLESS)
            assert loser.transfer.progress().sent == 0
            loser.transfer.cancel()
            await _Exchange(route).wait()
            assert not loser.ended.is_set()

    async def test_cancelled_replies_are_not_sent(self) -> None:
        async with self._route() as route:
            first = _Exchange(route, down=LONG)
            losers = [_Exchange(route, down=ENDLESS, seconds=seconds) for seconds in (0.05, 2)]
            await first.wait_until_moving()
            for loser in losers:
                loser.transfer.cancel()
            await _Exchange(route, seconds=3).wait()

    async def test_a_lone_loser_is_stopped_in_the_middle(self) -> None:
        async with self._route() as route:
            for up, down in ((ENDLESS, 0), (0, ENDLESS)):
                loser = _Exchange(route, up=up, down=down)
                await loser.wait_until_moving()
                loser.transfer.cancel()
                await trio.sleep(0.5)
                await trio.sleep(0.1)  # A starved process may not have run its timers yet.
                await _Exchange(route).wait()

    async def test_small_requests_do_not_wait_for_data(self) -> None:
        async with self._route() as route:
            await _Exchange(route, up=ENDLESS, priority=Priority.BACKGROUND).wait_until_moving()
            await _Exchange(route, priority=Priority.BULK).wait()
            await _Exchange(route, inline=ENDLESS, priority=Priority.NORMAL).wait_until_moving()
            await _Exchange(route, down=ENDLESS, priority=Priority.NORMAL).wait_until_moving()
            await _Exchange(route, priority=Priority.LEASE).wait()

    async def test_dropped_connections_are_replaced_together(self) -> None:
        async with self._route() as route:
            await _Exchange(route, priority=Priority.NORMAL).wait()
            download = _Exchange(route, down=ENDLESS)
            await download.wait_until_moving()
            self.drop_connections()
            with pytest.raises(DfsError, match="dropped") as caught:
                await download.wait()
            assert was_interrupted(caught.value)
            await _Exchange(route).wait()
            await trio.sleep(TIMEOUT)
            await _Exchange(route, priority=Priority.NORMAL).wait()
