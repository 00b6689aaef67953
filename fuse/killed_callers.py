"""Lets programs be killed while their requests wait for the cluster on a hard mount.

Once the mount has read a request, the kernel keeps even a killed caller until the reply. INTERRUPT
does not help: it comes only once, also for signals that the program handles, and never for the
FLUSH of an exiting process. The mount therefore looks up the callers of waiting requests in /proc.

A killed caller's handler is cancelled, so that a change which is not yet sent cannot overtake the
changes of later programs. A handler that must finish keeps running, and only its reply comes early.
"""

import errno
import signal
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import trio

from dfs.client.hard.outages import DEADLINE
from dfs.fuse.binding import FUSEError
from dfs.fuse.callers import read_proc, status_field

INTERVAL = 0.25  # seconds between checks
MAX_ANSWERED = 4096  # handlers that may still run after their reply
_SIGNALED, _KERNEL_THREAD = 0x400, 0x200000  # PF_SIGNALED and PF_KTHREAD in /proc/PID/stat
_NOT_FATAL = sum(
    1 << signal.Signals[f"SIG{name}"] - 1
    for name in ("CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG", "WINCH")
)


def _has_flag(pid: int, flag: int) -> bool:
    stat = read_proc(pid, "stat")
    return stat is not None and bool(int(stat.rpartition(b")")[2].split()[6]) & flag)


def is_killed(pid: int) -> bool:
    """Whether a signal ends this thread before it could see a reply; False if it is not visible."""
    if not (status := read_proc(pid, "status")):
        return False
    own, shared, blocked, ignored, caught = (
        int(status_field(status, name)[0], 16)
        for name in (b"SigPnd", b"ShdPnd", b"SigBlk", b"SigIgn", b"SigCgt")
    )
    fatal = (own | shared) & ~(blocked | ignored | caught | _NOT_FATAL)
    return bool(fatal) or _has_flag(pid, _SIGNALED)


@dataclass(slots=True, eq=False)
class WatchedRequest:
    """A request whose handler is running."""

    pid: int
    reply_early: Callable[[], None] | None = None  # None if the transport cannot do that
    must_finish: bool = False
    # The kernel's write-back thread ignores this reply, and `close` cannot be killed before it.
    writes_times: bool = False
    began: float = field(default_factory=trio.current_time)
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


class KilledCallers:
    """Ends the waiting requests of killed programs."""

    def __init__(self, in_outage: Callable[[], bool]) -> None:
        self._in_outage = in_outage
        self._waiting: set[WatchedRequest] = set()
        self._answered: set[WatchedRequest] = set()

    async def serve[T](self, request: WatchedRequest, handler: Awaitable[T]) -> T:
        """Await a handler, which may be cancelled if its caller is killed."""
        self._waiting.add(request)
        try:
            with request.scope:
                return await handler
        finally:
            self._waiting.discard(request)
            self._answered.discard(request)
        raise FUSEError(errno.EINTR)

    async def run(self) -> None:
        """Check the waiting requests until cancelled."""
        while True:
            await trio.sleep(INTERVAL)
            before = trio.current_time() - (INTERVAL if self._in_outage() else DEADLINE)
            for request in [each for each in self._waiting if each.began < before]:
                unneeded = request.writes_times and _has_flag(request.pid, _KERNEL_THREAD)
                if unneeded or is_killed(request.pid):
                    self._release(request)

    def _release(self, request: WatchedRequest) -> None:
        if not (request.must_finish or request.scope.cancel_called):
            request.scope.cancel()  # If the handler shields itself, the next check replies.
        elif request.reply_early is not None and len(self._answered) < MAX_ANSWERED:
            self._waiting.remove(request)
            self._answered.add(request)
            request.reply_early()
