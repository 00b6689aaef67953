"""The protocols through which a daemon uses its disk, the network and background processes.

A daemon receives an `Env` and never imports socket, os, random or threading itself. In production,
`dfs.disk` and `dfs.rpc` implement the protocols. The simulator (`dfs.testing`) implements them
inside one seeded process, so that whole clusters run deterministically with injected faults.

Every method of `DiskFile` may block. Call it inline only for a small operation on the page cache,
and otherwise through `Disk.run`.
"""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum
from random import Random
from typing import (
    Any,
    NamedTuple,
    NewType,
    Protocol,
    runtime_checkable,
)

from dfs.auth.grants import Grants
from dfs.base.clock import Clock
from dfs.errors import DfsError
from dfs.version import VERSION
from dfs.wire.message_format import WireTuple

Buffer = bytes | bytearray | memoryview
Buffers = Buffer | Sequence[Buffer]


# ----------------------------------------------------------------------------------------- disk


class DiskFile(Protocol):
    """An open file of one data directory."""

    def pread(self, length: int, offset: int) -> bytes:
        """Up to `length` bytes at `offset`; shorter only at the end of the file."""
        ...

    def pread_uncached(self, length: int, offset: int) -> Buffer:
        """Like `pread`, but bypass the page cache where possible."""
        ...

    def append(self, buffers: Sequence[Buffer], *, cached: bool = True) -> int:
        """Write the buffers at the end of the file, and return the offset where they start.

        `cached=False` advises the kernel that the data will not be read soon. ENOSPC raises
        `DiskFull` and restores the file's old length. EIO raises `StoreFailed`.
        """
        ...

    def append_pages(self, pages: memoryview) -> int:
        """Write whole pages at the first page boundary at or after the end; return that offset.

        `pages` comes from `allocate_aligned`, and its length is a multiple of `PAGE`. The write
        bypasses the page cache where possible. The gap reads as zeros. Errors are as for `append`.
        """
        ...

    def write_pages(self, pages: memoryview, offset: int) -> None:
        """Write aligned pages at a page boundary; see `append_pages`."""
        ...

    def pwrite(self, data: Buffer, offset: int) -> None:
        """Overwrite bytes; same errors as `append`."""
        ...

    def write_again(self, data: Buffer, offset: int) -> None:
        """Rewrite data that was read at `offset`, even if the page cache considers it clean.

        This repairs pages whose sync failed (`dfs.disk.resync`). Errors are as for `append`.
        """
        ...

    def size(self) -> int:
        """Length in bytes."""
        ...

    def allocated(self) -> int:
        """Bytes that the file takes on the disk, at most its length in whole pages."""
        ...

    def truncate(self, size: int) -> None:
        """Cut (or extend with zeros) to `size` bytes."""
        ...

    def punch(self, offset: int, length: int) -> None:
        """Give the blocks of a range back to the file system; it reads as zeros afterwards."""
        ...

    def fdatasync(self) -> None:
        """Make all earlier writes durable. After an error, the file's content is uncertain."""
        ...

    def fileno(self) -> int:
        """The kernel's file descriptor; raises `NotImplementedError` in the simulator."""
        ...

    def close(self) -> None:
        """Close; writes nothing."""
        ...


class Disk(Protocol):
    """One data directory; names are relative, with `/` between parts."""

    def open(
        self, name: str, *, create: bool = False, truncate: bool = False, read_only: bool = False
    ) -> DiskFile:
        """Open a file, by default also for writing. Raises `NotFound` unless `create` is set."""
        ...

    def exists(self, name: str) -> bool:
        """Whether a file or directory has this name."""
        ...

    def identity(self, name: str) -> bytes:
        """A value that differs in a copy of the file; it survives writes, renames and restarts."""
        ...

    def listdir(self, name: str = "") -> list[str]:
        """Sorted names in a directory; empty if the directory is absent."""
        ...

    def mkdir(self, name: str) -> None:
        """Make a directory and its parents; fine if it is there."""
        ...

    def rename(self, old: str, new: str) -> None:
        """Atomically rename over whatever has the new name."""
        ...

    def unlink(self, name: str) -> None:
        """Remove a file; fine if it is absent."""
        ...

    def sync_dir(self, name: str = "") -> None:
        """Make creations, renames and removals in a directory survive power loss."""
        ...

    def write_atomic(self, name: str, data: bytes) -> None:
        """Replace a small file: temporary, fsync, rename, fsync directory."""
        ...

    def usage(self) -> tuple[int, int]:
        """The size of the file system and the space available to this process, in bytes."""
        ...

    def read_only(self) -> bool:
        """Whether the file system is read-only, as it is after an error in its metadata."""
        ...

    def path(self, name: str = "") -> str:
        """Real path for messages and for other processes; `sim:...` in the simulator."""
        ...

    async def run[*Ts, T](self, fn: Callable[[*Ts], T], *args: *Ts) -> T:
        """Run a blocking function outside the event loop; cancellation does not interrupt it."""
        ...

    async def sync(self, fdatasync: Callable[[], None], *, turn: bool = True) -> None:
        """Run a file's `fdatasync` like `run`, or inline while the device is fast.

        With `turn`, other tasks run before an inline sync. Without it, the call may not yield.
        """
        ...

    def sync_nowait(self, fdatasync: Callable[[], None]) -> bool:
        """Run a file's `fdatasync` inline if the device is fast; return whether it ran."""
        ...


