"""A small thread pool for blocking calls, which delivers completions in batches.

`trio.to_thread.run_sync` costs about 85 us per call and wakes the event loop for each completion.
Here a thread wakes the loop only if no wake-up is pending, and the loop collects all results at
once.
"""

import queue
import threading
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Protocol

import outcome
import trio
from trio.lowlevel import Task, TrioToken

from dfs.system.scheduling.gil import offering_gil
from dfs.system.scheduling.poller import Poller, current_poller


class Offload(Protocol):
    """A way to run a blocking function, such as `ThreadPool.run`."""

    def __call__[*Ts, T](self, fn: Callable[[*Ts], T], /, *args: *Ts) -> Awaitable[T]:
        """Return the result of `fn(*args)`."""


class _Handover:
    """The direct way from a thread to a caller that leads the poller.

    The first side to acquire `decided` wins: either the thread has left its `result`, or the caller
    has stopped leading and needs to be rescheduled.
    """

    __slots__ = ("decided", "poller", "result")

    def __init__(self, poller: Poller) -> None:
        self.poller = poller
        self.decided = threading.Lock()
        self.result: outcome.Outcome[Any]

    def offer(self, result: outcome.Outcome[object]) -> bool:
        """Pass the result from the thread; return False if the caller no longer leads."""
        self.result = result
        if taken := self.decided.acquire(blocking=False):
            self.poller.interrupt()
        return taken

    def wait(self) -> bool:
        """Lead for as long as possible; return whether the result has arrived."""
        self.poller.lead_until(self.decided.locked)
        return not self.decided.acquire(blocking=False)


_Job = tuple[TrioToken, Task, Callable[..., object], tuple[object, ...], _Handover | None]


class ThreadPool:
    """Runs blocking functions in FIFO order on up to `size` threads.

    A pool can serve several consecutive trio runs. Threads start on demand and are daemon threads,
    so a pool that is never closed does not keep the process alive.
    """

    def __init__(self, size: int, *, name: str) -> None:
        """Make a pool; `name` is for debuggers.  Size 0 runs everything inline."""
        self._size = size
        self._name = name
        self._jobs: queue.SimpleQueue[_Job | None] = queue.SimpleQueue()
        self._done: deque[tuple[Task, outcome.Outcome[object]]] = deque()
        self._woken = False
        self._threads: list[threading.Thread] = []
        self._busy = 0  # jobs queued or running
        self._runs = 0
        self._wakeups = 0

    async def run[*Ts, T](self, fn: Callable[[*Ts], T], *args: *Ts, lead: bool = False) -> T:
        """Run `fn(*args)` on a thread; raises what it raises.

        Cancellation waits until the function has ended and then does not hide its result, so a
        caller always knows whether it happened. With `lead`, the caller waits as the leader of
        `dfs.system.scheduling.poller`. That saves two scheduler passes, but the call may then never
        yield.
        """
        if self._size == 0:
            return fn(*args)
        if self._busy >= len(self._threads) < self._size:
            thread = threading.Thread(
                target=self._work, name=f"{self._name}-{len(self._threads)}", daemon=True
            )
            thread.start()
            self._threads.append(thread)
        self._busy += 1
        self._runs += 1
        token = trio.lowlevel.current_trio_token()
        handover = _Handover(poller) if lead and (poller := current_poller()).can_lead else None
        self._jobs.put((token, trio.lowlevel.current_task(), fn, args, handover))
        result: T
        if handover is not None and handover.wait():
            self._busy -= 1
            result = handover.result.unwrap()
        else:
            with offering_gil():
                result = await trio.lowlevel.wait_task_rescheduled(_never_abort)
        return result

    def _work(self) -> None:
        get = self._jobs.get
        while (job := get()) is not None:
            token, task, fn, args, handover = job
            result = outcome.capture(fn, *args)
            if parked := handover is None or not handover.offer(result):
                self._done.append((task, result))
            del job, fn, args, result, task, handover
            # Append first, look second: `_collect` clears the flag before it takes results, so
            # either it still sees ours or we see the flag clear and wake the loop again.
            if parked and not self._woken:
                self._woken = True
                token.run_sync_soon(self._collect)

    def _collect(self) -> None:
        self._woken = False
        self._wakeups += 1
        done = self._done
        while done:
            task, result = done.popleft()
            self._busy -= 1
            trio.lowlevel.reschedule(task, result)

    def close(self) -> None:
        """End the threads after the jobs they have; fine to call twice."""
        for _ in self._threads:
            self._jobs.put(None)
        self._threads.clear()

    def statistics(self) -> dict[str, int]:
        """Jobs run, wake-ups of the loop they took, jobs under way, threads."""
        return {
            "runs": self._runs,
            "wakeups": self._wakeups,
            "busy": self._busy,
            "threads": len(self._threads),
        }


async def run_on_own_thread(work: Callable[[], None], clean_up: Callable[[], None]) -> None:
    """Run `work` on a daemon thread, which a cancellation leaves behind. Raises what it raises.

    `clean_up` runs exactly once: on the thread after `work`, or here if no thread can start.
    """
    token = trio.lowlevel.current_trio_token()
    ended = trio.Event()
    results: list[outcome.Outcome[None]] = []

    def deliver(result: outcome.Outcome[None]) -> None:
        clean_up()
        results.append(result)
        with suppress(trio.RunFinishedError):  # The thread has outlived the event loop.
            token.run_sync_soon(ended.set)

    try:
        trio.lowlevel.start_thread_soon(work, deliver)
    except RuntimeError:
        clean_up()
        raise
    await ended.wait()
    results.pop().unwrap()


def _never_abort(_raise_cancel: object) -> trio.lowlevel.Abort:
    return trio.lowlevel.Abort.FAILED
