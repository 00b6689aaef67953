"""The reads of one local disk, on threads that are left behind if the disk hangs."""

import threading
from collections.abc import Callable

import outcome
import trio

from dfs.client.scheduler.demand import Demand, demand_for
from dfs.env import Buffer
from dfs.errors import DeadlineExceeded
from dfs.system.scheduling.gil import offering_gil

THREADS = 3
POLL = 0.25  # seconds; a pause of the whole process counts as one poll, however long it is
PATIENCE = 1.0  # seconds in which a working disk completes some read
MAX_WAIT = 3.0  # seconds for one read, also while the disk completes others


class _DiskRead:
    __slots__ = ("demand", "done", "read", "release", "result")

    def __init__(
        self, read: Callable[[], Buffer], release: Callable[[], None], demand: Demand
    ) -> None:
        self.read = read
        self.release = release
        self.demand = demand
        self.done = trio.Event()
        self.result: outcome.Outcome[Buffer]


class LocalDiskQueue:
    """Runs reads on at most `THREADS` daemon threads, the most urgent first.

    No read starves, because its caller turns to another replica after `MAX_WAIT`.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()  # for the next three fields, which the threads change too
        self._queued: list[_DiskRead] = []
        self._running: set[_DiskRead] = set()
        self._threads = 0
        self._completed = 0
        self.overdue: set[object] = set()  # The disk counts as hung until these have returned.

    async def run(
        self, read: Callable[[], Buffer], size: int, release: Callable[[], None]
    ) -> Buffer:
        """Return `read()`, or raise its error. Raises `DeadlineExceeded` if the disk hangs.

        A read can outlive this call. The event loop calls `release` once no thread can run `read`.
        """
        job = _DiskRead(read, release, demand_for(size))
        try:
            self._submit(job)
            with offering_gil():
                await self._watch(job)
        except BaseException:
            self._withdraw(job)
            raise
        return job.result.unwrap()

    def _submit(self, job: _DiskRead) -> None:
        token = trio.lowlevel.current_trio_token()
        with self._lock:
            self._queued.append(job)
            if self._threads < THREADS:
                trio.lowlevel.start_thread_soon(lambda: self._work(token), _raise_failure)
                self._threads += 1

    async def _watch(self, job: _DiskRead) -> None:
        waited = idle = 0.0
        while idle < PATIENCE and waited < MAX_WAIT:
            completed = self._completed
            with trio.move_on_after(POLL):
                await job.done.wait()
            if job.done.is_set():
                return
            waited += POLL
            idle = idle + POLL if completed == self._completed else 0.0
        with self._lock:
            self.overdue |= self._running
        raise DeadlineExceeded(f"a read has not returned within {waited:g} s")

    def _withdraw(self, job: _DiskRead) -> None:
        with self._lock:
            if job not in self._queued:
                return
            self._queued.remove(job)
        job.release()

    def _work(self, token: trio.lowlevel.TrioToken) -> None:
        while (job := self._take()) is not None:
            job.result = outcome.capture(job.read)
            try:
                token.run_sync_soon(self._finish, job)
            except trio.RunFinishedError:  # The disk has returned after the client's end.
                return

    def _take(self) -> _DiskRead | None:
        """Return the next read for a thread, or None if the thread must end."""
        with self._lock:
            if not self._queued:
                self._threads -= 1
                return None
            job = min(self._queued, key=lambda queued: queued.demand.urgency)
            self._queued.remove(job)
            self._running.add(job)
            return job

    def _finish(self, job: _DiskRead) -> None:
        with self._lock:
            self._running.remove(job)
        self.overdue.discard(job)
        self._completed += 1
        job.release()
        job.done.set()


def _raise_failure(result: outcome.Outcome[None]) -> None:
    result.unwrap()
