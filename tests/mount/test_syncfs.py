"""sync(2), syncfs(2) and unmounts wait for durability, and a mount leaves no loop device behind.

With the flag `block-only`, a mount depends on its dirty block alone, as on Linux 6.1. Every `sync`
of the machine waits for these mounts, so no test keeps one unresponsive for long.
"""

import errno
import mmap
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from pathlib import Path

import pytest

from dfs.mounts.serving import servers_of, serving
from dfs.system import linux
from dfs.system.vfs import loop
from dfs.system.vfs.mountinfo import mounts, mounts_at
from tests.mount.differential import call, raises
from tests.support.hosts.namespaces import forgets
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.mount,
    pytest.mark.needs("loop"),
    pytest.mark.kernel_transport("only this transport has the sync barrier"),
]
EVERY_KERNEL = pytest.mark.parametrize(
    "flags", [["block-only"], pytest.param([], marks=pytest.mark.full)], ids=["block", "requests"]
)


def loop_of(path, pid="self"):
    (device,) = [mount.device for mount in mounts(pid) if mount.point == str(path)]
    return loop.LoopDevice(Path("/sys/dev/block", device).resolve().name)


@contextmanager
def ending(path, pid="self"):
    """Check that the block frees the mount's loop device, which another test may then get."""
    device = loop_of(path, pid)
    generation = (device.sysfs / "loop").stat().st_ino

    def is_free():
        try:
            return (device.sysfs / "loop").stat().st_ino != generation
        except FileNotFoundError:
            return True

    yield
    wait_until(is_free, what="the loop device is free")


@contextmanager
def opened(directory):
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def still_waiting(*calls):
    return not wait(calls, timeout=0.3).done


@EVERY_KERNEL
def test_syncfs_succeeds_only_when_the_data_is_stored(mount, flags):
    m = mount("impatient", *flags)
    (there,) = mounts_at(m.path)
    assert there.source == "dfs:fake"
    with (m.path / "f").open("w+b", buffering=0) as f:
        m.other("break")
        f.write(b"\1" * 50_000)
        raises(errno.EIO, call, "syncfs", f.fileno())
        m.other("repair")
        os.fsync(f.fileno())
        assert m.other("sum", "f") == "50000"


@pytest.mark.full
@EVERY_KERNEL
def test_each_syncfs_stores_the_dirty_pages_of_mappings(mount, flags):
    m = mount("hard", *flags)
    with (m.path / "f").open("w+b", buffering=0) as f:
        f.truncate(200 * 8192)
        with mmap.mmap(f.fileno(), 0) as mapped:
            for value in (2, 3):  # These are more requests than the kernel sends at a time.
                mapped[::8192] = bytes([value]) * 200
                call("syncfs", f.fileno())
                assert m.other("durable") == "True"
                assert m.other("sum", "f") == str(200 * value)


@pytest.mark.full
def test_a_call_during_the_write_back_of_the_block_waits_for_its_own_changes(mount):
    m = mount("block-only", "stepwise", "hard")
    with opened(m.path) as root, ThreadPoolExecutor() as pool:
        m.other("pause")
        first = pool.submit(linux.syncfs, root)
        wait_until(lambda: m.other("paused") == "True", what="the first call's commit")
        m.other("break")
        with (m.path / "f").open("wb", buffering=0) as f:
            f.write(b"\1" * 50_000)
            second = pool.submit(linux.syncfs, root)
            assert still_waiting(first, second)
            m.other("resume")
            assert still_waiting(second)
            m.other("repair")
            first.result()
            second.result()
            assert m.other("durable") == "True"


@pytest.mark.full
def test_a_failed_periodic_write_back_does_not_fail_a_later_syncfs(mount):
    m = mount("impatient", "block-only")
    with (m.path / "f").open("wb", buffering=0) as f, loop_of(m.path).opened() as device:
        m.other("break")
        f.write(b"\1" * 50_000)
        before = loop_of(m.path).finished_writes()
        linux.start_writeback(device)
        wait_until(lambda: loop_of(m.path).finished_writes() > before, what="the failure")
        m.other("repair")
        os.fsync(f.fileno())
        if tuple(map(int, os.uname().release.split(".")[:2])) < (6, 6):
            wait_until(lambda: loop_of(m.path).finished_writes() > before + 1, what="the recovery")
    with opened(m.path) as root:
        linux.syncfs(root)


@pytest.mark.parametrize(
    "command",
    [
        ["fusermount3", "-u"],
        pytest.param(["umount", "-ci"], marks=pytest.mark.full),
        pytest.param(["umount", "-cil"], marks=pytest.mark.full),
    ],
    ids=["fusermount3", "umount", "lazy"],
)
def test_an_unmount_waits_until_the_changes_are_stored(mount, command):
    m = mount("hard")
    with (m.path / "f").open("w+b") as f:  # The end of a mapping waits for no commit.
        f.truncate(50_000)
        mapped = mmap.mmap(f.fileno(), 0, trackfd=False)
    with ending(m.path), ThreadPoolExecutor() as pool:
        m.other("break")
        with mapped:
            mapped[:] = b"\1" * 50_000
        unmounting = pool.submit(subprocess.run, [*command, m.path], check=True)
        wait_until(lambda: not mounts_at(m.path), what="the start of the unmount")
        assert still_waiting(unmounting)
        m.other("repair")
        unmounting.result()
        assert m.line().startswith("saved")
        assert m.process.wait(20) == 0


