"""The loop of a mount, with a socket for /dev/fuse: a datagram is a request, and so is an answer.

The `kernel` fixture has already sent INIT as request 1, so tests first read that answer.
`k.ask(number, payload)` sends a request, with the number 0 if it expects no answer. The handler of
a payload that has an event in `k.gates` waits for that event.
"""

import errno
import os
import socket
import struct
from itertools import pairwise

import pytest
import trio
from pyfuse3 import FUSEError

from dfs.client.scheduler.demand import Urgency, current_demand, transferring
from dfs.errors import ConfigError
from dfs.fuse import protocol as wire
from dfs.fuse.kernel.loop import STREAK, RequestLoop
from dfs.fuse.protocol import InitFeature, Opcode

pytestmark = pytest.mark.realtime
READ, LOCK = Opcode.READ, Opcode.SETLKW


class Kernel:
    """The other side, and handlers that it can keep waiting."""

    def __init__(self, **options):
        ours, self.socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.device = ours.detach()
        self.gates = {}
        self.seen = []
        handlers = [None] * wire.OPCODES
        handlers[READ] = handlers[LOCK] = handlers[Opcode.LSEEK] = self.handle
        handlers[Opcode.RELEASE] = self.handle
        handlers[Opcode.FORGET] = self.forget
        self.loop = RequestLoop(self.device, handlers, InitFeature.BIG_WRITES, **options)

    async def handle(self, head, body):
        """Echo the request, after waiting for its gate if it has one."""
        payload = bytes(body)
        self.seen.append(payload)
        if payload == b"refuse":
            raise FUSEError(errno.EACCES)
        if payload == b"bug":
            raise KeyError("bug")
        if payload in self.gates:
            await self.gates[payload].wait()
        return b"did " + payload

    async def forget(self, head, body):
        self.seen.append(bytes(body))

    def ask(self, number, payload, opcode=READ):
        self.socket.send(wire.HEAD.pack(40 + len(payload), opcode, number, 1, 0, 0, 0, 0) + payload)

    def answer(self):
        """The next answer: its number, and what it says or its errno."""
        self.socket.settimeout(5)
        data = self.socket.recv(1 << 21)
        size, error, number = wire.OUT.unpack_from(data)
        assert size == len(data)
        return number, -error or data[16:]

    async def answers(self, count):
        return [await trio.to_thread.run_sync(self.answer) for _ in range(count)]

    def greet(self, minor=wire.MINOR):
        self.ask(1, struct.pack("=IIII", 7, minor, 0, 0xFFFFFFFF) + bytes(48), Opcode.INIT)

    def close(self):
        self.socket.close()
        os.close(self.device)


@pytest.fixture
def kernel():
    made = []

    def make(**options):
        made.append(Kernel(**options))
        made[-1].greet()
        return made[-1]

    yield make
    for k in made:
        k.close()


async def settle():
    for _ in range(3):
        await trio.sleep(0.01)


async def test_a_handler_runs_only_if_its_short_path_declines(kernel):
    replies = {b"short": b"at once", b"long": None}
    k = kernel(nowait_handlers={READ: lambda _head, body: replies[bytes(body)]})
    async with trio.open_nursery() as nursery:
        nursery.start_soon(k.loop.serve)
        await k.answers(1)
        k.ask(2, b"short")
        k.ask(3, b"long")
        k.ask(4, b"raises")
        assert await k.answers(3) == [(2, b"at once"), (3, b"did long"), (4, errno.EIO)]
        assert k.seen == [b"long"]
        assert k.loop.requests() == {"read": 3}
        k.loop.stop()


