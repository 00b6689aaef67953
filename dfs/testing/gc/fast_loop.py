"""A fast substitute for the part of trio that the protocols use, for thousands of simulated runs.

Time is a number, and the next event is the first item of a heap.  A task step costs a microsecond
or two, where trio needs tens.  `replacing(modules)` makes those modules use this one in place of
trio.

The semantics differ from trio's in two ways.  A scope that times out cancels the wait of its own
task, but not the tasks of a nursery inside it.  A nursery raises its first error without an
exception group.
"""

import heapq
import math
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Iterable, Iterator
from contextlib import contextmanager
from itertools import count
from types import ModuleType, SimpleNamespace, TracebackType
from typing import Any, Self

Wait = Callable[["Task"], None]  # arranges for the task to resume
_current: Loop  # the running loop


class Cancelled(BaseException):
    """A scope has timed out."""


class WouldBlock(Exception):
    """Another task holds the lock."""


class Task:
    """A coroutine in a `Loop`, which calls `ended` when the coroutine has finished."""

    __slots__ = ("_coroutine", "error", "over", "turn", "waiting")

    def __init__(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        self._coroutine = coroutine
        self.turn = 0  # counts steps, so that stale wake-ups are ignored
        self.over = False
        self.error: BaseException | None = None
        self.waiting = Event()

    def step(self, turn: int, error: BaseException | None = None) -> None:
        """Run until the next wait, unless the task has resumed since `turn`."""
        if turn != self.turn or self.over:
            return
        self.turn += 1
        loop = _current
        before = loop.task
        loop.task = self
        try:
            wait = self._coroutine.throw(error) if error else self._coroutine.send(None)
        except StopIteration:
            self._end()
        except AttributeError, NameError, TypeError:
            raise  # A fault in a fake must end the run, even if no task waits for this one.
        except Exception as e:
            self.error = e
            self._end()
        else:
            wait(self)
        finally:
            loop.task = before

    def wake(self) -> None:
        """Schedule the task to resume from its current wait."""
        turn = self.turn
        _current.at(0, lambda: self.step(turn))

    def kill(self) -> None:
        """End the task without an error."""
        if not self.over:
            self._coroutine.close()
            self._end()

    def _end(self) -> None:
        self.over = True
        self.waiting.set()


class Loop:
    """The pending events, ordered by virtual time in seconds."""

    def __init__(self) -> None:
        """The new loop becomes the current one."""
        global _current
        _current = self
        self.now = 0.0
        self.task: Task | None = None
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._number = count()

    def at(self, delay: float, what: Callable[[], None]) -> None:
        """Call `what` after `delay`; calls for the same time run in order."""
        heapq.heappush(self._heap, (self.now + delay, next(self._number), what))

    def start(self, coroutine: Coroutine[Any, Any, Any]) -> Task:
        task = Task(coroutine)
        self.at(0, lambda: task.step(0))
        return task

    def run(self, main: Coroutine[Any, Any, Any]) -> None:
        """Run until `main` has ended, and raise its error."""
        task = self.start(main)
        heap = self._heap
        while not task.over:
            if not heap:
                raise RuntimeError("deadlock: all tasks are waiting")
            self.now, _, what = heapq.heappop(heap)
            what()
        if task.error is not None:
            raise task.error


def at_once(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Return the result of a coroutine that never waits."""
    try:
        coroutine.send(None)
    except StopIteration as e:
        return e.value
    coroutine.close()
    raise RuntimeError("it waits")


class _Wait:
    __slots__ = ("_wait",)

    def __init__(self, wait: Wait) -> None:
        self._wait = wait

    def __await__(self) -> Generator[Wait]:
        yield self._wait


async def sleep(seconds: float) -> None:

    def wait(task: Task) -> None:
        turn = task.turn
        _current.at(seconds, lambda: task.step(turn))

    await _Wait(wait)


def current_time() -> float:
    return _current.now


class Event:
    """See `trio.Event`."""

    __slots__ = ("_set", "_tasks")

    def __init__(self) -> None:
        self._set = False
        self._tasks: list[Task] = []

    def is_set(self) -> bool:
        return self._set

    def set(self) -> None:
        self._set = True
        for task in self._tasks:
            task.wake()
        self._tasks = []

    async def wait(self) -> None:
        while not self._set:
            await _Wait(self._tasks.append)


class ParkingLot:
    """See `trio.lowlevel.ParkingLot`."""

    def __init__(self) -> None:
        self._tasks: deque[Task] = deque()

    async def park(self) -> None:
        await _Wait(self._tasks.append)

    def unpark_all(self) -> None:
        while self._tasks:
            self._tasks.popleft().wake()


class Semaphore:
    """See `trio.Semaphore`."""

    def __init__(self, free: int) -> None:
        self._free = free
        self._lot = ParkingLot()

    def acquire_nowait(self) -> None:
        if not self._free:
            raise WouldBlock
        self._free -= 1

    async def acquire(self) -> None:
        """Acquire; unlike trio, do not yield if a slot is free."""
        while not self._free:
            await self._lot.park()
        self._free -= 1

    def release(self) -> None:
        self._free += 1
        self._lot.unpark_all()

    async def __aenter__(self) -> None:
        await self.acquire()

    async def __aexit__(self, *_: object) -> None:
        self.release()


class CapacityLimiter(Semaphore):
    """See `trio.CapacityLimiter`. A change of `total_tokens` has no effect."""

    def __init__(self, total_tokens: int) -> None:
        super().__init__(total_tokens)
        self.total_tokens = total_tokens


class Lock(Semaphore):
    """See `trio.Lock`."""

    def __init__(self) -> None:
        super().__init__(1)

    def locked(self) -> bool:
        return not self._free


class CancelScope:
    """See `trio.CancelScope`.  It cancels one wait of the task that entered it."""

    def __init__(self, seconds: float | None = None, *, shield: bool = False) -> None:
        del shield
        self._seconds = seconds
        self._error: Cancelled | None = None
        self._task: Task | None = None
        self.cancelled_caught = False

    def __enter__(self) -> Self:
        self._task = _current.task
        if self._seconds is not None:
            _current.at(self._seconds, self._expire)
        return self

    def _expire(self) -> None:
        task = self._task
        if task is not None:
            self._error = Cancelled()
            task.step(task.turn, self._error)

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        at: TracebackType | None,
    ) -> bool:
        self._task = None
        self.cancelled_caught = error is not None and error is self._error
        return self.cancelled_caught


move_on_after = CancelScope


class NurseryScope:
    """See `trio.Nursery.cancel_scope`.  It cancels the tasks, but not the block."""

    def __init__(self, tasks: list[Task]) -> None:
        self._tasks = tasks
        self._deadline = math.inf

    @property
    def deadline(self) -> float:
        """The time at which the tasks are cancelled, by `current_time`."""
        return self._deadline

    @deadline.setter
    def deadline(self, when: float) -> None:
        self._deadline = when
        _current.at(max(0.0, when - _current.now), self.cancel)

    def cancel(self) -> None:
        for task in self._tasks:
            task.kill()


class Nursery:
    """See `trio.Nursery`."""

    def __init__(self) -> None:
        self._tasks: list[Task] = []
        self.cancel_scope = NurseryScope(self._tasks)

    def start_soon(self, function: Callable[..., Coroutine[Any, Any, Any]], *args: Any) -> None:
        self._tasks.append(_current.start(function(*args)))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _at: object) -> None:
        """Wait for all tasks, or kill them if the block raised."""
        for task in self._tasks:
            if error is not None:
                task.kill()
            await task.waiting.wait()
            if task.error is not None:
                raise task.error


open_nursery = Nursery


async def _checkpoint() -> None:
    """Return without yielding to other tasks."""


lowlevel = SimpleNamespace(checkpoint=_checkpoint, ParkingLot=ParkingLot)


@contextmanager
def replacing(modules: Iterable[ModuleType]) -> Iterator[None]:
    """Make the modules use this module in place of trio inside the block."""
    import sys

    here = sys.modules[__name__]
    changed: list[tuple[Any, Any]] = [(module, vars(module)["trio"]) for module in modules]
    for module, _ in changed:
        module.trio = here
    try:
        yield
    finally:
        for module, before in changed:
            module.trio = before
