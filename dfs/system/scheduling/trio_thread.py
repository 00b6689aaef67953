"""Runs trio in a background thread, for callers that block."""

import atexit
import contextlib
import logging
import sys
import threading
import weakref
from collections.abc import Awaitable, Callable
from queue import SimpleQueue
from typing import TYPE_CHECKING

import outcome
import trio

from dfs.errors import ConfigError
from dfs.system.forkguard import ForkGuard

if TYPE_CHECKING:
    import io

log = logging.getLogger(__name__)

RelayedCalls = SimpleQueue[Callable[[], object] | None]  # None marks the end
CLOSED = "this object is closed: use it inside its `with` block"

_running: set[TrioThread[object]] = set()
_local = threading.local()


class TrioThread[S]:
    """Enters an asynchronous block in its own thread, and runs calls until `close` leaves it.

    The thread is closed at the latest when the interpreter exits.
    """

    def __init__(self, block: contextlib.AbstractAsyncContextManager[S]) -> None:
        """Start the thread, and wait until the block is entered. Raises the block's error."""
        self.guard = ForkGuard()
        self.files: weakref.WeakSet[io.IOBase] = weakref.WeakSet()  # `close` closes these first
        self._block = block
        self._entered = threading.Event()
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name="dfs", daemon=True)
        self._start()

    def _start(self) -> None:
        self._thread.start()
        self._entered.wait()
        if self._error is not None:
            self._thread.join()
            raise self._error
        _running.add(self)

    @property
    def value(self) -> S:
        """What the block has yielded."""
        return self._value

    @property
    def usable(self) -> bool:
        """Whether the thread runs. A forked child lacks it, and finalization freezes it."""
        return self in _running and not self.guard.forked and not sys.is_finalizing()

    def check(self) -> None:
        """Raise `ConfigError` unless the thread is usable."""
        if not self.usable:
            self.guard.check()
            raise ConfigError(CLOSED) from self._error

    def run[*Ts, T](self, fn: Callable[[*Ts], Awaitable[T]], *args: *Ts) -> T:
        """Return the result of an asynchronous call."""
        self.check()
        try:
            return trio.from_thread.run(fn, *args, trio_token=self._token)
        except trio.RunFinishedError, trio.Cancelled:
            raise ConfigError(CLOSED) from self._error

    def run_relaying[T](self, fn: Callable[[], Awaitable[T]], calls: RelayedCalls) -> T:
        """Like `run`, but the waiting thread makes the calls that `fn` puts into the queue.

        An exception in that thread cancels `fn`.
        """
        result: outcome.Outcome[T] = outcome.Error(ConfigError(CLOSED))
        scope = trio.CancelScope()
        ended = trio.Event()

        async def work() -> None:
            nonlocal result
            try:
                with scope:
                    result = outcome.Value(await fn())
            except Exception as e:  # raised in the calling thread
                result = outcome.Error(e)
            finally:
                ended.set()
                calls.put(None)

        async def start() -> None:
            trio.lowlevel.spawn_system_task(work)  # As with `run`, `close` does not wait for it.

        async def stop() -> None:
            scope.cancel()
            await ended.wait()

        self.run(start)
        try:
            while call := calls.get():
                call()
        except BaseException:
            self.clean_up(stop)
            raise
        return result.unwrap()

    def clean_up[*Ts](self, fn: Callable[[*Ts], Awaitable[object]], *args: *Ts) -> None:
        """`run` for releasing a resource, which a thread that is not usable no longer holds.

        In a background thread this only starts the call, and logs its error.
        """

        async def logged() -> None:
            try:
                await fn(*args)
            except Exception:
                log.exception("an abandoned file or listing could not be closed")

        def start() -> None:
            if not self._left.is_set():
                self._nursery.start_soon(logged)

        if self.usable and in_background():
            self._token.run_sync_soon(start)
        elif self.usable:
            self.run(fn, *args)

    def close(self) -> None:
        """Close the open files and leave the block. Raises the errors of both."""
        if not self.usable:
            return
        with contextlib.ExitStack() as stack:
            stack.callback(self._stop)
            for file in list(self.files):
                stack.callback(file.close)

    def _stop(self) -> None:
        _running.discard(self)
        with contextlib.suppress(trio.RunFinishedError):  # its error is raised below
            self._token.run_sync_soon(self._left.set)
        self._thread.join()
        if self._error is not None:
            raise self._error

    def _run(self) -> None:
        _local.background = True
        try:
            trio.run(self._main)
        except BaseException as e:  # raised in the calling thread
            self._error = e
        self._entered.set()

    async def _main(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        self._left = trio.Event()
        async with self._block as self._value, trio.open_nursery() as self._nursery:
            self._entered.set()
            try:
                await self._left.wait()
            finally:
                self._left.set()


def in_background() -> bool:
    """Whether the caller runs in a `TrioThread`, and must not block.

    Blocking code gets there only as a finalizer, which the garbage collector runs in any thread.
    """
    return hasattr(_local, "background")


@atexit.register
def _close_all() -> None:
    with contextlib.ExitStack() as stack:
        for thread in list(_running):
            stack.callback(thread.close)
