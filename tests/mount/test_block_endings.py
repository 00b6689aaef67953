"""The end of a block volume's mount stores what the kernel has cached, or reports the loss."""

# ruff: noqa: F811 - the imported fixture

import contextlib
import fcntl
import os
import signal
import struct
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dfs.block.stack import stack_at
from dfs.system import linux
from dfs.system.vfs.mountinfo import fuse_connection
from tests.support.clusters.block_volumes import blocks, supervisor_of  # noqa: F401
from tests.support.clusters.localcluster import wait_gone
from tests.support.hosts.namespaces import forgets

pytestmark = [pytest.mark.mount, pytest.mark.full, pytest.mark.needs("loop", "mkfs.ext4")]
FILE_SYSTEMS = ["ext4", pytest.param("xfs", marks=pytest.mark.needs("mkfs.xfs"))]
PAGE = b"precious" * 512
SHUTDOWN, WITHOUT_FLUSH = 0x8004587D, 2
# With this `sitecustomize`, a few hundred writes outlast the timeout, as gigabytes otherwise do.
SLOW_MOUNT = """
import sys
if "--image" in sys.orig_argv:
    import trio
    from dfs.fuse import ending
    from dfs.fuse.image.handlers import ImageOperations

    async def slowly(*arguments, persist=ImageOperations._persist, turn=trio.Lock()):
        async with turn:
            await trio.sleep(0.05)
        return await persist(*arguments)

    ImageOperations.write_nowait = lambda *_: False  # Only the general path can wait.
    ImageOperations._persist = slowly
    ending.FLUSH_TIMEOUT = 4.0
"""
# With this one, a background task fails while a write waits, once the file `crash` exists.
CRASHING_MOUNT = """
import sys
if "--image" in sys.orig_argv:
    import pathlib, trio
    from dfs.fuse.image.handlers import ImageOperations

    trigger = pathlib.Path(__file__).with_name("crash")
    waiting = trio.Event()

    async def wait(*arguments, change=ImageOperations._change):
        if trigger.exists():
            trigger.unlink()
            waiting.set()
            await trio.sleep_forever()
        return await change(*arguments)

    async def crash(_):
        await waiting.wait()
        raise MemoryError

    ImageOperations.write_nowait = lambda *_: False  # Only the general path can wait.
    ImageOperations._change = wait
    ImageOperations.limit_refusals = crash
"""


@pytest.mark.parametrize("fs_type", FILE_SYSTEMS)
def test_a_detached_file_system_is_written_out_for_a_snapshot_and_on_sigterm(blocks, fs_type):
    volume = blocks.create(fs_type)
    target = blocks.mount(volume)
    supervisor = supervisor_of(target)
    with (target / "file").open("wb", buffering=0) as file:
        blocks.cluster.dfs("umount", "--lazy", target)
        file.write(PAGE)
        blocks.cluster.dfs("snapshot", "create", volume, "detached")
        file.write(PAGE)
        os.kill(supervisor, signal.SIGTERM)
        wait_gone(supervisor)
    assert (blocks.mount(volume) / "file").read_bytes() == 2 * PAGE
    assert (blocks.mount(volume, "--at", "detached") / "file").read_bytes() == PAGE


@pytest.mark.parametrize("fs_type", FILE_SYSTEMS)
def test_a_forced_unmount_stores_every_write_that_has_succeeded(blocks, fs_type):
    def append(file):
        written = 0
        with contextlib.suppress(OSError, ValueError):  # It has failed, or was closed.
            while True:
                written += file.write(b"x")
                time.sleep(0.005)
        return written

    volume = blocks.create(fs_type)
    target = blocks.mount(volume)
    with ThreadPoolExecutor() as pool, (target / "file").open("wb", buffering=0) as file:
        writer = pool.submit(append, file)
        blocks.cluster.dfs("umount", "--force", target)
    assert (blocks.mount(volume) / "file").stat().st_size == writer.result()


