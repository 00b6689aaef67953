"""The disk probe reports a failing or hanging disk with its path, and notices its recovery."""

import contextlib
from random import Random

import pytest
import trio

from dfs.daemon.disk_probe import DiskProbe
from dfs.daemon.health import Health
from dfs.testing.clusters.chunk_cluster import SimClock
from dfs.testing.simulator.disk import SimDisk, SimFile


@contextlib.asynccontextmanager
async def probed():
    disk, health = SimDisk(Random(1)), Health(SimClock())
    health.starting = ""
    disk.write_atomic("MARKER", b"{}")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(DiskProbe(disk, health).run)
        yield disk, health
        nursery.cancel_scope.cancel()


async def hang(_work):
    await trio.sleep(40)


@pytest.mark.parametrize("fault", ["read", "write", "sync", "hang", "lost write"])
async def test_a_fault_is_reported_until_the_disk_works_again(fault, monkeypatch):
    async with probed() as (disk, health):
        await trio.sleep(15)
        assert not health.problems()
        if fault == "hang":
            monkeypatch.setattr(disk, "run", hang)
        elif fault == "lost write":
            monkeypatch.setattr(SimFile, "pwrite", lambda *_: None)
        else:
            disk.fail_next(fault, count=100)
        await trio.sleep(30)
        ((code, text),) = health.problems()
        assert code == "DISK_FAILED"
        assert disk.path() in text
        monkeypatch.undo()
        disk.heal()
        await trio.sleep(3)
        assert health.problems()
        await trio.sleep(30)
        assert not health.problems()


async def test_an_emptied_directory_is_reported_and_not_written_to():
    async with probed() as (disk, health):
        disk.unlink("MARKER")
        await trio.sleep(15)
        assert "MARKER" in health.disk_fault
        assert not disk.listdir()


async def test_a_full_disk_has_not_failed():
    async with probed() as (disk, health):
        disk.full = True
        await trio.sleep(60)
        assert not health.problems()