# -------------------------------------------------------------------------------------- network


class Priority(IntEnum):
    """How urgent a message is, which selects its connection (`dfs.rpc.flow.traffic_class`).

    Within a connection, lower values go first. A negative one travels as `NORMAL`.
    """

    HEARTBEAT = -2  # a session's sign of life, while the reply to its renewal is slow
    LEASE = -1  # watches, which renew leases
    HIGH = 0  # ping, journal, confirm
    NORMAL = 1  # metadata
    BULK = 2  # chunk data
    BACKGROUND = 3  # repair, scrub, hints


class LaneResponder(Protocol):
    """The server's end of a lane (`dfs.rpc.lanes`), which runs on a thread of its own."""

    stands_for: str  # the method whose access rule and metrics apply to each record
    disk: Disk  # what the thread waits for

    def respond(self, data: bytes) -> Iterator[bytes]:
        """Yield a reply to each record that `data` completes. A `DfsError` ends the lane."""
        ...


class LaneReceiver(Protocol):
    """The client's end of a lane. Any task of the event loop may call it."""

    def opened(self, send: Callable[[bytes], None]) -> None:
        """Take the function that sends records. It never waits, and ends the lane if it fails."""
        ...

    def received(self, data: bytes) -> None:
        """Take the next bytes from the server. A `DfsError` ends the lane."""
        ...


@runtime_checkable
class LaneOpener(Protocol):
    """An `Rpc` that offers lanes."""

    async def run_lane(self, to: str, method: str, receiver: LaneReceiver) -> None:
        """Open a lane with a request for `method`, and run it until cancelled or a `DfsError`."""
        ...


@dataclass(slots=True)
class RequestContext:
    """The properties of a request that a handler receives besides its arguments."""

    peer: str  # address or name of the caller, for logs
    epoch: int  # map epoch the caller acted on; 0 = none
    deadline: float  # monotonic seconds
    priority: int
    grants: Grants | None = None  # set if the caller is a user with restricted access
    identity: str = ""  # of the caller, if known: `str` of a `PeerIdentity`, or "uid N"
    release: str = VERSION  # from the caller's greeting; empty up to release 0.2
    lane: LaneResponder | None = None  # A plain handler sets it to make its connection a lane.


# Another node's reply to the same request, which a handler passes on unchanged.
Forwarded = NewType("Forwarded", WireTuple)
# A handler's reply and its payload. The caller always gets the payload as one buffer.
type Answer[ReplyT: WireTuple] = tuple[ReplyT | Forwarded, Buffers]
Reply = tuple[object, Buffers]  # the answer to any method, as a transport sees it


class Deferred[ReplyT: WireTuple]:
    """A reply that a handler returns now and that a callback completes later.

    It saves the 20 us of a task where the result comes from a callback anyway. The handler must
    call `answer` before the request's deadline, because nothing else frees the request's slot.
    """

    __slots__ = ("_answer", "_sink")

    def __init__(self) -> None:
        self._sink: Callable[[Answer[ReplyT] | Exception], None] | None = None
        self._answer: Answer[ReplyT] | Exception | None = None

    def answer(self, answer: Answer[ReplyT] | Exception) -> None:
        """Answer the request, or refuse it with an error; only the first answer counts."""
        sink = self._sink
        if self._answer is None:
            self._answer = answer
            if sink is not None:
                self._sink = None
                sink(answer)

    def bind(self, sink: Callable[[Answer[ReplyT] | Exception], None]) -> None:
        """Pass the answer to `sink` as soon as it exists; servers call this."""
        if self._answer is None:
            self._sink = sink
        else:
            sink(self._answer)


