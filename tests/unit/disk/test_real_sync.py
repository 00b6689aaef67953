"""Where a sync runs: inline on a quick medium, on a thread on a slow one."""

import threading

import pytest

from dfs.disk.real import STALL, RealDisk
from dfs.system.scheduling.run_delay import RunDelay

pytestmark = pytest.mark.realtime


_now = [0.0]


@pytest.fixture(autouse=True)
def medium_time(monkeypatch):
    """A sync takes as long as the test says, however busy the machine is."""
    monkeypatch.setattr("dfs.disk.real.perf_counter", lambda: _now[0])
    monkeypatch.setattr(RunDelay, "seconds", lambda _: 0.0)


async def places(disk, seconds, count):
    """Which of `count` syncs that take `seconds` ran on the loop's own thread."""
    loop = threading.get_ident()
    ran = []

    def fdatasync():
        ran.append(threading.get_ident() == loop)
        _now[0] += seconds

    for _ in range(count):
        await disk.sync(fdatasync)
    return ran


async def test_a_quick_medium_is_synced_inline_once_it_proved_quick(tmp_path):
    disk = RealDisk(tmp_path)
    ran = await places(disk, 0, 200)
    assert not ran[0], "an unknown medium is not trusted"
    assert sum(ran) > 100
    disk.close()


async def test_one_slow_sync_moves_the_next_to_a_thread(tmp_path):
    disk = RealDisk(tmp_path)
    assert (await places(disk, 0, 50))[-1]
    await places(disk, 1.5 * STALL, 1)
    assert await places(disk, 1.5 * STALL, 5) == [False] * 5
    disk.close()


@pytest.mark.parametrize(("waiting", "inline"), [(0.99, True), (0.5, False)])
async def test_waits_for_a_cpu_do_not_make_a_medium_slow(tmp_path, monkeypatch, waiting, inline):
    monkeypatch.setattr(RunDelay, "seconds", lambda _: waiting * _now[0])
    disk = RealDisk(tmp_path)
    assert (await places(disk, 1.5 * STALL, 20))[-1] == inline
    disk.close()


async def test_waits_for_a_cpu_are_measured_only_after_a_slow_sync(tmp_path, monkeypatch):
    readings = []
    monkeypatch.setattr(RunDelay, "seconds", lambda _: readings.append(True) or _now[0])
    disk = RealDisk(tmp_path)
    await places(disk, 0, 50)
    readings.clear()
    await places(disk, 0, 50)
    assert not readings
    assert all(await places(disk, STALL / 2, 20)), "the machine has become busy"
    disk.close()


async def test_an_error_of_a_sync_is_raised_wherever_it_ran(tmp_path):
    disk = RealDisk(tmp_path)

    def fail():
        raise OSError("no")

    for _ in range(2):
        with pytest.raises(OSError, match="no"):
            await disk.sync(fail)
        await places(disk, 0, 200)
    disk.close()
