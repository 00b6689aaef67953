"""A pool of child processes that run CPU-heavy jobs; it implements `dfs.env.Processes`.

Children start on demand, and each runs one job at a time. After `IDLE_TIMEOUT` idle seconds only
one child is kept. A child that has grown large exits after its job, because Python releases little
memory. A child that dies fails its job. Cancelling a job kills the child, since Python code cannot
be stopped otherwise. Children exit when their input ends, and the kernel kills them if the parent
dies.

Children run at nice 10, so that they do not delay the event loop, and leave busy CPUs to other
programs (`job_pacer.py`). They use the parent's `sys.path`, whatever the working directory is.
"""

import io
import os
import subprocess
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import trio

from dfs.base.codec import MAX_SIZE, pack, unpack
from dfs.daemon.job_pacer import JobUrgency
from dfs.daemon.job_process import LENGTH, PAUSED, PAUSED_AT
from dfs.errors import DfsError, InvalidArgument, from_wire
from dfs.system import linux
from dfs.system.scheduling.beat import round_to_beat
from dfs.system.scheduling.deferral import are_jobs_deferred, are_jobs_due, note_job_pauses

CHECK = 0.25  # seconds between checks whether a running job is deferred
LONG_JOB = 60.0  # seconds after which a job is checked less often, because it may never end
LONG_JOB_CHECK = 2.0  # seconds between those checks
LARGE = 64 << 20  # bytes of memory that a child may keep
# seconds without a job after which only one child is kept: a start takes 0.3 s of work
IDLE_TIMEOUT = 30.0
_PIECE = 1 << 20  # bytes of a job that are sent at a time


class WorkerProcesses:
    """A pool of up to `count` child processes. Close it before the trio run ends."""

    def __init__(self, count: int = 2) -> None:
        self._slots = trio.Semaphore(count)
        self._idle: list[_Child] = []
        self._all: set[_Child] = set()
        self._jobs = 0
        self._started = 0

    async def run(self, function: str, *args: object) -> Any:
        """See `dfs.env.Processes.run`; raises `DfsError` when the child dies."""
        job = pack((function, args))
        if len(job) > MAX_SIZE:
            raise InvalidArgument(f"arguments of {function} take {len(job)} bytes; pass a file")
        async with self._slots:
            self._jobs += 1
            child = self._idle.pop() if self._idle else None
            if child is not None and child.dead():
                await self._discard(child)
                child = None
            if child is None:
                child = self._start()
            try:
                ok, value = unpack(await child.call(job))
            except (trio.BrokenResourceError, trio.ClosedResourceError, EOFError) as e:
                status = await self._discard(child)
                raise DfsError(f"the process that ran {function} died: {_describe(status)}") from e
            except BaseException:
                await self._discard(child)
                raise
            if child.resident() > LARGE:
                await self._discard(child)
            else:
                child.idle_since = trio.current_time()
                self._idle.append(child)
        if not ok:
            raise from_wire(*value)
        return value

    def _urgency(self) -> JobUrgency:
        """A job that keeps another one from starting cannot wait."""
        if are_jobs_due() or self._slots.statistics().tasks_waiting:
            return JobUrgency.DUE
        return JobUrgency.DEFERRED if are_jobs_deferred() else JobUrgency.ORDINARY

    def _start(self) -> _Child:
        child = _Child(self._urgency)
        self._all.add(child)
        self._started += 1
        return child

    async def _discard(self, child: _Child) -> int:
        self._all.discard(child)
        return await child.end()

    async def tidy(self) -> None:
        """Periodically end all idle children but one, until cancelled."""
        while True:
            await trio.sleep(round_to_beat(IDLE_TIMEOUT / 2))
            while (
                len(self._idle) > 1
                and self._idle[0].idle_since <= trio.current_time() - IDLE_TIMEOUT
            ):
                await self._discard(self._idle.pop(0))

    async def close(self) -> None:
        """Kill all children and wait for their end; fine to call twice."""
        children = [*self._all]
        self._idle.clear()
        for child in children:
            await self._discard(child)

    async def __aenter__(self) -> WorkerProcesses:
        return self

    async def __aexit__(self, *_exc: object) -> None:
        await self.close()

    def statistics(self) -> dict[str, int]:
        """Jobs run, children started, children that wait for work."""
        return {"jobs": self._jobs, "started": self._started, "idle": len(self._idle)}


