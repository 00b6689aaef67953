"""The KV writer as the leader of the poller, which the simulator does not have."""

import socket
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from random import Random

import pytest
import trio

from dfs.base.clock import SystemClock
from dfs.env import Env
from dfs.metadata.digests import PartitionDigests
from dfs.metadata.kv.replica import RAW, KvReplica
from dfs.metadata.kv.writer import KvWriter
from dfs.metadata.store.engine import Store
from dfs.testing.simulator.disk import SimDisk
from tests.support.clusters.smallkv import make_map
from tests.unit.system.support import TIMEOUT, Passes, enabled

pytestmark = pytest.mark.realtime

WRITE = [(RAW, [(b"x", b"1")])]
ROUNDS = 100


class FastDisk(SimDisk):
    """Syncs inline, as `RealDisk` does on a fast device."""

    syncs_inline = 0

    async def sync(self, fdatasync, *, turn=True):
        if turn:
            await trio.lowlevel.cancel_shielded_checkpoint()
        fdatasync()
        self.syncs_inline += 1


@asynccontextmanager
async def running_writer(disk):
    env = Env(SystemClock(), disk, None, None, Random(1))
    store = await Store.open(env)
    replica = KvReplica(store, 0, make_map(3), digests=PartitionDigests(store))
    writer = KvWriter(replica, store, env.clock)
    with trio.fail_after(TIMEOUT):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(writer.run)
            yield writer
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("connections", [1, 5])
async def test_ready_connections_share_a_sync_without_a_task_switch(connections):
    poller, disk = await enabled(), FastDisk(Random(1))

    def request(near, far, rounds):
        near.recv(1)
        if next(rounds) == ROUNDS:
            return False
        writer.submit(1, WRITE, lambda _: far.send(b"x"))
        return True

    with ExitStack() as stack:
        async with running_writer(disk) as writer, trio.open_nursery() as nursery:
            trio.lowlevel.add_instrument(scheduler := Passes())
            for _ in range(connections):
                near, far = map(stack.enter_context, socket.socketpair())
                near.setblocking(False)
                far.send(b"x")
                read = partial(request, near, far, iter(range(ROUNDS + 1)))
                nursery.start_soon(poller.serve, near.fileno(), read)
    assert writer.requests == connections * ROUNDS
    assert ROUNDS <= disk.syncs_inline < ROUNDS + 10
    assert scheduler.count < ROUNDS  # The poller yields after each `STREAK` of ready sockets.


async def test_a_writer_that_always_has_requests_lets_timers_fire_and_can_be_cancelled():
    await enabled()

    def write_again(_replies):
        if trio.current_time() < give_up_at:
            writer.submit(1, (), write_again)

    async with running_writer(FastDisk(Random(1))) as writer:
        give_up_at = trio.current_time() + TIMEOUT
        write_again([])
        while writer.passes < ROUNDS:  # noqa: ASYNC110 - the timer is what is tested
            await trio.sleep(0.01)
    assert writer.statistics()["waiting"] == 1
