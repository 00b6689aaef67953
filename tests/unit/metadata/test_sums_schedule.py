"""How many checkpoints the sums force on a volume that a writer and the collector ask about."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from dfs.metadata.sums.service import SumsService
from dfs.metadata.sums.window_use import WindowTotals
from dfs.rpc import calls
from dfs.system.scheduling.deferral import are_jobs_deferred, note_job_pauses
from dfs.wire.methods import sums_rpc

VOLUME = bytes(16)
NODE = 1
CYCLE = 80  # seconds
CYCLES = 10


@pytest.mark.parametrize(("seconds", "per_cycle"), [(0.1, 2), (5, 1)])
async def test_slow_updates_follow_only_the_gc_cycles(monkeypatch, seconds, per_cycle):
    async def mark(*_, **__):
        await trio.sleep(seconds)
        return SimpleNamespace(cycle=0, marked=1, covered=1, root=b""), b""

    async def keep_asking(method, pause):
        while True:
            await service.handlers()[method.name](Mock(), (VOLUME,), memoryview(b""))
            await trio.sleep(pause)

    monkeypatch.setattr(calls, "call", mark)
    env = Mock(clock=Mock(monotonic=trio.current_time))
    store = AsyncMock(volumes=list)
    store.window_totals.return_value = WindowTotals()
    cluster = Mock(volume_replicas=lambda _: [NODE])
    service = SumsService(env, NODE, lambda: cluster, store)
    with trio.move_on_after(CYCLES * CYCLE - 1):
        async with trio.open_nursery() as nursery:
            service.start(nursery)
            nursery.start_soon(keep_asking, sums_rpc.CLEAN, CYCLE)
            nursery.start_soon(keep_asking, sums_rpc.AGED, 60)
    assert store.advance.await_count == per_cycle * CYCLES


async def test_a_requested_update_is_deferred_only_briefly(monkeypatch):
    deferred = []

    async def advance(*_):
        at_first = are_jobs_deferred()
        await trio.sleep(1.1)
        deferred.append((at_first, are_jobs_deferred()))
        return True

    mark = SimpleNamespace(cycle=0, marked=1, covered=1, root=b"")
    monkeypatch.setattr(calls, "call", AsyncMock(return_value=(mark, b"")))
    env = Mock(clock=Mock(monotonic=trio.current_time))
    cluster = Mock(volume_replicas=lambda _: [NODE])
    service = SumsService(env, NODE, lambda: cluster, AsyncMock(volumes=list, advance=advance))
    with trio.move_on_after(CYCLE):
        async with trio.open_nursery() as nursery:
            service.start(nursery)
            await service.handlers()[sums_rpc.CLEAN.name](Mock(), (VOLUME,), memoryview(b""))
    requested, periodic = deferred
    assert requested == (True, False)
    assert periodic == (True, True)


async def test_pauses_that_exceed_an_update_do_not_stop_the_node(monkeypatch):
    async def advance(*_):
        note_job_pauses(0.25)
        return True

    mark = SimpleNamespace(cycle=0, marked=1, covered=1, root=b"")
    monkeypatch.setattr(calls, "call", AsyncMock(return_value=(mark, b"")))
    env = Mock(clock=Mock(monotonic=trio.current_time))
    cluster = Mock(volume_replicas=lambda _: [NODE])
    service = SumsService(env, NODE, lambda: cluster, AsyncMock(volumes=list, advance=advance))
    with trio.move_on_after(CYCLE) as running:
        async with trio.open_nursery() as nursery:
            service.start(nursery)
            await service.handlers()[sums_rpc.CLEAN.name](Mock(), (VOLUME,), memoryview(b""))
    assert running.cancelled_caught
