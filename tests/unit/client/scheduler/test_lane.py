"""Admission, measurement and the progress of requests in one lane."""

import weakref

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from dfs.base.clock import SystemClock
from dfs.client.scheduler.demand import Demand, Urgency, transferring
from dfs.client.scheduler.scheduler import scheduler_of
from dfs.env import Priority, TransferProgress
from dfs.errors import Unreachable
from dfs.wire.methods import chunk_rpc

MIB = 1 << 20


class OneRequest:
    """An `Rpc` that is also the handle of its only request."""

    silence = 1000.0
    cancelled = False

    def request(self, *_args, on_reply, **_options):
        self.on_reply = on_reply
        return self

    def progress(self):
        return TransferProgress(0, 0, self.silence)

    def cancel(self):
        self.cancelled = True


@pytest.fixture
def rpc():
    return OneRequest()


@pytest.fixture
def lane(rpc):
    return scheduler_of(rpc, SystemClock()).up


async def admitted_at_once(lane, urgency, size=MIB):
    """Return how many of ten transfers start. They never end, and the others are cancelled."""
    count = 0
    with trio.move_on_after(0.01), transferring(urgency):
        while count < 10:
            await lane.admit(size)
            count += 1
    return count


async def test_urgent_transfers_do_not_wait_for_others(lane):
    assert [await admitted_at_once(lane, urgency) for urgency in reversed(Urgency)] == [2, 2, 2]
    assert await admitted_at_once(lane, Urgency.URGENT, 8192) == 10
    assert await admitted_at_once(lane, Urgency.BACKGROUND, 0) == 10


async def test_no_class_starves(lane):
    assert [await admitted_at_once(lane, urgency) for urgency in Urgency] == [2, 1, 1]


async def test_background_transfers_yield_between_those_of_a_program(lane):
    with await lane.admit(8192):
        pass
    assert await admitted_at_once(lane, Urgency.BACKGROUND, 8192) == 1
    await trio.sleep(2)
    assert await admitted_at_once(lane, Urgency.BACKGROUND, 8192) == 10


async def test_a_promoted_transfer_leaves_the_queue(lane):
    async def queue():
        started.append(await lane.admit(MIB, demand))

    started = []
    demand = Demand(Urgency.BULK)
    await admitted_at_once(lane, Urgency.BULK)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(queue)
        await wait_all_tasks_blocked()
        assert not started
        demand.promote()
    assert started[0].priority == Priority.NORMAL


async def test_a_transfer_that_is_cancelled_at_its_admission_frees_the_window(lane):
    async with trio.open_nursery() as nursery:
        with await lane.admit(MIB), await lane.admit(MIB):
            nursery.start_soon(lane.admit, MIB)
            await wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
    assert await admitted_at_once(lane, Urgency.BULK) == 2


async def test_idle_time_and_small_transfers_do_not_lower_the_rate(lane):
    for size in (MIB, 100, 0, MIB):
        with await lane.admit(size) as transfer:
            await trio.sleep(0.1)
            transfer.succeed()
        await trio.sleep(60)
        assert lane.rate == pytest.approx(10 * MIB)


async def test_only_watched_silence_stalls_a_request(lane, rpc):
    with await lane.admit(MIB) as transfer:
        leg = transfer.send("server", chunk_rpc.SYNC, (), on_reply=pytest.fail)
        await trio.sleep(1000)  # as if the process were paused
        for _ in range(200):
            await transfer.wait()
            assert not leg.stalled
            assert not transfer.expired
            rpc.silence = 0.1
        rpc.silence = 1000
        with trio.fail_after(30):
            while not transfer.expired:
                await transfer.wait()
        assert leg.stalled
        assert await admitted_at_once(lane, Urgency.BULK) == 2
        transfer.cancel_legs()
        assert rpc.cancelled
        rpc.on_reply(Unreachable("A late answer does not reach the callback."))


def test_a_scheduler_ends_with_its_endpoint():
    scheduler = weakref.ref(scheduler_of(OneRequest(), SystemClock()))
    assert scheduler() is None
