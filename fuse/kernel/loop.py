"""A FUSE device whose requests are taken and answered: the loop of a mount.

The device is read without blocking, so a request that the kernel takes back, because its sender was
killed, costs nothing: there is none to read then.

One worker at a time listens: it reads a request and runs its handler. Most are answered without
waiting, and then it reads the next one, without a pass of the scheduler. A handler that does wait
says so first (`pass_on`, called by `dfs.fuse.pyfuse.listen.first_wait`), and another worker listens
from then on: one that rests, or a new one as long as there are fewer than `WORKERS`. When all of
them wait no request is taken: programs wait then, and their data in their own memory. A handler
that may wait for other requests (`NESTING`) always gets a successor, or it could wait for ever.
Between a read and a handler's first wait nothing else runs, so all workers share one buffer. While
the listener waits for a request it also takes the answers of the cluster (`dfs.system.poller`).

A request that only waits for a commit (`beginners`) needs no worker at all: whoever learns that the
commit has taken place answers it, in the same step. Only if that is not the outcome it is handled.

Requests that may take for ever (`INTERRUPTIBLE`, for a lock) are none of the workers' business:
each waits in a task of its own, until a signal to who asked cancels it. The kernel tells of any
signal, also of those that a program handles and goes on, so nothing else is cancelled by them: a
`write` that fails with EINTR is none that programs expect.
"""

import errno
import logging
import os
import select
from collections.abc import Callable, Container, Mapping, Sequence
from functools import partial
from typing import Any

import trio

from dfs.base.codec import Buffer
from dfs.fuse import protocol as wire
from dfs.fuse.binding import FUSEError
from dfs.fuse.kernel.busy_poll import BusyPoller
from dfs.fuse.kernel.request_buffer import RequestBuffer
from dfs.fuse.kernel.requests import INTERRUPTIBLE, NESTING, CallbackHandler, Handler, Head
from dfs.fuse.protocol import InitFeature, Opcode
from dfs.system.poller import current_poller

log = logging.getLogger(__name__)

WORKERS = 64  # requests that are being handled at once
STREAK = 16  # requests taken in a row before other tasks get a turn
REPLAY_WAIT = 2.0  # seconds that new requests wait for those that another process had read
_JOIN = 4096  # bytes of an answer that are rather copied than given to the kernel apart
_GONE = (errno.ENOENT, errno.ENODEV, errno.ECONNABORTED)  # nobody waits for that answer any more


