"""The worker processes of one gateway, which accept connections from the same sockets.

Each worker is a complete client of the cluster, so the cluster orders their writes as it orders
those of separate gateways. The main process is a worker too. It forks the others before its event
loop starts, and has a *lifeline*, a socket pair, to each of them:

1. The main process sends its listening sockets.
2. The worker sends one byte when it is ready.
3. The main process shuts down its sending side, and the worker then finishes its requests.
4. The worker exits. If it does so before step 3, the whole gateway stops with an error.

Only the main process reacts to signals, because terminals and systemd signal all processes at once.
A worker asks another one through that worker's *inbox*, a Unix socket for processes of one user.
"""

import contextlib
import ctypes
import logging
import mmap
import os
import signal
import socket
import struct
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import Any

import trio

from dfs.base.clock import SystemClock
from dfs.base.codec import pack, unpack
from dfs.daemon.job_process import PR_SET_PDEATHSIG
from dfs.errors import DfsError, leaves
from dfs.system import systemd
from dfs.system.forks import fork
from dfs.system.logs import start_logging
from dfs.system.memory.allocator import trim_heap_periodically

log = logging.getLogger(__name__)

MAX_LISTENERS = 64  # addresses of one host name
EXIT_TIMEOUT = 10.0  # seconds for a worker to exit after the time for its requests
HEARTBEAT = 1.0  # seconds
HANG_TIMEOUT = 30.0  # seconds without a heartbeat after which the health checks fail
_PEER = struct.Struct("iII")  # struct ucred: process, user and group

Serving = Callable[["WorkerGroup"], contextlib.AbstractAsyncContextManager[object]]


class WorkerGroup:
    """One process's view of all workers. Without `inboxes`, the process is the only worker."""

    def __init__(self, inboxes: Sequence[socket.socket] = ()) -> None:
        self.size = len(inboxes) or 1
        self.origin = SystemClock().time_ns(), os.getpid()  # of the main process
        self.handlers: dict[str, Callable[..., Awaitable[object]]] = {}  # see `ask_others`
        self.lifelines: dict[int, socket.socket] = {}  # of the main process, by process ID
        self.lost: int | None = None  # the ID of a process that ended by itself
        self._number = 0
        self._inboxes = inboxes
        self._addresses = [inbox.getsockname() for inbox in inboxes]
        self._inherited: Sequence[int] = ()
        self._requests = memoryview(mmap.mmap(-1, 4 * self.size)).cast("I")  # shared by a fork
        self._heartbeats = memoryview(mmap.mmap(-1, 8 * self.size)).cast("Q")  # 0 before the first
        self._exit_deadline = 0.0

    @property
    def is_main(self) -> bool:
        """Whether this is the process that the user has started."""
        return self._number == 0

    def become(self, number: int, listeners: Sequence[int] = ()) -> None:
        """Take one place in the group after the forks, with the descriptors to accept from."""
        self._number = number
        self._inherited = listeners
        for other, inbox in enumerate(self._inboxes):
            if other != number:
                inbox.close()

    def report_requests(self, count: int) -> None:
        """Publish the number of requests that this worker is running."""
        self._requests[self._number] = count

    def total_requests(self) -> int:
        """The requests that all workers are running. Simultaneous admissions can be missing."""
        return sum(self._requests)

    def health(self) -> str:
        """Return a problem or "". Probes never reach a hung worker, so the others report it."""
        limit = time.monotonic() - HANG_TIMEOUT
        for number, latest in enumerate(self._heartbeats):
            if 0 < latest < limit:
                return f"worker {number} has hung for over {HANG_TIMEOUT:g} s: restart the gateway"
        return ""

    async def _send_heartbeats(self) -> None:
        while True:  # trio's clock would have another offset in each process
            self._heartbeats[self._number] = int(time.monotonic())
            await trio.sleep(HEARTBEAT)

    async def share_listeners(
        self, listen: Callable[[], Awaitable[list[trio.SocketListener]]]
    ) -> list[trio.SocketListener]:
        """Return the listeners. The main process opens them, and waits until all workers serve."""
        if not self.is_main:
            return [trio.SocketListener(trio.socket.socket(fileno=fd)) for fd in self._inherited]
        listeners = await listen()
        try:
            for lifeline in self.lifelines.values():
                socket.send_fds(lifeline, [b"L"], [each.socket.fileno() for each in listeners])
            ready = all([await _receive(lifeline) for lifeline in self.lifelines.values()])
        except ConnectionError:
            ready = False
        if not ready:
            raise DfsError("a worker process could not start: see its error in the log")
        return listeners

    @contextlib.asynccontextmanager
    async def cooperating(self) -> AsyncIterator[None]:
        """Answer other workers during the block. The main process then waits for their exit."""
        async with trio.open_nursery() as nursery:
            if self._inboxes:
                inbox = trio.socket.from_stdlib_socket(self._inboxes[self._number])
                nursery.start_soon(trio.serve_listeners, self._answer, [trio.SocketListener(inbox)])
                nursery.start_soon(self._send_heartbeats)
            yield
            with trio.move_on_at(self._exit_deadline):
                for lifeline in self.lifelines.values():
                    await _receive(lifeline)
            nursery.cancel_scope.cancel()

    def watch(self, nursery: trio.Nursery) -> None:
        """Cancel a nursery of the main process when another worker ends."""

        async def watch_one(pid: int) -> None:
            await _receive(self.lifelines[pid])
            self.lost = pid
            nursery.cancel_scope.cancel()

        for pid in self.lifelines:
            nursery.start_soon(watch_one, pid)

    def stop_others(self, timeout: float) -> None:
        """In the main process, give the other workers `timeout` seconds for their requests."""
        self._exit_deadline = trio.current_time() + timeout + EXIT_TIMEOUT
        for lifeline in self.lifelines.values():
            lifeline.shutdown(socket.SHUT_WR)

    async def ask_others(self, name: str, *args: object) -> list[Any]:
        """Call one of the `handlers` in each other worker that still runs; return the results."""
        answers = []
        for number, address in enumerate(self._addresses):
            if number == self._number:
                continue
            try:
                async with await trio.open_unix_socket(address) as stream:
                    if not _is_same_user(stream):  # the address of a worker that has exited
                        continue
                    await stream.send_all(pack((name, args)))
                    await stream.send_eof()
                    answers.append(await _read_message(stream))
            except (OSError, trio.BrokenResourceError, DfsError) as e:
                log.info("worker %d did not answer, so it is stopping: %s", number, e)
        return answers

    async def _answer(self, stream: trio.SocketStream) -> None:
        try:
            if _is_same_user(stream):
                name, args = await _read_message(stream)
                await stream.send_all(pack(await self.handlers[name](*args)))
        except (trio.BrokenResourceError, DfsError) as e:
            log.debug("another worker gave up its request: %s", e)


