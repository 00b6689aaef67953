"""Background loops that an operator can list, run and pause with `dfs node workers`.

A `Worker` does all its work in `run_once`, so tests, the simulator and operators can trigger a
single run, which is called a *round*. A round that raises `DfsError` is shown in the status and
retried later; any other exception ends the daemon. `ObservedLoop` lists loops of other shapes.
"""

import logging
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import Protocol, TypedDict

import trio

from dfs.base.clock import Clock
from dfs.base.throttle import BandwidthLimit, RateMeter, Tranquility
from dfs.env import Answer, Env, Handler, RequestContext
from dfs.errors import (
    Busy,
    DeadlineExceeded,
    DfsError,
    InvalidArgument,
    NoQuorum,
    NotFound,
    NotHome,
    StaleEpoch,
    Unreachable,
)
from dfs.rpc import calls
from dfs.system.scheduling.beat import round_to_beat
from dfs.wire.methods import node_rpc
from dfs.wire.reports.worker_status import WorkerStatus

log = logging.getLogger(__name__)

REMOTE_ERRORS = (Busy, DeadlineExceeded, NoQuorum, NotHome, StaleEpoch, Unreachable)
WAITING, RUNNING, FAILED, PAUSED = "waiting", "running", "failed", "paused"
STATUS = """Fields of a worker's status, all of them always there:
name, state ("waiting" | "running" | "failed" | "paused"), progress (a line for people),
fraction (0 to 1 of the round, None = unknown), items, bytes (done since the start),
items_per_s, bytes_per_s (over the last two minutes), rounds, last_error ("" = none yet),
last_error_at (ns of wall time, 0 = never), next_in (s until the next round, None = unknown),
steerable (whether it can be run, paused and resumed)."""


class ListedWorker(Protocol):
    """A background activity that `dfs node workers` can show."""

    @property
    def name(self) -> str:
        """Unique in its daemon."""
        ...

    def status(self) -> WorkerStatus:
        """The fields of `STATUS`."""
        ...


class Worker(ABC):
    """A background loop that calls `run_once` every `interval` seconds, with 25 % jitter.

    A subclass reports progress with `did` or through its return value, and calls `rest` between
    steps. Throttling and pausing take effect in `rest`.
    """

    name = "worker"

    def __init__(self, env: Env, interval: float, *, first: float | None = None) -> None:
        """Wait `first` seconds (default: the interval) before the first round."""
        self._env = env
        self._interval = interval
        self._first = interval if first is None else first
        self._woken = trio.Event()
        self._resumed: trio.Event | None = None  # while paused
        self._error = ""
        self._error_at = 0
        self._due: float | None = None
        self._step_at: float | None = None
        self._state = WAITING
        self.meter = RateMeter()
        self.tranquility = Tranquility()
        self.bandwidth: BandwidthLimit | None = None
        self.progress = ""
        self.fraction: float | None = None
        self.rounds = 0
        self.failures = 0  # consecutive failed rounds, not counting `REMOTE_ERRORS`

    @abstractmethod
    async def run_once(self) -> int:
        """Do one round; returns how much was done (in items of this worker)."""

    def postponed(self) -> float:
        """Seconds until a round is due, asked after each interval. `wake` overrides the answer."""
        return 0.0

    def is_dormant(self) -> bool:
        """Whether `postponed` need not be asked again, because any new work will call `wake`."""
        return False

    # ------------------------------------------------------------------------------ for subclasses

    @property
    def last_error(self) -> str:
        """The most recent error. Setting it records the time, and "" clears it."""
        return self._error

    @last_error.setter
    def last_error(self, text: str) -> None:
        self._error = text
        self._error_at = self._env.clock.time_ns() if text else 0

    def did(self, items: int, size: int = 0) -> None:
        """Count work done in this round: items, bytes."""
        self.meter.add(self._env.clock.monotonic(), items, size)

    async def rest(self, *, size: int = 0, queue: int = 0, backlog: float = 0) -> None:
        """Throttle after a step that moved `size` bytes, and wait while the worker is paused.

        `queue` (items) and `backlog` (bytes) are the remaining work; more work shortens the delay.
        """
        now = self._env.clock.monotonic()
        took = 0.0 if self._step_at is None else now - self._step_at
        pause = self.tranquility.rest(took, queue)
        if self.bandwidth is not None:
            pause = max(pause, self.bandwidth.delay(now, size, backlog))
        await trio.sleep(pause)
        await self._wait_resumed()
        self._step_at = self._env.clock.monotonic()

    # -------------------------------------------------------------------------------------- outside

    @property
    def state(self) -> str:
        """One of "waiting", "running", "failed", "paused"."""
        return PAUSED if self._resumed is not None else self._state

    def wake(self) -> None:
        """Let the next round begin now (or when the worker is resumed)."""
        self._woken.set()

    def pause(self) -> None:
        """Stop at the next rest, and begin no round, until `resume`."""
        if self._resumed is None:
            self._resumed = trio.Event()

    def resume(self) -> None:
        """Go on after `pause`; fine if it was not paused."""
        if self._resumed is not None:
            self._resumed.set()
            self._resumed = None

    async def run(self) -> None:
        """Round after round, until cancelled."""
        pause = self._first
        while True:
            seconds = round_to_beat(pause * (0.75 + self._env.random.random() / 2))
            self._due = self._env.clock.monotonic() + seconds
            with trio.move_on_after(seconds):
                await self._woken.wait()
            while not self._woken.is_set() and (left := self.postponed()):
                self._due = None if left == math.inf else self._env.clock.monotonic() + left
                recheck = math.inf if self.is_dormant() else round_to_beat(self._interval)
                with trio.move_on_after(recheck):
                    await self._woken.wait()
            await self._wait_resumed()
            self._woken = trio.Event()
            await self.round()
            pause = self._interval

    async def round(self) -> None:
        """Run one round and update the status; a `DfsError` is stored in `last_error`."""
        self._due = None
        self._state = RUNNING
        self._step_at = self._env.clock.monotonic()
        before = self.meter.items
        try:
            done = await self.run_once()
        except DfsError as e:
            self.last_error = str(e)
            self._state = FAILED
            self.failures += not isinstance(e, REMOTE_ERRORS)
            log.warning("%s: %s", self.name, e)
        else:
            self._state = WAITING
            self.failures = 0
            counted = self.meter.items - before
            if done > counted:
                self.did(done - counted)
        finally:
            self._step_at = None
            self.fraction = None
        self.rounds += 1

    def status(self) -> WorkerStatus:
        """The fields of `STATUS`."""
        now = self._env.clock.monotonic()
        items, size = self.meter.rates(now)
        return {
            "name": self.name,
            "state": self.state,
            "progress": self.progress,
            "fraction": self.fraction,
            "items": self.meter.items,
            "bytes": self.meter.bytes,
            "items_per_s": items,
            "bytes_per_s": size,
            "rounds": self.rounds,
            "last_error": self._error,
            "last_error_at": self._error_at,
            "next_in": None if self._due is None else max(0.0, self._due - now),
            "steerable": True,
        }

    async def _wait_resumed(self) -> None:
        while (resumed := self._resumed) is not None:
            await resumed.wait()


