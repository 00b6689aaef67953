"""A partial outage does not make the coordinator believe that no mount is left."""

from contextlib import closing, nullcontext
from functools import partial
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from dfs.client.registry import CREATED
from dfs.compose import mounts
from dfs.compose.coordinator import OUTAGE_TIMEOUT, StopCoordinator
from dfs.compose.flags import StopFlag, StopFlags
from dfs.errors import NoQuorum
from dfs.wire.methods.session_rpc import FlushReply


def fake_cluster(monkeypatch, *volumes):
    cluster = Mock()
    listing = AsyncMock(return_value=[Mock(state=CREATED, volume_id=v) for v in volumes])
    monkeypatch.setattr(mounts, "reached", lambda *_, **__: nullcontext(cluster))
    monkeypatch.setattr(mounts, "registry", lambda *_, **__: nullcontext(Mock(list=listing)))
    return cluster


async def test_an_unavailable_volume_does_not_hide_the_mounts_of_others(monkeypatch, tmp_path):
    unmounted = trio.current_time() + 3 * OUTAGE_TIMEOUT

    async def flush_volume(_cluster, volume):
        if volume == b"broken":
            raise NoQuorum("no leader")
        return {"mount plugin": True} if trio.current_time() < unmounted else {}

    fake_cluster(monkeypatch, b"broken", b"mounted")
    monkeypatch.setattr(mounts, "_flush_volume", flush_volume)
    with closing(StopFlags(tmp_path)) as daemon, closing(StopFlags(tmp_path)) as own:
        daemon.add(StopFlag.DAEMON_RUNS)
        with trio.fail_at(unmounted + OUTAGE_TIMEOUT):
            await StopCoordinator(own, lambda: True, partial(mounts.flush_mounts, tmp_path)).run()
    assert trio.current_time() >= unmounted


async def test_the_empty_answer_of_a_deposed_leader_is_not_believed(monkeypatch, tmp_path):
    cluster = fake_cluster(monkeypatch, b"mounted")
    cluster.rpc.call = AsyncMock(return_value=((((None, (), None),),), b""))
    router = Mock(ask_any=AsyncMock(side_effect=[FlushReply(1, (), leader) for leader in (1, 2)]))
    monkeypatch.setattr(mounts, "VolumeRouter", lambda *_: router)
    monkeypatch.setattr(mounts, "flush_sessions", AsyncMock(return_value=()))
    with pytest.raises(mounts.PartialFlush, match="leader"):
        await mounts.flush_mounts(tmp_path)
