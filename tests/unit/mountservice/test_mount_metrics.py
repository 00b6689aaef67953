"""One page for the metrics of all mounts, collected over real sockets."""

import socket

import pytest
import trio
import trio.testing

from dfs.daemon import metrics_socket
from dfs.daemon.metrics import MetricsPage, render
from dfs.mountservice import metrics
from dfs.mountservice.manager import MountCondition
from dfs.system.network.unix_sockets import listen_in_place

pytestmark = pytest.mark.realtime


def fill(page):
    page.counter("requests", "Requests", 7, kind="read")


async def test_failing_mounts_cost_only_their_own_metrics(tmp_path, monkeypatch):
    monkeypatch.setattr(metrics, "TIMEOUT", 1)
    (directory := tmp_path / ("long" * 30)).mkdir()
    conditions = dict.fromkeys(("good", "hung", "dead", "older"), MountCondition("", 0))
    conditions["cut-off"] = MountCondition("it does not answer", 5)
    collector = metrics.MountMetrics(lambda: conditions, directory.joinpath)
    async with trio.open_nursery() as nursery:
        for name in conditions.keys() - {"older"}:
            nursery.start_soon(metrics_socket.offer_metrics, directory / name, name.upper(), fill)
        await trio.testing.wait_all_tasks_blocked()
        await collector.gather(MetricsPage())
        listen_in_place(directory / "dead", socket.SOCK_STREAM).close()
        with listen_in_place(directory / "hung", socket.SOCK_STREAM):
            await collector.gather(page := MetricsPage())
        nursery.cancel_scope.cancel()
    lines = render(page.families)[0].decode().splitlines()
    assert 'dfs_mount_died_timestamp_seconds{mount="cut-off",volume_id="CUT-OFF"} 5.0' in lines
    assert {line for line in lines if line.startswith(("dfs_mount_up", "dfs_requests"))} == {
        'dfs_mount_up{mount="good",volume_id="GOOD"} 1.0',
        'dfs_mount_up{mount="older",volume_id=""} 1.0',
        'dfs_mount_up{mount="hung",volume_id="HUNG"} 0.0',
        'dfs_mount_up{mount="dead",volume_id="DEAD"} 0.0',
        'dfs_mount_up{mount="cut-off",volume_id="CUT-OFF"} 0.0',
        'dfs_requests_total{kind="read",mount="good",volume_id="GOOD"} 7.0',
        'dfs_requests_total{kind="read",mount="cut-off",volume_id="CUT-OFF"} 7.0',
    }


async def test_a_fence_is_reported_once_even_if_the_process_has_ended(tmp_path):
    def fill_fenced(page):
        page.gauge("mount_fenced", "Fenced", 1)

    conditions = dict.fromkeys(("running", "ended", "gone"), MountCondition("", 0, fenced=True))
    conditions["crashed"] = MountCondition("", 5)
    for name in ("ended", "crashed"):
        listen_in_place(tmp_path / name, socket.SOCK_STREAM).close()
    collector = metrics.MountMetrics(lambda: conditions, tmp_path.joinpath)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(metrics_socket.offer_metrics, tmp_path / "running", "ID", fill_fenced)
        await trio.testing.wait_all_tasks_blocked()
        await collector.gather(page := MetricsPage())
        nursery.cancel_scope.cancel()
    lines = render(page.families)[0].decode().splitlines()
    assert sorted(line for line in lines if line.startswith("dfs_mount_fenced")) == [
        'dfs_mount_fenced{mount="ended",volume_id=""} 1.0',
        'dfs_mount_fenced{mount="gone",volume_id=""} 1.0',
        'dfs_mount_fenced{mount="running",volume_id="ID"} 1.0',
    ]


async def test_a_mount_continues_without_its_socket(tmp_path, caplog):
    await metrics_socket.offer_metrics(tmp_path / "missing" / "socket", "", fill)
    assert "exports no metrics" in caplog.text