@contextlib.contextmanager
def forked_workers(count: int, serving: Serving) -> Iterator[WorkerGroup]:
    """Fork `count - 1` processes that enter `serving`. The block must enter it too.

    The caller must have no other threads. Raises `DfsError` if a worker ended by itself.
    """
    group = WorkerGroup([_new_inbox() for _ in range(count if count > 1 else 0)])
    try:
        for number in range(1, count):
            ours, theirs = socket.socketpair()
            with theirs:
                work = partial(_work, group, number, (ours, theirs), serving, os.getpid())
                group.lifelines[fork(work)] = ours
        group.become(0)
        yield group
    finally:
        statuses = {pid: _reap(pid, lifeline) for pid, lifeline in group.lifelines.items()}
    if group.lost is not None:
        status = statuses[group.lost]
        how = f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"
        raise DfsError(
            f"the gateway has stopped, because worker process {group.lost} {how}: check its log"
            " and its memory limit, and start it again"
        )


def _work(
    group: WorkerGroup,
    number: int,
    pair: tuple[socket.socket, socket.socket],
    serving: Serving,
    parent: int,
) -> int:
    """The life of a forked worker. Returns its exit status."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    for each in (signal.SIGINT, signal.SIGTERM):
        signal.signal(each, lambda *_: None)  # a key command would inherit SIG_IGN
    for name in systemd.VARIABLES:
        os.environ.pop(name, None)
    for inherited in (pair[0], *group.lifelines.values()):
        inherited.close()
    group.lifelines.clear()
    lifeline = pair[1]
    listeners = socket.recv_fds(lifeline, 1, MAX_LISTENERS)[1]
    if not listeners or os.getppid() != parent:
        return 0
    group.become(number, listeners)

    async def serve() -> None:
        trio.lowlevel.spawn_system_task(trim_heap_periodically)
        async with serving(group):
            lifeline.send(b"R")
            await _receive(lifeline)

    start_logging(os.environ.get("DFS_LOG", "info"))
    status = 0
    try:
        trio.run(serve)
    except* DfsError as errors:
        log.log(logging.ERROR, "worker %d failed: %s", number, next(iter(leaves(errors))))
        status = 1
    return status


def _reap(pid: int, lifeline: socket.socket) -> int:
    """Return a worker's exit status. It still runs only if it hangs or the stop was cut short."""
    os.kill(pid, signal.SIGKILL)
    lifeline.close()
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def _new_inbox() -> socket.socket:
    inbox = socket.socket(socket.AF_UNIX)
    inbox.bind("")  # the kernel chooses an abstract address, which leaves no file behind
    inbox.listen()
    return inbox


def _is_same_user(stream: trio.SocketStream) -> bool:
    peer = stream.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER.size)
    return bool(_PEER.unpack(peer)[1] == os.geteuid())


async def _receive(lifeline: socket.socket) -> bytes:
    """The next byte, or b"" at the end."""
    await trio.lowlevel.wait_readable(lifeline)
    return lifeline.recv(1)


async def _read_message(stream: trio.SocketStream) -> Any:
    return unpack(b"".join([block async for block in stream]))