class RequestLoop:
    """Serves one device; `serve` is to run once."""

    def __init__(
        self,
        device: int,
        handlers: Sequence[Handler | None],
        wanted: InitFeature = InitFeature(0),  # noqa: B008 - it is a constant
        *,
        workers: int = WORKERS,
        patient: Container[int] = INTERRUPTIBLE,
        beginners: Mapping[int, CallbackHandler] | None = None,
        desk: RequestBuffer | None = None,
        after_reply: Callable[[], None] | None = None,
    ) -> None:
        """`device` is open, `handlers` go by opcode, `wanted` is asked for in INIT."""
        os.set_blocking(device, False)
        self.device = device
        self.agreement = wire.InitAgreement(0, InitFeature(0))  # with the kernel, once it serves
        self._after_reply = after_reply
        self._handlers = handlers
        self._wanted = wanted
        self._limit = workers
        self._patient = patient
        self._beginners = beginners or {}
        self._begun: set[int] = set()  # requests that no worker has, by their number
        self._desk = desk or RequestBuffer()
        self._buffer = self._desk.buffer
        self._size = 0  # of the request in it
        self._poll = select.poll()
        self._poll.register(device, select.POLLIN)
        self._eagerness = BusyPoller(self._poll.poll)
        self._poller = current_poller()
        self._scope = trio.CancelScope()
        self._nursery: trio.Nursery | None = None
        self._listener: trio.lowlevel.Task | None = None
        self._asleep = False  # the listener waits for a request
        self._resting: list[trio.lowlevel.Task] = []
        self._workers = 0
        self._freed: trio.Event | None = None  # to be set by a worker that has nothing to do
        self._waiting: dict[int, trio.CancelScope] = {}  # patient requests, by their number
        self._over = False
        self._taken = [0] * (wire.OPCODES + 1)  # by opcode; the last are those that nobody knows
        self._waited = 0

    def statistics(self) -> dict[str, int]:
        """Requests taken, how often one had to be waited for, and workers."""
        return {
            "taken": sum(self._taken),
            "waited": self._waited,
            "workers": self._workers,
            "resting": len(self._resting),
            "patient": len(self._waiting),
        }

    def requests(self) -> dict[str, int]:
        """How many were taken of each kind that there were any of."""
        return {op.name.lower(): self._taken[op] for op in Opcode if self._taken[op]}

    # ------------------------------------------------------------------ life

    async def serve(self) -> None:
        """Serve until the file system is unmounted, or `stop`.

        Raises `ConfigError` if the kernel is too old.
        """
        with self._scope:
            if self._desk.agreement is None:
                await self._greet()
                self._desk.agreed(self.agreement)
            else:
                self.agreement = self._desk.agreement
            async with trio.open_nursery() as self._nursery:
                await self._serve_left(self._nursery)
                self._hire()

    def stop(self) -> None:
        """Serve no longer; whoever waits for an answer gets EIO."""
        self._over = True
        if self._begun:
            log.warning("the mount stops: %d pending requests get EIO", len(self._begun))
        while self._begun:
            self._refuse(self._begun.pop(), errno.EIO)
        self._idle()
        self._scope.cancel()

    async def wait_idle(self) -> None:
        """Wait until no request is there and none is being handled, but for patient ones."""
        while not self._over and (
            len(self._resting) + self._asleep < self._workers or self._begun or self._poll.poll(0)
        ):
            self._freed = trio.Event()
            await self._freed.wait()

    async def wait_request(self) -> None:
        """Wait until there seems to be a request, or the end."""
        await self._poller.wait_readable(self.device)

    async def _greet(self) -> None:
        """The first request, before which there is no other, is INIT."""
        while not (size := self._read()):
            if self._over:
                return
            await self.wait_request()
        head = wire.RequestHeader(*wire.HEAD.unpack_from(self._buffer))
        if head.opcode != Opcode.INIT:
            raise OSError(errno.EPROTO, f"the kernel sent request {head.opcode} instead of INIT")
        body = memoryview(self._buffer)[wire.HEAD.size : size]
        self.agreement, answer = wire.negotiate(body, self._wanted)
        log.debug("the kernel speaks 7.%d: %s", *self.agreement)
        self._answer(head.unique, answer)

    async def _serve_left(self, nursery: trio.Nursery) -> None:
        """Serve what another process had read, before something newer can come in between."""
        left = []
        for request in self._desk.inherited():
            if self._is_asked(request):
                left.append(request)
            else:
                self._desk.answered(wire.HEAD.unpack_from(request)[2])
        if left:
            log.info("%d requests are pending from the previous mount process", len(left))
        under_way = set(range(len(left)))
        done = trio.Event()

        async def serve(number: int, handler: Handler, head: Head, body: memoryview) -> None:
            try:
                await self._serve(partial(self._desk.replay, handler), head, body)
            finally:
                under_way.discard(number)
                if not under_way:
                    done.set()

        for number, request in enumerate(left):
            head: Head = wire.HEAD.unpack_from(request)
            handler = self._handlers[head[1]] if head[1] < wire.OPCODES else None
            body = memoryview(request)[wire.HEAD.size :]
            if handler is None or head[1] in self._patient:
                under_way.discard(number)
                self._serve_apart(handler, head, bytes(body))
            else:
                nursery.start_soon(serve, number, handler, head, body)
        if under_way:
            with trio.move_on_after(REPLAY_WAIT):
                await done.wait()

    def _is_asked(self, request: Buffer) -> bool:
        """Whether somebody still waits for the answer to a request.

        The kernel is told that it was too early to interrupt it.  It says whether it knows the
        request, and interrupts it again if it has done so before.
        """
        _, opcode, unique, *_ = wire.HEAD.unpack_from(request)
        if opcode == Opcode.INTERRUPT or not unique:
            return False
        try:
            os.write(self.device, wire.OUT.pack(wire.OUT.size, -errno.EAGAIN, unique | 1))
        except OSError as e:
            return e.errno == errno.EINVAL  # nobody has interrupted it
        return True

    def _end(self) -> None:
        self._over = True
        while self._resting:
            trio.lowlevel.reschedule(self._resting.pop())
        for scope in self._waiting.values():
            scope.cancel()

    # ------------------------------------------------------------------ workers

    def _hire(self, *, beyond_limit: bool = False) -> None:
        allowed = beyond_limit or self._workers < self._limit
        if allowed and not self._over and self._nursery is not None:
            self._workers += 1
            self._nursery.start_soon(self._work)

    def _read(self) -> int:
        """Read a request; returns its length, or 0 if there is none now."""
        while True:
            try:
                size = os.readv(self.device, (self._buffer,))
            except BlockingIOError:
                return 0
            except OSError as e:
                if e.errno == errno.ENOENT:  # taken back while it was read; there may be another
                    continue
                if e.errno not in (errno.ENODEV, errno.ECONNABORTED):
                    raise
                size = 0
            if not size:  # unmounted
                self._end()
            return size

    async def _work(self) -> None:
        me = trio.lowlevel.current_task()
        view = memoryview(self._buffer)
        unpack, handlers, start = wire.HEAD.unpack_from, self._handlers, wire.HEAD.size
        streak = 0
        while True:
            if self._after_reply is not None:
                self._after_reply()
            if self._listener is not me:
                if self._listener is None:  # all were busy
                    self._listener = me
                elif not self._over:
                    await self._rest(me)
            if self._over:
                break
            # After an answer there is seldom a request at once, and a read in vain is dear.
            there = not streak or (self._poll.poll(0) if self._begun else self._eagerness.look())
            self._size = size = self._read() if there else 0
            if not size:
                streak = 0
                if not self._over:
                    await self._sleep()
                continue
            head: Head = unpack(view)
            handler = handlers[head[1]] if head[1] < wire.OPCODES else None
            if handler is not None and head[1] not in self._patient:
                begin = self._beginners.get(head[1])
                if begin is None or not self._begin(begin, handler, head, view[start:size]):
                    await self._serve(handler, head, view[start:size])
            else:
                if head[1] != Opcode.INTERRUPT:
                    self._desk.park(size)
                self._serve_apart(handler, head, bytes(view[start:size]))
            streak += 1
            if streak == STREAK:
                streak = 0
                await trio.lowlevel.checkpoint()
        self._workers -= 1
        self._idle()

    async def _sleep(self) -> None:
        self._waited += 1
        self._asleep = True
        self._idle()
        await self.wait_request()
        self._asleep = False

    async def _rest(self, me: trio.lowlevel.Task) -> None:
        def abort(_: Any) -> trio.lowlevel.Abort:
            self._resting.remove(me)
            return trio.lowlevel.Abort.SUCCEEDED

        self._resting.append(me)
        self._idle()
        await trio.lowlevel.wait_task_rescheduled(abort)

    def _idle(self) -> None:
        if self._freed is not None:
            self._freed.set()
            self._freed = None

    def hand_over_listener(self) -> None:
        """The handler that runs is about to wait: another worker listens from now on."""
        if self._listener is not trio.lowlevel.current_task():
            return
        opcode = wire.HEAD.unpack_from(self._buffer)[1]
        self._desk.park(self._size, self._listener)
        self._listener = None
        if self._resting:
            self._listener = self._resting.pop()
            trio.lowlevel.reschedule(self._listener)
        else:
            self._hire(beyond_limit=opcode in NESTING)

    # ------------------------------------------------------------------ requests

    def _begin(
        self, begin: CallbackHandler, handler: Handler, head: Head, body: memoryview
    ) -> bool:
        """Have a request answered by who learns that it is done; False: it is to be handled."""
        begun, unique, copy = self._begun, head[2], bytes(body)

        def learned(done: bool) -> None:
            if unique not in begun:
                return  # it is over
            if done:
                begun.discard(unique)
                self._taken[head[1]] += 1
                self._answer(unique, b"")
                self._idle()
            elif self._nursery is not None:
                self._nursery.start_soon(self._finish, handler, head, copy)

        begun.add(unique)
        try:
            taken = begin(head, body, learned)
        except Exception:
            log.exception("request %s could not be started", wire.RequestHeader(*head))
            taken = unique not in begun  # it may have been answered before
        if not taken:
            begun.discard(unique)
            return False
        if unique in begun:
            self._desk.park(self._size)
        return True

    async def _finish(self, handler: Handler, head: Head, body: bytes) -> None:
        try:
            await self._serve(handler, head, memoryview(body))
        finally:
            self._begun.discard(head[2])
            self._idle()

    async def _serve(self, handler: Handler, head: Head, body: memoryview) -> None:
        self._taken[head[1]] += 1
        try:
            reply = await handler(head, body)
        except FUSEError as e:
            self._refuse(head[2], e.errno)
        except trio.Cancelled:
            log.warning("request %s was cancelled and gets EIO", wire.RequestHeader(*head))
            self._refuse(head[2], errno.EIO)
            raise
        except Exception:
            log.exception("request %s failed", wire.RequestHeader(*head))
            self._refuse(head[2], errno.EIO)
        else:
            if reply is not None:
                self._answer(head[2], reply)

    def _serve_apart(self, handler: Handler | None, head: Head, body: bytes) -> None:
        """What no worker waits for."""
        self._taken[min(head[1], wire.OPCODES)] += 1
        if head[1] == Opcode.INTERRUPT:
            # If it is not known it was answered at the same moment.
            scope = self._waiting.get(wire.INTERRUPT_IN.unpack_from(body)[0])
            if scope is not None:
                scope.cancel()
        elif handler is None or self._nursery is None:
            self._refuse(head[2], errno.ENOSYS)
        else:
            self._waiting[head[2]] = trio.CancelScope()
            self._nursery.start_soon(self._wait, handler, head, body)

    async def _wait(self, handler: Handler, head: Head, body: bytes) -> None:
        unique = head[2]
        with self._waiting[unique]:
            try:
                reply = await handler(head, memoryview(body))
            except FUSEError as e:
                self._refuse(unique, e.errno)
            except trio.Cancelled:
                self._refuse(unique, errno.EINTR)
                raise
            except Exception:
                log.exception("request %s failed", wire.RequestHeader(*head))
                self._refuse(unique, errno.EIO)
            else:
                self._answer(unique, reply or b"")
            finally:
                del self._waiting[unique]

    def _answer(self, unique: int, reply: Buffer) -> None:
        size = len(reply)
        head = wire.OUT.pack(wire.OUT.size + size, 0, unique)
        self._write((head + reply,) if size <= _JOIN else (head, reply))
        self._desk.answered(unique)

    def _refuse(self, unique: int, error: int) -> None:
        self._write((wire.OUT.pack(wire.OUT.size, -error, unique),))
        self._desk.answered(unique)

    def _write(self, parts: tuple[Buffer, ...]) -> None:
        try:
            os.writev(self.device, parts)
        except OSError as e:
            if e.errno not in _GONE:
                log.error("the kernel rejected a reply: %s", e.strerror)  # noqa: TRY400 - nobody's fault here
