"""An idle cluster sends little and rarely wakes, and still notices failures quickly."""

import contextlib
from collections import Counter
from random import Random
from statistics import mean

import pytest
import trio

from dfs.base.ids import Scheme
from dfs.client.registry import open_registry
from dfs.client.session.session import open_session
from dfs.testing.clusters.chunk_cluster import SimClock
from dfs.testing.operator.machines import MachineLayout, MachineRoom, saving_cpu_time
from dfs.testing.simulator.network import SimNetwork
from dfs.wire.frame import HEADER_SIZE

SETTLE = 150  # seconds for the first GC cycles, which make checkpoints
WINDOW = 60  # seconds; one GC cycle


class MeteredNetwork(SimNetwork):
    """Counts messages and their bytes by method; a reply's method ends with "="."""

    def __init__(self, seed):
        super().__init__(Random(seed), SimClock())
        self.messages = Counter()
        self.bytes = Counter()

    def _post(self, source, target, label, fn, *args):
        self.messages[label] += 1
        self.bytes[label] += HEADER_SIZE + sum(len(x) for x in args if isinstance(x, bytes))
        super()._post(source, target, label, fn, *args)


class WakeUps(trio.abc.Instrument):
    """Counts the steps of tasks by name, without the task that delivers the messages."""

    def __init__(self):
        self.steps = Counter()

    def before_task_step(self, task):
        if not task.name.endswith("Timers.run"):
            self.steps[task.name] += 1


@contextlib.asynccontextmanager
async def three_nodes(directory, seed=1):
    with saving_cpu_time():
        async with MeteredNetwork(seed) as network, trio.open_nursery() as nursery:
            room = MachineRoom(MachineLayout(3, 1, Scheme(2, 1)), network, nursery, directory)
            await room.start()
            yield room
            nursery.cancel_scope.cancel()


async def create_volumes(room, count):
    async with open_registry(room.connect("operator")) as registry:
        return [await registry.create(f"v{number}", {}) for number in range(count)]


async def check_rates(network, *, messages, size, steps):
    """Fail if the cluster exceeds one of these limits per second."""
    network.messages.clear()
    network.bytes.clear()
    wake_ups = WakeUps()
    trio.lowlevel.add_instrument(wake_ups)
    await trio.sleep(WINDOW)
    trio.lowlevel.remove_instrument(wake_ups)
    assert network.messages.total() / WINDOW <= messages, network.messages
    assert network.bytes.total() / WINDOW <= size, network.bytes
    assert wake_ups.steps.total() / WINDOW <= steps, wake_ups.steps


async def test_a_cluster_without_clients_is_quiet(tmp_path):
    async with three_nodes(tmp_path) as room:
        await trio.sleep(SETTLE)
        await check_rates(room.network, messages=27, size=4700, steps=46)


@pytest.mark.full
async def test_a_hundred_idle_volumes_add_little(tmp_path):
    async with three_nodes(tmp_path) as room:
        await create_volumes(room, 100)
        await trio.sleep(SETTLE)
        await check_rates(room.network, messages=42, size=7000, steps=65)


async def test_idle_sessions_of_a_volume_share_their_confirmations(tmp_path):
    async with three_nodes(tmp_path) as room, contextlib.AsyncExitStack() as stack:
        (info,) = await create_volumes(room, 1)
        for number in range(12):
            opening = open_session(room.connect(f"mount{number}"), info.volume_id)
            session = await stack.enter_async_context(opening)
            session.set_resting(resting=True)
            await trio.sleep(0.25)
        await trio.sleep(10)
        await check_rates(room.network, messages=40, size=6000, steps=68)


async def seconds_until_all_see(room, victim, statuses):
    began = trio.current_time()
    views = [x.service.presence.gossip for x in room.daemons.values() if x is not victim]
    with trio.fail_after(30):
        for view in views:
            while view.status(victim.member.number, victim.role) not in statuses:  # noqa: ASYNC110 - a poll
                await trio.sleep(0.1)
    return trio.current_time() - began


async def test_an_idle_cluster_detects_a_silent_daemon_within_seconds(tmp_path):
    suspected, dead = [], []
    async with three_nodes(tmp_path) as room:
        for name, victim in room.daemons.items():
            await trio.sleep(20 + room.random.random())
            room.network.isolate(name)
            suspected.append(await seconds_until_all_see(room, victim, ("suspect", "dead")))
            dead.append(suspected[-1] + await seconds_until_all_see(room, victim, ("dead",)))
            room.network.heal()
            await seconds_until_all_see(room, victim, ("alive",))
    assert mean(suspected) < 2.8, suspected
    assert mean(dead) < 8, dead