async def run_dedicated(until: Callable[[], Awaitable[None]], function: str, *args: object) -> None:
    """Run a long-lived job until it ends or `until` returns. Raises the job's `DfsError`.

    The job gets a process of its own, because checkpoints need all slots of the shared pool.
    """

    async def stop_when_due() -> None:
        await until()
        nursery.cancel_scope.cancel()

    failure = None
    async with WorkerProcesses(1) as processes, trio.open_nursery() as nursery:
        nursery.start_soon(stop_when_due)
        try:
            await processes.run(function, *args)
        except DfsError as e:
            failure = e
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure


class _Child:
    """One child process and its pipes."""

    def __init__(self, get_urgency: Callable[[], JobUrgency]) -> None:
        """Start it from this thread, which takes milliseconds.

        `trio.lowlevel.open_process` would do it from a thread that ends some time later, and the
        kernel's parent-death signal follows the thread, not the process.
        """
        path = os.pathsep.join(str(Path(p or ".").absolute()) for p in sys.path)
        self._get_urgency = get_urgency
        self._urgency = io.FileIO(linux.memfd_create("job-urgency"), "w")
        self._urgency.write(get_urgency().value + PAUSED.pack(0.0))
        arguments = str(os.getpid()), str(self._urgency.fileno())
        self._process = subprocess.Popen(  # noqa: S603 - our own interpreter and module
            [sys.executable, "-P", "-m", "dfs.daemon.job_process", *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            pass_fds=[self._urgency.fileno()],
            env={**os.environ, "PYTHONPATH": path},
            start_new_session=True,
        )
        self.idle_since = 0.0
        stdin = self._process.stdin
        stdout = self._process.stdout
        if stdin is None or stdout is None:
            raise ValueError("a child has both pipes")
        self._stdin = trio.lowlevel.FdStream(os.dup(stdin.fileno()))
        self._stdout = trio.lowlevel.FdStream(os.dup(stdout.fileno()))
        stdin.close()
        stdout.close()

    def dead(self) -> bool:
        return self._process.poll() is not None

    def resident(self) -> int:
        """Bytes of memory that it has; 0 when it is dead."""
        try:
            pages = Path(f"/proc/{self._process.pid}/statm").read_text().split()[1]
        except OSError, IndexError:
            return 0
        return int(pages) * os.sysconf("SC_PAGE_SIZE")

    async def call(self, job: bytes) -> bytes:
        self._publish_urgency()
        began = trio.current_time()
        paused_before = self._paused()
        await self._stdin.send_all(LENGTH.pack(len(job)))
        for start in range(0, len(job), _PIECE):
            await self._stdin.send_all(memoryview(job)[start : start + _PIECE])
        (length,) = LENGTH.unpack(await self._read(LENGTH.size))
        # The process reports a pause when that begins, which can be after it has sent the reply.
        note_job_pauses(min(self._paused() - paused_before, trio.current_time() - began))
        return await self._read(length)

    def _paused(self) -> float:
        (seconds,) = PAUSED.unpack(os.pread(self._urgency_file(), PAUSED.size, PAUSED_AT))
        return float(seconds)

    def _urgency_file(self) -> int:
        if self._urgency.closed:  # The pool was closed during the job.
            raise trio.ClosedResourceError
        return self._urgency.fileno()

    def _publish_urgency(self) -> None:
        os.pwrite(self._urgency_file(), self._get_urgency().value, 0)

    async def _wait(self) -> None:
        """Wait for more of the answer, and keep the job's urgency up to date meanwhile."""
        answered = False
        began = trio.current_time()
        while not answered:
            is_long = trio.current_time() - began > LONG_JOB
            with trio.move_on_after(round_to_beat(LONG_JOB_CHECK if is_long else CHECK)):
                await trio.lowlevel.wait_readable(self._stdout.fileno())
                answered = True
            self._publish_urgency()

    async def _read(self, count: int) -> bytes:
        data = bytearray()
        while len(data) < count:
            await self._wait()
            part = await self._stdout.receive_some(count - len(data))
            if not part:
                raise EOFError
            data += part
        return bytes(data)

    async def end(self) -> int:
        """Kill the process and reap it; returns its status (negative: the signal)."""
        with trio.CancelScope(shield=True):
            self._process.kill()
            # The shared thread pool may be blocked in host name lookups while DNS is down.
            own = trio.CapacityLimiter(1)
            status = await trio.to_thread.run_sync(self._process.wait, limiter=own)
            await self._stdin.aclose()
            await self._stdout.aclose()
            self._urgency.close()
        return status


def _describe(status: int) -> str:
    return f"signal {-status}" if status < 0 else f"exit status {status}"
