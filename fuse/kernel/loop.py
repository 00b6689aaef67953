"""The request loop, which reads requests from the FUSE device, runs handlers and writes replies.

The device is non-blocking, so a request that the kernel withdraws, because its sender was killed,
is simply absent. `RequestIds` notices that at the next request.

One worker at a time is the *listener*: it reads a request and runs the handler. Most handlers
finish without blocking, and the listener then reads the next request without a scheduler pass. If
a handler blocks, its worker hands over that role before it yields to the scheduler. An
idle or new worker then listens, up to `WORKERS`. When all workers are blocked no request is read,
which gives backpressure. Handlers that can wait for other requests (`NESTING`) are exempt from the
limit, to avoid deadlock. The limit is also lifted while requests wait for another mount, because
they could otherwise keep the workers from all other directories, and during the outage of a hard
mount, because a killed program cannot exit before its FLUSH is read.

No other task runs between a read and the handler's first wait, so all workers share one buffer.
While the listener waits for a request, it also receives the cluster's replies (`current_poller`).

Two kinds of requests occupy no worker:

- A small random READ, and an FSYNC that only waits for a commit. The code that receives the pages,
  or sees the commit complete, sends the reply from a callback. After any other outcome, the
  ordinary handler runs.
- A wait for a lock (`INTERRUPTIBLE`), which has its own task that INTERRUPT cancels. No other
  request is interrupted, because the kernel also reports signals that a program handles, and
  programs do not expect EINTR from `write`.

A small WRITE, and the GETATTR before a cached read, normally need no coroutine: their
`NowaitHandler` is a plain function.

`unique` is the kernel's ID of a request, which the reply repeats. Before the shared buffer is
reused, an unanswered request is *parked*: a `--survive` mount copies it to its handoff log, so that
the next mount process can answer it after a crash. For other mounts, parking does nothing.
"""

import errno
import logging
import os
import select
from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import ExitStack
from contextvars import copy_context
from functools import partial
from time import perf_counter

import trio

from dfs.base.codec import Buffer
from dfs.base.histogram import LatencyHistogram
from dfs.fuse import protocol as wire
from dfs.fuse.binding import FUSEError
from dfs.fuse.cache.request_ids import STEP, RequestIds
from dfs.fuse.handlers.wrapper import resume
from dfs.fuse.kernel.request_buffer import RequestBuffer
from dfs.fuse.kernel.requests import (
    INTERRUPTIBLE,
    NESTING,
    OPCODE,
    UNIQUE,
    CallbackHandler,
    Handler,
    Head,
    NowaitHandler,
)
from dfs.fuse.protocol import InitFeature, Opcode
from dfs.system.scheduling.poller import current_poller

log = logging.getLogger(__name__)

WORKERS = 64  # requests that are being handled at once
RELIEF = 0.05  # seconds between the checks why all workers are blocked
STREAK = 16  # requests taken in a row before other tasks get a turn
MAX_QUEUED = 4096  # requests: one for each waiting thread, and those in the background
QUEUE_POLL = 0.002  # seconds
REPLAY_WAIT = 2.0  # seconds that new requests wait for those that another process had read
_JOIN = 4096  # replies up to this size are copied behind their header, which is cheaper
_GONE = (errno.ENOENT, errno.ENODEV, errno.ECONNABORTED)  # the reply is no longer awaited
_HEADER = wire.OUT.size
_pack_header = wire.OUT.pack