class LoopObservation(TypedDict, total=False):
    """The keys of `WorkerStatus` that an observed loop reports."""

    state: str
    progress: str
    items: int
    bytes: int
    last_error: str


class ObservedLoop:
    """Lists a loop that is not a `Worker`, from the status that the loop reports.

    Rates are computed from successive `items` and `bytes`.
    """

    def __init__(self, name: str, clock: Clock, look: Callable[[], LoopObservation]) -> None:
        """`look` must be cheap and must not wait."""
        self.name = name
        self._clock = clock
        self._look = look
        self._meter = RateMeter()
        self._seen: tuple[int, int] | None = None  # items and bytes at the last look

    def status(self) -> WorkerStatus:
        """The fields of `STATUS`."""
        found = self._look()
        now = self._clock.monotonic()
        meter = self._meter
        items = found.get("items", 0)
        size = found.get("bytes", 0)
        old_items, old_size = self._seen or (items, size)  # the first look only begins the window
        self._seen = (items, size)
        meter.add(now, max(0, items - old_items), max(0, size - old_size))
        items_per_s, bytes_per_s = meter.rates(now)
        return {
            "name": self.name,
            "state": WAITING,
            "progress": "",
            "fraction": None,
            "items": items,
            "bytes": size,
            "items_per_s": items_per_s,
            "bytes_per_s": bytes_per_s,
            "rounds": 0,
            "last_error": "",
            "last_error_at": 0,
            "next_in": None,
            **found,
            "steerable": False,
        }


def lines(workers: Iterable[ListedWorker]) -> tuple[tuple[str, str, str, str], ...]:
    """(name, state, progress, last error) of each, as `node.status` has it."""
    found = (w.status() for w in workers)
    return tuple((s["name"], s["state"], s["progress"], s["last_error"]) for s in found)


def handlers(workers: Callable[[], Iterable[ListedWorker]]) -> dict[str, Handler]:
    """`node.workers` and `node.steer` for the workers a daemon has now."""

    def listed(
        _ctx: RequestContext, _request: tuple[()], _data: memoryview
    ) -> Answer[node_rpc.NodeWorkersReply]:
        return node_rpc.NodeWorkersReply(workers=tuple(w.status() for w in workers())), b""

    def steer(
        _ctx: RequestContext, request: node_rpc.NodeSteerRequest, _data: memoryview
    ) -> Answer[node_rpc.NodeSteerReply]:
        name = request.worker
        every = {w.name: w for w in workers()}
        worker = every.get(name)
        if worker is None:
            raise NotFound(
                f"this daemon has no worker {name!r}; its workers are {', '.join(sorted(every))}"
            )
        if not isinstance(worker, Worker):
            raise InvalidArgument(
                f"{name} runs automatically and cannot be started, paused or resumed"
            )
        if request.action == "run":
            worker.resume()
            worker.wake()
        elif request.action == "pause":
            worker.pause()
        else:
            worker.resume()
        return node_rpc.NodeSteerReply(worker=worker.status()), b""

    return dict([calls.serve(node_rpc.WORKERS, listed), calls.serve(node_rpc.STEER, steer)])
