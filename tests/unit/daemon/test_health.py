"""`/healthz` reports every state from which a daemon does not recover by itself."""

from random import Random

import pytest
import trio

from dfs.base.codec import pack
from dfs.base.disk_limits import DiskLimits, DiskWatch
from dfs.daemon.health import (
    ENDED,
    FAILURES,
    Health,
    failing_workers,
    read_exit_reason,
    save_exit_reason,
    watch_disk,
    watch_map,
)
from dfs.daemon.workers import Worker
from dfs.env import Env
from dfs.errors import StoreFailed, Unreachable
from dfs.rpc.mapkeeper import MapKeeper
from dfs.testing.clusters.chunk_cluster import SimClock, cluster_map
from dfs.testing.simulator.disk import SimDisk


def healthy():
    health = Health(SimClock())
    health.starting = ""
    return health


async def test_a_starting_daemon_is_reported_as_starting_and_is_not_probed():
    health = Health(SimClock())
    health.add(lambda: 1 // 0)
    assert str(health).startswith("starting")


async def test_all_problems_are_reported():
    health = healthy()
    wrong = {"a": "", "b": ""}
    health.add(lambda: wrong["a"])
    health.add(lambda: wrong["b"], after=30)
    assert str(health) == ""
    wrong.update(a="one thing", b="another")
    assert str(health) == "one thing"
    await trio.sleep(31)
    assert str(health) == "one thing; another"
    wrong.update(a="", b="")
    assert str(health) == ""
    wrong["b"] = "again"
    assert str(health) == ""  # the condition must persist again before it counts


async def test_a_full_or_read_only_disk_is_reported(monkeypatch):
    disk, health = SimDisk(Random(1)), healthy()
    watch_disk(health, disk, DiskWatch(DiskLimits(), disk.usage, "x"))
    assert str(health) == ""
    disk.full = True
    monkeypatch.setattr(disk, "read_only", lambda: True)
    assert health.reasons() == [
        "the disk is full",
        f"the file system of {disk.path()} is read-only",
    ]


async def test_an_outdated_map_is_reported():
    health, current = healthy(), cluster_map(3)
    keeper = MapKeeper(current)
    watch_map(health, keeper)
    keeper.heard(5, b"")
    assert str(health) == ""  # it may be on its way
    await trio.sleep(40)
    assert "epoch 1" in str(health)
    keeper.heard(1, b"another digest")
    assert "Writes are refused" in health.reasons()[0]


class Loop(Worker):
    name = "loop"
    error = StoreFailed("its file is gone")

    async def run_once(self):
        if self.error:
            raise self.error
        return 0


async def test_a_permanently_failing_loop_is_reported():
    loop = Loop(Env(SimClock(), SimDisk(Random(1)), None, None, Random(1)), 1.0)
    for _ in range(FAILURES - 1):
        await loop.round()
    assert failing_workers([loop]) == ""
    loop.error = Unreachable("the others are away")  # no fault of this node
    await loop.round()
    assert failing_workers([loop]) == ""
    loop.error = StoreFailed("its file is gone")
    await loop.round()
    assert "loop has failed 10 times in a row: its file is gone" in failing_workers([loop])
    loop.error = None
    await loop.round()
    assert failing_workers([loop]) == ""


async def test_the_next_process_knows_the_exit_reason():
    clock, disk = SimClock(), SimDisk(Random(1))
    assert read_exit_reason(disk, clock) == ""
    save_exit_reason(disk, clock, "sync x: Input/output error")
    assert "exited 1 min ago" in read_exit_reason(disk, clock)
    await trio.sleep(7200)
    assert "2.0 h ago" in read_exit_reason(disk, clock)
    assert "Input/output error" in read_exit_reason(disk, clock)
    await trio.sleep(8 * 86400)
    assert read_exit_reason(disk, clock) == ""


@pytest.mark.parametrize("content", [b"", b"x", pack((9, 1, "")), pack((1,))])
async def test_an_unreadable_exit_note_does_not_prevent_a_start(content):
    disk = SimDisk(Random(1))
    disk.write_atomic(ENDED, content)
    assert read_exit_reason(disk, SimClock()) == ""


async def test_failing_to_write_the_exit_note_does_not_hide_the_error(caplog):
    disk = SimDisk(Random(1))
    disk.full = True
    save_exit_reason(disk, SimClock(), "why")
    assert "cannot save the exit reason" in caplog.text