# As udev does, another process reads the new device before the barrier is armed.
PROBED_BARRIER = """
import os, select, subprocess, trio
from dfs.fuse.barrier.device import BarrierDevice
from dfs.fuse.barrier.waiting import nothing

async def main():
    device = BarrierDevice.create()
    os.posix_fadvise(device._loop, 0, 0, os.POSIX_FADV_DONTNEED)
    probe = subprocess.Popen(["head", "-c1", f"/proc/{os.getpid()}/fd/{device._loop}"])
    select.select([device._gate], [], [])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(device.serve, nothing)
        await trio.to_thread.run_sync(probe.wait)
        nursery.cancel_scope.cancel()
    await device.disarm()
    device.close()

trio.run(main)
"""


@pytest.mark.full
def test_a_read_of_the_new_device_does_not_block_the_mount():
    assert subprocess.check_output([sys.executable, "-c", PROBED_BARRIER], timeout=60) == b"\0"


@pytest.mark.full
def test_a_hard_mount_that_is_left_as_a_bind_mount_still_waits(mount, tmp_path):
    m = mount("hard", "impatient")
    bound = tmp_path / "bound"
    bound.mkdir()
    subprocess.run(["mount", "--bind", m.path, bound], check=True)
    try:
        subprocess.run(["umount", "-ci", m.path], check=True)
        with (bound / "f").open("wb", buffering=0) as f, ThreadPoolExecutor() as pool:
            m.other("break")
            f.write(b"\1" * 50_000)
            syncing = pool.submit(linux.syncfs, f.fileno())
            has_ended = wait([syncing], timeout=3).done
            m.other("repair")
            assert not has_ended
            syncing.result()
    finally:
        subprocess.run(["umount", "-ci", bound], check=True)


@pytest.mark.full
def test_a_mount_without_a_loop_device_makes_close_durable(mount):
    m = mount("no-loop")
    assert mounts_at(m.path)[0].device.startswith("0:")
    assert m.other("durable-close") == "True"


@pytest.mark.full
def test_a_mount_whose_process_is_dead_can_be_unmounted(mount):
    m = mount()
    with ending(m.path):
        m.process.kill()
        assert subprocess.Popen(["umount", "-ci", m.path]).wait(10) == 0


@pytest.mark.full
def test_a_mount_that_is_killed_while_sync_holds_its_device_ends(mount):
    m = mount("block-only", "stepwise", "hard")
    with ending(m.path):
        m.other("pause")
        sync = subprocess.Popen(["sync"])
        wait_until(lambda: m.other("paused") == "True", what="the call's commit")
        m.process.kill()
        m.process.wait(10)
        sync.wait()
        subprocess.run(["umount", "-ci", m.path], check=True)


@pytest.mark.full
def test_a_killed_mount_that_is_alone_in_its_namespace_does_not_wait_for_itself(mount):
    m = mount(within=["unshare", "--mount", "sh", "-c", forgets() + 'exec "$@"', "sh"])
    pid = m.process.pid
    with ending(m.path, pid):
        (guard,) = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        os.killpg(int(guard), signal.SIGKILL)
        wait_until(lambda: not Path(f"/proc/{guard}/ns/mnt").exists(), what="the guard's end")
        m.process.kill()
        m.process.wait(10)


@pytest.mark.full
def test_the_barrier_outlasts_kills_and_an_upgrade_and_ends_on_a_signal(sides):
    path = sides.mount("syncfs", "--syncfs")
    (supervisor,) = serving(path)
    with ending(path):
        with loop_of(path).opened() as device, ThreadPoolExecutor() as pool:
            for step in ("kill", "upgrade", "kill"):
                if step == "upgrade":
                    sides.cluster.dfs("mount", "--upgrade", "syncfs", path)
                (server,) = servers_of(supervisor)
                (path / "f").write_text(step)
                os.kill(server, signal.SIGSTOP)
                try:
                    calls = [pool.submit(os.fsync, device) for _ in range(2)]  # as sync(2) does
                    assert still_waiting(*calls)
                finally:
                    os.kill(server, signal.SIGKILL if step == "kill" else signal.SIGCONT)
                for each in calls:
                    each.result()
        os.kill(supervisor, signal.SIGTERM)
    assert sides.cluster.dfs("cat", "syncfs:/f").stdout == "kill"


@pytest.mark.full
def test_a_forced_unmount_does_not_wait_for_a_stopped_process(sides):
    path = sides.mount("forced")
    (supervisor,) = serving(path)
    (server,) = servers_of(supervisor)
    with ending(path):
        os.kill(server, signal.SIGSTOP)
        assert subprocess.Popen(["umount", "-cif", path]).wait(30) == 0