def test_a_write_out_may_take_longer_than_its_timeout(blocks, tmp_path, monkeypatch):
    volume = blocks.create("raw")
    (tmp_path / "sitecustomize.py").write_text(SLOW_MOUNT)
    with monkeypatch.context() as patch:
        patch.setitem(blocks.cluster.env, "PYTHONPATH", str(tmp_path))
        target = blocks.mount(volume)
    offsets = range(0, 600 * len(PAGE), 2 * len(PAGE))
    with (target / "device").open("wb", buffering=0) as device:
        for offset in offsets:
            os.pwrite(device.fileno(), PAGE, offset)
        blocks.cluster.dfs("umount", "--force", target)
    with (blocks.mount(volume) / "device").open("rb") as device:
        assert device.read(offsets.stop).count(PAGE) == len(offsets)


def test_a_crashing_process_leaves_its_writes_to_the_next_one(blocks, tmp_path, monkeypatch):
    volume = blocks.create("raw", size="1M")
    (tmp_path / "sitecustomize.py").write_text(CRASHING_MOUNT)
    with monkeypatch.context() as patch:
        patch.setitem(blocks.cluster.env, "PYTHONPATH", str(tmp_path))
        target = blocks.mount(volume)
    (tmp_path / "crash").touch()
    with stack_at(target).opened(os.O_RDWR) as device:
        os.write(device, PAGE)
        os.fsync(device)
    assert not (tmp_path / "crash").exists()
    assert blocks.cluster.dfs("cat", f"{volume}:/image").stdout[:8] == "precious"


def test_an_unmount_flushes_a_device_that_stays_in_use(blocks):
    volume = blocks.create("raw", size="1M")
    target = blocks.mount(volume)
    supervisor = supervisor_of(target)
    with stack_at(target).opened(os.O_RDWR) as device:
        os.write(device, PAGE)
        assert "stays in use" in blocks.cluster.dfs("umount", target).stderr
        assert blocks.cluster.dfs("cat", f"{volume}:/image").stdout[:8] == "precious"
    wait_gone(supervisor)


@pytest.mark.parametrize("fs_type", FILE_SYSTEMS)
def test_a_file_system_that_the_kernel_has_stopped_is_reported_and_replaced(blocks, fs_type):
    def stop():
        with (target / "file").open("wb", buffering=0) as file:
            file.write(PAGE)
            if fs_type == "xfs":
                fcntl.ioctl(file, SHUTDOWN, struct.pack("I", WITHOUT_FLUSH))
            else:
                Path("/sys/fs/ext4", stack_at(target).loop.name, "trigger_fs_error").write_text("x")

    volume = blocks.create(fs_type)
    target = blocks.mount(volume)
    stop()
    assert f"{target} has failed" in blocks.cluster.dfs("doctor", check=False).stdout
    blocks.cluster.dfs("mount", volume, target)
    stop()
    assert "are lost" in blocks.cluster.dfs("umount", target, check=False).stderr
    assert stack_at(target) is None


def test_a_container_ends_although_it_has_not_unmounted(blocks):
    """The order in which the kernel kills its processes varies."""
    script = forgets() + '"$0" -m dfs.cli.main mount "$1" "$2" >&2 && date >"$2/file" && '
    script += "grep ' fuse.dfs ' /proc/self/mountinfo | tail -n 1 && read -r line"
    container = ["unshare", "--pid", "--fork", "unshare", "--mount", "--mount-proc"]
    command = [*container, "sh", "-c", script, sys.executable]
    options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "env": blocks.cluster.env}
    for _ in range(4):
        with subprocess.Popen(
            [*command, blocks.create(), blocks.directory()], **options
        ) as runtime:
            device = runtime.stdout.readline().split()[2].decode()
            control = linux.mount_detached("fusectl")
            abort = os.open(f"{fuse_connection(device)}/abort", os.O_WRONLY, dir_fd=control)
            try:
                runtime.communicate(b"\n", timeout=30)
            finally:
                os.write(abort, b"1")
                os.close(abort)
                os.close(control)