class RequestLoop:
    """The workers that serve one FUSE device; `serve` can run only once."""

    def __init__(
        self,
        device: int,
        handlers: Sequence[Handler | None],
        wanted: InitFeature = InitFeature(0),  # noqa: B008 - it is a constant
        *,
        workers: int = WORKERS,
        interruptible: Container[int] = INTERRUPTIBLE,
        callback_handlers: Mapping[int, CallbackHandler] | None = None,
        buffer: RequestBuffer | None = None,
        nowait_handlers: Mapping[int, NowaitHandler] | None = None,
        after_reply: Callable[[], None] = lambda: None,
        awaits_peer: Callable[[], bool] = lambda: False,
        on_withdrawal: Callable[[], None] = lambda: None,
    ) -> None:
        """Serve the open `device` with `handlers`, indexed by opcode; INIT asks for `wanted`.

        `awaits_peer` returns True while the limit of `workers` is to be lifted.
        """
        os.set_blocking(device, False)
        self.device = device
        self.agreement = wire.InitAgreement(0, InitFeature(0))  # set by `serve`
        self._after_reply = after_reply
        self._awaits_peer = awaits_peer
        self._on_withdrawal = on_withdrawal
        self._ids = RequestIds()
        self._relieving = False  # whether a `_relieve` task is pending
        self._handlers = handlers
        self._nowait_handlers = nowait_handlers or {}
        self._wanted = wanted
        self._limit = workers
        self._interruptible = interruptible
        self._callback_handlers = callback_handlers or {}
        self._deferred: set[int] = set()  # IDs of requests that await a callback
        self._requests = buffer or RequestBuffer()
        self._buffer = self._requests.buffer
        self._size = 0  # of the request in the buffer
        self._poll = select.poll()
        self._poll.register(device, select.POLLIN)
        self._poller = current_poller()
        self._scope = trio.CancelScope()
        self._nursery: trio.Nursery | None = None
        self._listener: trio.lowlevel.Task | None = None  # None: the next free worker listens
        self._asleep = False  # the listener waits for a request
        self._idle_workers: list[trio.lowlevel.Task] = []
        self._context = copy_context()
        self._workers = 0
        self._idle_event: trio.Event | None = None  # wakes `wait_idle`
        self._cancel_scopes: dict[int, trio.CancelScope] = {}  # interruptible requests by ID
        self._stopped = False
        self._counts = [0] * (wire.OPCODES + 1)  # by opcode; the last counts unknown ones
        self._latencies = [LatencyHistogram() for _ in range(wire.OPCODES)]
        self._waited = 0  # how often the listener has gone to sleep

    def statistics(self) -> dict[str, int]:
        """Return counters of requests, sleeps and workers."""
        return {
            "taken": sum(self._counts),
            "waited": self._waited,
            "workers": self._workers,
            "resting": len(self._idle_workers),
            "interruptible": len(self._cancel_scopes),
        }

    def requests(self) -> dict[str, int]:
        """Return the number of requests of each type that has occurred."""
        return {op.name.lower(): self._counts[op] for op in Opcode if self._counts[op]}

    def latencies(self) -> dict[str, LatencyHistogram]:
        """Return the latency of each type of request that has occurred, except waits for locks."""
        timed = self._latencies
        return {op.name.lower(): timed[op] for op in Opcode if any(timed[op].counts)}

    # ------------------------------------------------------------------ life

    async def serve(self) -> None:
        """Serve until the file system is unmounted, or `stop`.

        Raises `ConfigError` if the kernel is too old.
        """
        with self._scope, ExitStack() as stack:
            stack.callback(self._poller.forget, self.device)
            if self._requests.agreement is None:
                await self._answer_init()
                self._requests.agreed(self.agreement)
            else:
                self.agreement = self._requests.agreement
            try:
                async with trio.open_nursery() as self._nursery:
                    await self._replay_inherited(self._nursery)
                    self._start_worker()
            finally:
                self._nursery = None

    @property
    def is_stopped(self) -> bool:
        """Whether `stop` or an unmount has ended the loop."""
        return self._stopped

    def stop(self) -> None:
        """Stop serving; pending requests get EIO."""
        self._stopped = True
        if self._deferred:
            log.warning("the mount stops: %d pending requests get EIO", len(self._deferred))
        while self._deferred:
            self._reply_error(self._deferred.pop(), errno.EIO)
        self._wake_wait_idle()
        self._scope.cancel()

    async def wait_idle(self) -> None:
        """Wait until no request is queued or being handled, not counting waits for locks."""
        while not self._stopped and (
            len(self._idle_workers) + self._asleep < self._workers
            or self._deferred
            or self._poll.poll(0)
        ):
            self._idle_event = trio.Event()
            await self._idle_event.wait()

    async def wait_taken(self) -> None:
        """Wait until the requests that are queued now have been read, even if more follow."""
        enough = sum(self._counts) + MAX_QUEUED
        while not self._stopped and self._poll.poll(0) and sum(self._counts) < enough:  # noqa: ASYNC110 - an event would cost each request
            await trio.sleep(QUEUE_POLL)

    async def wait_request(self) -> None:
        """Wait until the device is readable, which does not guarantee a request."""
        await self._poller.wait_readable(self.device)

    async def _answer_init(self) -> None:
        """Answer INIT, which is always the first request."""
        while not (size := self._read()):
            if self._stopped:
                return
            await self.wait_request()
        head = wire.RequestHeader(*wire.HEAD.unpack_from(self._buffer))
        if head.opcode != Opcode.INIT:
            raise OSError(errno.EPROTO, f"the kernel sent request {head.opcode} instead of INIT")
        body = memoryview(self._buffer)[wire.HEAD.size : size]
        self.agreement, answer = wire.negotiate(body, self._wanted)
        log.debug("the kernel speaks 7.%d: %s", *self.agreement)
        self._reply(head.unique, answer)

    async def _replay_inherited(self, nursery: trio.Nursery) -> None:
        """Replay the previous process's unanswered requests before any newer one is read."""
        pending = []
        for request in self._requests.inherited():
            is_release = wire.HEAD.unpack_from(request)[OPCODE] == Opcode.RELEASE
            if self._is_pending(request) or (is_release and self._close_awaits_release()):
                pending.append(request)
            else:
                self._requests.answered(wire.HEAD.unpack_from(request)[UNIQUE])
        if pending:
            log.info("%d requests are pending from the previous mount process", len(pending))
        under_way = set(range(len(pending)))
        done = trio.Event()

        async def serve(number: int, handler: Handler, head: Head, body: memoryview) -> None:
            try:
                await self._serve(
                    partial(self._requests.replay, handler), head, body, perf_counter()
                )
                self._after_reply()
            finally:
                under_way.discard(number)
                if not under_way:
                    done.set()

        for number, request in enumerate(pending):
            head: Head = wire.HEAD.unpack_from(request)
            handler = self._handlers[head[OPCODE]] if head[OPCODE] < wire.OPCODES else None
            body = memoryview(request)[wire.HEAD.size :]
            if handler is None or head[OPCODE] in self._interruptible:
                under_way.discard(number)
                self._serve_without_worker(handler, head, bytes(body))
            else:
                nursery.start_soon(serve, number, handler, head, body)
        if under_way:
            with trio.move_on_after(REPLAY_WAIT):
                await done.wait()

    def _is_pending(self, request: Buffer) -> bool:
        """Return whether the kernel still waits for the reply to a request.

        The probe is an EAGAIN reply to the request's INTERRUPT. The kernel's error shows whether it
        knows the request, and it sends the INTERRUPT again if there was one.
        """
        _, opcode, unique, *_ = wire.HEAD.unpack_from(request)
        if opcode == Opcode.INTERRUPT or not unique:
            return False
        try:
            # An INTERRUPT has the ID of its request with the lowest bit set.
            os.write(self.device, wire.OUT.pack(wire.OUT.size, -errno.EAGAIN, unique | 1))
        except OSError as e:
            return e.errno == errno.EINVAL  # it is pending and was not interrupted
        return True

    def _end(self) -> None:
        """Let the workers and the waits for locks end, because the file system is unmounted."""
        self._stopped = True
        while self._idle_workers:
            trio.lowlevel.reschedule(self._idle_workers.pop())
        for scope in self._cancel_scopes.values():
            scope.cancel()

    # ------------------------------------------------------------------ workers

    def _start_worker(self, *, beyond_limit: bool = False) -> None:
        """Start a listener, without the context variables of the handler that is about to block.

        The worker would otherwise apply them, such as the urgency of an fsync, to all its requests.
        """
        if self._stopped or self._nursery is None:
            return
        if beyond_limit or self._workers < self._limit or self._awaits_peer():
            self._workers += 1
            self._context.run(self._nursery.start_soon, self._work)
        elif not self._relieving:
            self._relieving = True
            self._nursery.start_soon(self._relieve)

    async def _relieve(self) -> None:
        """Try again to start a listener, since the workers may wait for another mount by now."""
        await trio.sleep(RELIEF)
        self._relieving = False
        if self._listener is None:
            self._start_worker()

    def _read(self) -> int:
        """Read a request; returns its length, or 0 if there is none now."""
        while True:
            try:
                size = os.readv(self.device, (self._buffer,))
            except BlockingIOError:
                return 0
            except OSError as e:
                if e.errno == errno.ENOENT:  # withdrawn during the read; another may be queued
                    continue
                if e.errno not in (errno.ENODEV, errno.ECONNABORTED):
                    raise
                size = 0
            if not size:  # unmounted
                self._end()
            return size

    async def _work(self) -> None:
        """Run one worker: become the listener, read a request, dispatch it, and repeat."""
        me = trio.lowlevel.current_task()
        view = memoryview(self._buffer)
        unpack = wire.HEAD.unpack_from
        handlers = self._handlers
        ids = self._ids
        start = wire.HEAD.size
        streak = 0
        while True:
            if self._listener is not me:
                if self._listener is None:  # all were busy
                    self._listener = me
                elif self._workers > self._limit:
                    break
                elif not self._stopped:
                    await self._wait_for_turn(me)
            if self._stopped:
                break
            # A request rarely follows a reply at once, and an empty read costs more than a poll.
            worth_reading = not streak or self._poll.poll(0)
            self._size = size = self._read() if worth_reading else 0
            if not size:
                streak = 0
                if not self._stopped:
                    await self._sleep()
                continue
            head: Head = unpack(view)
            opcode = head[OPCODE]
            if head[UNIQUE] == ids.expected:
                ids.expected += STEP
            elif ids.follows_gap(head[UNIQUE], opcode):
                self._on_withdrawal()
            handler = handlers[opcode] if opcode < wire.OPCODES else None
            if opcode in self._nowait_handlers and self._serve_nowait(head, view[start:size]):
                pass
            elif handler is not None and opcode not in self._interruptible:
                begin = self._callback_handlers.get(opcode)
                if begin is None or not self._defer(begin, handler, head, view[start:size]):
                    serving = self._serve(handler, head, view[start:size], perf_counter())
                    # Unlike `send`, `next` needs no exception to report that no wait was needed.
                    wait = next(serving.__await__(), None)
                    if wait is not None:
                        self._hand_over_listener(opcode)
                        if opcode == Opcode.RELEASE and self._close_awaits_release():
                            self.reply_early(head[UNIQUE], 0)
                        await resume(serving, wait)
            else:
                if opcode != Opcode.INTERRUPT:
                    self._requests.park(size)
                self._serve_without_worker(handler, head, bytes(view[start:size]))
            self._after_reply()
            streak += 1
            if streak == STREAK:
                streak = 0
                await trio.lowlevel.checkpoint()
        self._workers -= 1
        self._wake_wait_idle()

    def _close_awaits_release(self) -> bool:
        """Return whether a RELEASE that blocks needs an early reply. No kill ends that wait."""
        return self.agreement.minor < wire.RELEASES_IN_BACKGROUND

    async def _sleep(self) -> None:
        self._waited += 1
        self._asleep = True
        self._wake_wait_idle()
        await self.wait_request()
        self._asleep = False

    async def _wait_for_turn(self, me: trio.lowlevel.Task) -> None:
        """Sleep until `_hand_over_listener` makes this worker the listener, or the loop ends."""

        def abort(_: object) -> trio.lowlevel.Abort:
            self._idle_workers.remove(me)
            return trio.lowlevel.Abort.SUCCEEDED

        self._idle_workers.append(me)
        self._wake_wait_idle()
        await trio.lowlevel.wait_task_rescheduled(abort)

    def _wake_wait_idle(self) -> None:
        if self._idle_event is not None:
            self._idle_event.set()
            self._idle_event = None

    def _hand_over_listener(self, opcode: int) -> None:
        """Let another worker listen, because the running handler is about to block."""
        self._requests.park(self._size, self._listener)
        self._listener = None
        if self._idle_workers:
            self._listener = self._idle_workers.pop()
            trio.lowlevel.reschedule(self._listener)
        else:
            self._start_worker(beyond_limit=opcode in NESTING)

    # ------------------------------------------------------------------ requests

    def _defer(
        self, begin: CallbackHandler, handler: Handler, head: Head, body: memoryview
    ) -> bool:
        """Try to have a request answered from a callback; return False if it needs its handler."""
        deferred = self._deferred
        unique = head[UNIQUE]
        copy = bytes(body)
        began = perf_counter()

        def on_outcome(reply: Buffer | None) -> None:
            if unique not in deferred or self._nursery is None:
                return  # `stop` has answered it, or the device may be closed by now.
            if reply is not None:
                deferred.discard(unique)
                self._counts[head[OPCODE]] += 1
                self._reply(unique, reply)
                self._latencies[head[OPCODE]].observe(perf_counter() - began)
                self._wake_wait_idle()
            elif self._nursery.child_tasks:  # Without any, the nursery has closed.
                serve = partial(self._serve_deferred, handler, head, copy, began)
                self._context.run(self._nursery.start_soon, serve)

        deferred.add(unique)
        try:
            taken = begin(head, body, on_outcome)
        except Exception:
            log.exception("request %s could not be started", wire.RequestHeader(*head))
            taken = unique not in deferred  # it may have been answered before
        if not taken:
            deferred.discard(unique)
            return False
        if unique in deferred:
            self._requests.park(self._size)
        return True

    async def _serve_deferred(
        self, handler: Handler, head: Head, body: bytes, began: float
    ) -> None:
        try:
            await self._serve(handler, head, memoryview(body), began)
        finally:
            self._deferred.discard(head[UNIQUE])
            self._wake_wait_idle()

    def _serve_nowait(self, head: Head, body: memoryview) -> bool:
        """Try to answer a request at once; return False if it needs its handler."""
        opcode = head[OPCODE]
        began = perf_counter()
        try:
            reply = self._nowait_handlers[opcode](head, body)
        except Exception:  # It may have taken effect, so the handler must not repeat it.
            log.exception("request %s failed", wire.RequestHeader(*head))
            self._reply_error(head[UNIQUE], errno.EIO)
        else:
            if reply is None:
                return False
            self._reply(head[UNIQUE], reply)
        self._counts[opcode] += 1
        self._latencies[opcode].observe(perf_counter() - began)
        return True

    async def _serve(self, handler: Handler, head: Head, body: memoryview, began: float) -> None:
        self._counts[head[OPCODE]] += 1
        try:
            reply = await handler(head, body)
        except FUSEError as e:
            self._reply_error(head[UNIQUE], e.errno)
        except trio.Cancelled:
            log.warning("request %s was cancelled and gets EIO", wire.RequestHeader(*head))
            self._reply_error(head[UNIQUE], errno.EIO)
            raise
        except Exception:
            log.exception("request %s failed", wire.RequestHeader(*head))
            self._reply_error(head[UNIQUE], errno.EIO)
        else:
            if reply is not None:
                self._reply(head[UNIQUE], reply)
        self._latencies[head[OPCODE]].observe(perf_counter() - began)

    def _serve_without_worker(self, handler: Handler | None, head: Head, body: bytes) -> None:
        """Dispatch a request that occupies no worker: INTERRUPT, an unknown one, or a lock wait."""
        self._counts[min(head[OPCODE], wire.OPCODES)] += 1
        if head[OPCODE] == Opcode.INTERRUPT:
            (interrupted,) = wire.INTERRUPT_IN.unpack_from(body)
            # An unknown request has just been answered.
            scope = self._cancel_scopes.get(interrupted)
            if scope is not None:
                scope.cancel()
        elif handler is None or self._nursery is None:
            self._reply_error(head[UNIQUE], errno.ENOSYS)
        else:
            self._cancel_scopes[head[UNIQUE]] = trio.CancelScope()
            self._nursery.start_soon(self._serve_interruptible, handler, head, body)

    async def _serve_interruptible(self, handler: Handler, head: Head, body: bytes) -> None:
        unique = head[UNIQUE]
        with self._cancel_scopes[unique]:
            try:
                reply = await handler(head, memoryview(body))
            except FUSEError as e:
                self._reply_error(unique, e.errno)
            except trio.Cancelled:
                self._reply_error(unique, errno.EINTR)
                raise
            except Exception:
                log.exception("request %s failed", wire.RequestHeader(*head))
                self._reply_error(unique, errno.EIO)
            else:
                self._reply(unique, reply or b"")
            finally:
                del self._cancel_scopes[unique]

    def reply_early(self, unique: int, error: int) -> None:
        """Answer a request whose handler still runs. The kernel ignores its later reply."""
        try:
            os.write(self.device, _pack_header(_HEADER, -error, unique))
        except OSError as e:
            _log_rejection(e)

    def _reply(self, unique: int, reply: Buffer, error: int = 0) -> None:
        size = len(reply)
        head = _pack_header(_HEADER + size, -error, unique)
        try:
            if size <= _JOIN:
                os.write(self.device, head + reply)
            else:
                os.writev(self.device, (head, reply))
        except OSError as e:
            _log_rejection(e)
        self._requests.answered(unique)

    def _reply_error(self, unique: int, error: int) -> None:
        self._reply(unique, b"", error)


def _log_rejection(error: OSError) -> None:
    if error.errno not in _GONE:
        log.error("the kernel rejected a reply: %s", error.strerror)
