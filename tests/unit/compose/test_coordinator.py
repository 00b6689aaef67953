"""The order of a Compose shutdown, with real flags, a model of the containers and seeded timing."""

from contextlib import closing
from random import Random

import pytest
import trio

from dfs.compose.coordinator import OUTAGE_TIMEOUT, StopCoordinator
from dfs.compose.flags import POLL, StopFlag, StopFlags
from dfs.errors import NoQuorum


class ComposeModel:
    """Three daemons, the coordinator, and mounts with unsynced writes."""

    def __init__(self, open_flags, random):
        self.open_flags, self.random = open_flags, random
        self.signalled, self.mounts, self.dirty = set(), set(), set()
        self.outage_end = random.choice([0, 20])
        self.at_first_stop = None  # the mounts, and those of them with uncommitted writes

    async def flush(self):
        await trio.sleep(self.random.uniform(0, 3))
        if trio.current_time() < self.outage_end or self.random.random() < 0.2:
            raise NoQuorum("no leader")
        self.dirty = {name for name in sorted(self.dirty) if self.random.random() < 0.5}
        return {name: name not in self.dirty for name in self.mounts}

    async def coordinator(self):
        with closing(self.open_flags()) as flags:
            await StopCoordinator(flags, lambda: "coordinator" in self.signalled, self.flush).run()
        self.signalled.add("daemons")

    async def daemon(self):
        with closing(self.open_flags()) as flags:
            flags.add(StopFlag.DAEMON_RUNS)
            await until(lambda: "daemons" in self.signalled)
            await trio.sleep(self.random.uniform(0, 1))
            flags.add(StopFlag.DAEMON_WAITS)
            await until(lambda: StopFlag.HOLD_DAEMONS not in flags)
        self.at_first_stop = self.at_first_stop or ({*self.mounts}, self.dirty & self.mounts)

    async def service_mount(self):
        with closing(self.open_flags()) as flags:
            flags.add(StopFlag.CLIENT_RUNS)
            await until(lambda: StopFlag.END_CLIENTS in flags or "service" in self.signalled)
            assert "service" in self.signalled or trio.current_time() >= self.outage_end
            await self.unmount("service", 30)

    async def unmount(self, name, within):
        await trio.sleep(self.random.uniform(0, within))
        self.mounts.remove(name)

    async def stop(self, signalled, plugin_ends_within=None, mounts=("service", "plugin")):
        self.mounts, self.dirty = set(mounts), set(mounts)
        with trio.fail_after(1000):
            async with trio.open_nursery() as others:
                others.start_soon(self.coordinator)
                if mounts:
                    others.start_soon(self.service_mount)
                if plugin_ends_within:
                    others.start_soon(self.unmount, "plugin", plugin_ends_within)
                async with trio.open_nursery() as daemons:
                    for _ in range(3):
                        daemons.start_soon(self.daemon)
                    await trio.sleep(1)
                    self.signalled.update(signalled)
                others.cancel_scope.cancel()
        return self.at_first_stop


async def until(condition):
    while not condition():  # noqa: ASYNC110 - as the wrappers do
        await trio.sleep(POLL)


@pytest.fixture(params=range(4))
def model(request, tmp_path):
    return ComposeModel(lambda: StopFlags(tmp_path), Random(request.param))


async def test_down_ends_the_clients_and_waits_for_other_mounts(model):
    assert await model.stop({"coordinator"}, 300) == (set(), set())


async def test_down_keeps_a_client_through_an_outage(model):
    model.outage_end = 3 * OUTAGE_TIMEOUT
    assert await model.stop({"coordinator"}, 10) == (set(), set())


async def test_down_stops_an_unavailable_cluster_without_clients(model):
    model.outage_end = float("inf")
    assert await model.stop({"coordinator"}, mounts=()) == (set(), set())


async def test_a_stopping_engine_waits_for_mounts_that_end(model):
    assert await model.stop({"coordinator", "daemons", "service"}, 55) == (set(), set())


@pytest.mark.parametrize("signalled", [{"daemons"}, {"coordinator", "daemons"}])
async def test_mounts_commit_and_remain_when_daemons_restart(model, signalled):
    assert await model.stop(signalled) == ({"service", "plugin"}, set())


async def test_without_the_hold_daemons_stop_under_unsynced_writes(model, monkeypatch):
    add = StopFlags.add
    monkeypatch.setattr(
        StopFlags, "add", lambda flags, flag: flag == StopFlag.HOLD_DAEMONS or add(flags, flag)
    )
    _, dirty = await model.stop({"daemons"})
    assert dirty
