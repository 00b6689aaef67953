"""The leading reader serves the other readers without the scheduler, and starves no task."""

import socket
import time
from contextlib import ExitStack
from functools import partial

import pytest
import trio
from trio.lowlevel import current_task

from dfs.system.scheduling.poller import STREAK, current_poller
from tests.unit.system.support import TIMEOUT, Passes, enabled

pytestmark = pytest.mark.realtime


@pytest.fixture
def pair():
    with ExitStack() as stack:

        def make():
            ends = [stack.enter_context(end) for end in socket.socketpair()]
            for end in ends:
                end.setblocking(False)
            return ends

        yield make


async def rally(poller, ends, strokes):
    """Bounce a byte between two readers, and return the number of scheduler passes."""

    async def player(end):
        left = iter(range(strokes - 1, -1, -1))
        await poller.serve(end.fileno(), lambda: end.send(end.recv(1)) and next(left) > 0)
        assert next(left, None) is None

    trio.lowlevel.add_instrument(passes := Passes())
    ends[0].send(b"x")
    with trio.fail_after(TIMEOUT):
        async with trio.open_nursery() as nursery:
            for end in ends:
                nursery.start_soon(player, end)
    return passes.count


async def test_messages_take_no_pass_of_the_scheduler(pair):
    assert await rally(current_poller(), pair(), 100) >= 200
    assert await rally(await enabled(), pair(), 100) < 10


async def test_many_readers_are_all_served(pair):
    poller = await enabled()
    async with trio.open_nursery() as nursery:
        for _ in range(32):
            nursery.start_soon(rally, poller, pair(), 50)
    assert not poller._watched


async def test_the_poller_still_works_with_different_trio_internals(pair, monkeypatch, caplog):
    monkeypatch.setattr("dfs.system.scheduling.poller.current_task", object)
    assert await rally(await enabled(), pair(), 10) >= 20
    assert "RPC latency is higher with trio" in caplog.text


async def others_of_the_same_pass():
    for _ in range(20):
        await trio.lowlevel.checkpoint()


@pytest.mark.parametrize("busy", [False, True])
@pytest.mark.parametrize(
    "wait",
    [
        others_of_the_same_pass,
        partial(trio.sleep, 0.01),
        partial(trio.to_thread.run_sync, time.sleep, 0.01),
    ],
    ids=["task", "deadline", "thread"],
)
async def test_the_leader_yields_to_other_tasks(pair, wait, busy):
    poller = await enabled()
    for _ in range(10):  # the order of a pass is left to chance
        ours, theirs = pair()
        if busy:
            theirs.send(b"never read")
        with trio.fail_after(TIMEOUT) as scope:
            async with trio.open_nursery() as nursery:
                await trio.lowlevel.checkpoint()
                nursery.start_soon(lead_again_and_again, poller, ours)
                await wait()
                nursery.cancel_scope.cancel()
        assert not scope.cancel_called


async def lead_again_and_again(poller, end):
    await trio.lowlevel.checkpoint()
    await poller.serve(end.fileno(), lambda: True)


async def test_a_busy_reader_does_not_starve_a_socket_that_trio_watches(pair):
    poller, (ours, theirs), (other, its_peer) = await enabled(), pair(), pair()
    reads = 0

    def read():
        nonlocal reads
        reads += 1
        if reads == 10:
            its_peer.send(b"x")
        return reads < 1000

    theirs.send(b"never read")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(poller.serve, ours.fileno(), read)
        await trio.lowlevel.wait_readable(other)
        assert reads <= 10 + STREAK + 1


async def test_an_error_is_raised_in_the_reader_that_it_belongs_to(pair):
    poller, (ours, theirs), (idle, _) = await enabled(), pair(), pair()
    called_in = []

    def read():
        called_in.append(current_task().name)
        raise EOFError

    async def lead():
        theirs.send(b"x")
        await poller.wait_readable(idle.fileno())

    async with trio.open_nursery() as nursery:
        nursery.start_soon(lead, name="leader")
        with trio.fail_after(TIMEOUT), pytest.raises(EOFError):
            await poller.serve(ours.fileno(), read)
        nursery.cancel_scope.cancel()
    assert called_in == ["leader"]


async def test_a_cancelled_reader_stops_reading(pair):
    poller, (ours, theirs) = await enabled(), pair()
    reads = []

    def read():
        reads.append(ours.recv(1))
        scope.cancel()
        return len(reads) < 2

    theirs.send(b"ab")
    with trio.CancelScope() as scope:
        await poller.serve(ours.fileno(), read)
    assert (reads, scope.cancelled_caught) == ([b"a"], True)


async def test_a_descriptor_that_was_closed_is_forgotten(pair):
    poller, (ours, theirs), ends = await enabled(), pair(), pair()
    theirs.send(b"x")
    await poller.wait_readable(ours.fileno())
    ours.close()
    assert await rally(poller, ends, 100) < 10
    assert await rally(poller, pair(), 100) < 10  # One of these has its number.
    assert not poller._watched


async def test_a_forgotten_descriptor_that_is_open_elsewhere_disturbs_no_leader(pair):
    poller, (ours, theirs), ends = await enabled(), pair(), pair()
    theirs.send(b"x")
    with ours.dup() as copy:
        await poller.wait_readable(copy.fileno())
        poller.forget(copy.fileno())
    assert await rally(poller, ends, 100) < 10