async def test_requests_are_answered_until_the_end(kernel, caplog):
    k = kernel()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(k.loop.serve)
        number, payload = (await k.answers(1))[0]
        assert (number, wire.INIT_OUT.unpack(payload)[:2]) == (1, (7, wire.MINOR))
        assert k.loop.agreement.features == InitFeature.BIG_WRITES
        k.ask(2, b"a")
        k.ask(0, b"forget", Opcode.FORGET)
        k.ask(3, b"refuse")
        k.ask(4, b"bug")
        k.ask(5, b"?", Opcode.BMAP)
        k.ask(6, b"??", 4711)
        k.ask(7, b"x" * 100_000)
        assert await k.answers(6) == [
            (2, b"did a"),
            (3, errno.EACCES),
            (4, errno.EIO),
            (5, errno.ENOSYS),
            (6, errno.ENOSYS),
            (7, b"did " + b"x" * 100_000),
        ]
        assert b"forget" in k.seen
        assert [r.getMessage() for r in caplog.records if r.levelname == "ERROR"] == [
            "request RequestHeader(length=43, opcode=15, unique=4, node=1, uid=0, gid=0, pid=0,"
            " extensions=0) failed"
        ]
        k.socket.shutdown(socket.SHUT_WR)  # which ends `serve`


async def test_a_new_worker_does_not_inherit_the_context_of_a_waiting_handler(kernel, monkeypatch):
    async def handle(self, head, body, echo=Kernel.handle):
        inherited.append(current_demand())
        with transferring(Urgency.URGENT):
            return await echo(self, head, body)

    inherited = []
    monkeypatch.setattr(Kernel, "handle", handle)
    k = kernel()
    k.gates[b"a"] = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(k.loop.serve)
        k.ask(2, b"a")
        k.ask(3, b"b")
        await k.answers(2)
        k.gates[b"a"].set()
        await k.answers(1)
        k.loop.stop()
    assert inherited == [None, None]


async def test_waiting_requests_block_no_others_up_to_a_limit(kernel):
    k = kernel(workers=2)
    for gate in (b"a", b"b"):
        k.gates[gate] = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(k.loop.serve)
        await k.answers(1)
        k.ask(2, b"a")
        k.ask(3, b"c")
        assert await k.answers(1) == [(3, b"did c")]
        k.ask(4, b"b")
        k.ask(5, b"d")
        await settle()
        assert k.seen == [b"a", b"c", b"b"]  # the fourth is not even taken
        k.gates[b"b"].set()
        assert await k.answers(2) == [(4, b"did b"), (5, b"did d")]
        with trio.move_on_after(0.05) as limit:
            await k.loop.wait_idle()
        assert limit.cancelled_caught
        k.gates[b"a"].set()
        await k.loop.wait_idle()
        assert await k.answers(1) == [(2, b"did a")]
        assert k.loop.statistics()["workers"] == 2
        k.loop.stop()


async def test_the_limit_of_workers_is_lifted_while_they_wait_for_another_mount(kernel):
    peers = []
    k = kernel(workers=1, awaits_peer=lambda: bool(peers))
    k.gates[b"a"] = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(k.loop.serve)
        await k.answers(1)
        k.ask(2, b"a")
        k.ask(3, b"b")
        await settle()
        assert k.seen == [b"a"]
        peers.append("hung")
        assert await k.answers(1) == [(3, b"did b")]
        k.gates[b"a"].set()
        await k.loop.wait_idle()
        assert k.loop.statistics()["workers"] == 1
        k.loop.stop()


async def test_a_signal_ends_the_wait_for_a_lock_and_nothing_else(kernel):
    k = kernel(workers=1)
    k.gates = {b"lock": trio.Event(), b"other": trio.Event(), b"write": trio.Event()}
    async with trio.open_nursery() as nursery:
        nursery.start_soon(k.loop.serve)
        await k.answers(1)
        k.ask(2, b"lock", LOCK)
        k.ask(3, b"other", LOCK)
        await settle()
        await k.loop.wait_idle()  # their wait is unbounded
        k.ask(0, struct.pack("=Q", 2), Opcode.INTERRUPT)
        assert await k.answers(1) == [(2, errno.EINTR)]
        k.gates[b"other"].set()
        assert await k.answers(1) == [(3, b"did other")]
        k.ask(0, struct.pack("=Q", 3), Opcode.INTERRUPT)  # it comes too late
        k.ask(4, b"write")
        await settle()
        k.ask(0, struct.pack("=Q", 4), Opcode.INTERRUPT)
        k.gates[b"write"].set()
        assert await k.answers(1) == [(4, b"did write")]
        k.ask(5, b"lock", LOCK)
        await settle()
        k.socket.shutdown(socket.SHUT_WR)  # requests that still wait get an error
        assert await k.answers(1) == [(5, errno.EINTR)]