type HandlerResult[ReplyT: WireTuple] = (
    Answer[ReplyT] | Deferred[ReplyT] | Awaitable[Answer[ReplyT]]
)
type MethodHandler[RequestT: WireTuple, ReplyT: WireTuple] = Callable[
    [RequestContext, RequestT, memoryview], HandlerResult[ReplyT]
]
# What a transport calls. `dfs.rpc.calls.serve` makes one from a `MethodHandler`.
Handler = Callable[
    [RequestContext, WireTuple, memoryview], Reply | Deferred[Any] | Awaitable[Reply]
]
# A handler that can answer at once is a plain function and runs inline in the reader; one that must
# wait is a coroutine function and runs in a task of its own, or returns a `Deferred`.  It raises
# `DfsError` to refuse.  The memoryview it is given is only valid until it returns (plain function)
# or finishes (coroutine).


class TransferProgress(NamedTuple):
    """How far a request and its reply have come. The byte counts include headers."""

    sent: int  # bytes of the request that the peer's host has acknowledged
    received: int  # bytes of the reply
    silence: float  # seconds for which it has not moved; see `dfs.rpc.flow.progress`


class Transfer(Protocol):
    """A request whose callback has not been called yet."""

    def progress(self) -> TransferProgress:
        """Look at the request's connection now."""
        ...

    def extend(self, seconds: float) -> None:
        """Let the request time out no sooner than in so many seconds. Its silence is unchanged."""
        ...

    def cancel(self) -> None:
        """Give the request up without a callback, and send no more of it than necessary.

        Its handler may run nevertheless. Cancelling a finished request does nothing.
        """
        ...


class Rpc(Protocol):
    """A client for requests to other nodes, at addresses such as `tcp://127.0.0.1:7401`.

    It takes a method's name and a plain tuple. dfs itself goes through `dfs.rpc.calls`.
    """

    async def call(
        self,
        to: str,
        method: str,
        args: WireTuple = (),
        data: Buffers = b"",
        *,
        timeout: float,
        priority: int = Priority.NORMAL,
        epoch: int = 0,
    ) -> tuple[Any, Buffer]:
        """Send a request, wait for its answer (result, data).

        `timeout` limits the seconds of silence: it does not run while a slow link carries the
        request or its reply. A request that is given up before it has begun is not sent.

        Raises the handler's `DfsError`, or `Unreachable`, or `DeadlineExceeded`.
        """
        ...

    def request(
        self,
        to: str,
        method: str,
        args: WireTuple = (),
        data: Buffers = b"",
        *,
        timeout: float,
        on_reply: Callable[[tuple[Any, Buffer] | DfsError], None],
        priority: int = Priority.NORMAL,
        epoch: int = 0,
    ) -> Transfer | None:
        """Send a request and return at once; quorums are built on this without tasks.

        `on_reply` is called exactly once, from the loop, never from inside `request`, unless the
        transfer is cancelled. The result is None if there is no transfer to observe.
        """
        ...

    def cast(
        self,
        to: str,
        method: str,
        args: WireTuple = (),
        data: Buffers = b"",
        *,
        priority: int = Priority.HIGH,
        epoch: int = 0,
    ) -> None:
        """Send a one-way message, which is delivered at most once."""
        ...

    def later(self, fn: Callable[[], None]) -> bool:
        """Call `fn` after the current batch of messages is handled and its replies are sent.

        Returns False, and never calls `fn`, if no batch is being handled. `fn` must not raise.
        """
        ...


class Endpoint(Rpc, Protocol):
    """An `Rpc` client that also serves requests."""

    async def serve(
        self, address: str, handlers: dict[str, Handler], *, started: Callable[[str], None]
    ) -> None:
        """Serve until cancelled; calls `started(actual address)` once it listens.

        Raises `ConfigError` when the address cannot be bound (taken port, bad host).
        """
        ...


# ------------------------------------------------------------------------------------ processes


class Processes(Protocol):
    """A runner for jobs that would hold the GIL for too long; each runs in another process."""

    async def run(self, function: str, *args: object) -> Any:
        """Run `package.module:function(*args)`; arguments and result are `dfs.base.codec` values.

        The function may be a plain function or an async one taking no environment.  Raises what it
        raises (as `DfsError`), and `DfsError` when the process dies.  The simulator runs it inline.
        """
        ...


@dataclass(slots=True)
class Env:
    """The interfaces through which a daemon reaches the outside world."""

    clock: Clock
    disk: Disk
    rpc: Endpoint
    processes: Processes
    random: Random