async def test_a_request_that_waits_at_shutdown_gets_an_error(kernel):
    k = kernel()
    k.gates[b"a"] = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(k.loop.serve)
        await k.answers(1)
        k.ask(2, b"a")
        await settle()
        k.loop.stop()
        assert await k.answers(1) == [(2, errno.EIO)]


async def test_a_request_that_waits_only_for_a_commit_needs_no_worker(kernel):
    waits = {}

    def begin(_head, body, then):
        if bytes(body) == b"busy":
            return False
        waits[bytes(body)] = then
        if bytes(body) == b"done":
            then(b"")
        return True

    k = kernel(workers=1, callback_handlers={READ: begin})
    async with trio.open_nursery() as nursery:
        nursery.start_soon(k.loop.serve)
        await k.answers(1)
        for number, payload in enumerate((b"a", b"b", b"done", b"busy", b"c"), 2):
            k.ask(number, payload)
        assert await k.answers(2) == [(4, b""), (5, b"did busy")]
        assert k.seen == [b"busy"]
        waits[b"b"](b"")
        assert await k.answers(1) == [(3, b"")]
        idle = trio.Event()

        async def wait_idle():
            await k.loop.wait_idle()
            idle.set()

        nursery.start_soon(wait_idle)
        waits[b"a"](None)  # it has to be handled after all
        assert await k.answers(1) == [(2, b"did a")]
        await settle()
        assert not idle.is_set()
        k.loop.stop()
        assert await k.answers(1) == [(6, errno.EIO)]
        waits[b"c"](b"")  # too late: no request is answered twice
        k.socket.setblocking(False)
        with pytest.raises(BlockingIOError):
            k.socket.recv(100)


async def test_an_exception_in_a_fast_path_costs_no_worker(kernel, caplog):
    def begin(_head, body, then):
        if bytes(body) == b"late":
            then(b"")
        raise ValueError(bytes(body))

    k = kernel(workers=1, callback_handlers={READ: begin})
    async with trio.open_nursery() as nursery:
        nursery.start_soon(k.loop.serve)
        await k.answers(1)
        k.ask(2, b"a")
        k.ask(3, b"late")
        k.ask(4, b"b")
        assert await k.answers(3) == [(2, b"did a"), (3, b""), (4, b"did b")]
        assert k.seen == [b"a", b"b"]  # what was answered is not handled again
        k.loop.stop()
    assert len(caplog.records) == 3


@pytest.mark.full
async def test_other_tasks_get_a_turn(kernel):
    k = kernel()
    turns = []
    async with trio.open_nursery() as nursery:

        async def other():
            while True:
                turns.append(len(k.seen))
                await trio.lowlevel.checkpoint()

        for n in range(4 * STREAK):
            k.ask(n + 2, b"x")
        nursery.start_soon(other)
        nursery.start_soon(k.loop.serve)
        await k.answers(1 + 4 * STREAK)
        k.loop.stop()
        nursery.cancel_scope.cancel()
    assert max(after - before for before, after in pairwise(turns)) <= 2 * STREAK


async def test_an_old_kernel_is_refused():
    k = Kernel()
    k.greet(minor=30)
    with pytest.raises(ConfigError, match="is required"):
        await k.loop.serve()
    k.close()


async def test_requests_that_wait_for_other_requests_do_not_use_up_the_workers(kernel):
    k = kernel(workers=1)
    k.gates[b"seek"] = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(k.loop.serve)
        await k.answers(1)
        k.ask(2, b"seek", Opcode.LSEEK)
        k.ask(3, b"page")
        assert await k.answers(1) == [(3, b"did page")]
        k.gates[b"seek"].set()
        assert await k.answers(1) == [(2, b"did seek")]
        k.loop.stop()


async def test_close_does_not_wait_for_a_blocked_release_on_an_older_kernel():
    k = Kernel()
    k.greet(wire.RELEASES_IN_BACKGROUND - 1)
    k.gates[b"commit"] = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(k.loop.serve)
        await k.answers(1)
        k.ask(2, b"commit", Opcode.RELEASE)
        assert await k.answers(1) == [(2, b"")]
        k.loop.stop()
    k.close()
