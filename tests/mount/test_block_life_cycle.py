"""Snapshots, growth, deletion and fences of mounted block volumes."""

# ruff: noqa: F811 - the imported fixture

import contextlib
import fcntl
import os
import re
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from dfs.block import freezing, growth, holding, lifetime, trimming
from dfs.block.stack import stack_at
from dfs.system.command_line import command_line
from dfs.system.progress import with_descendants
from tests.support.clusters.block_volumes import (
    blocks,  # noqa: F401 - a fixture
    image_mount_of,
    supervisor_of,
)
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.mount,
    pytest.mark.full,
    pytest.mark.needs("loop", "mkfs.ext4", "mkfs.xfs"),
]

MIB = 1 << 20


def send_signal(processes, number):
    for pid in processes:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def size_of(target):
    usage = os.statvfs(target)
    return usage.f_blocks * usage.f_frsize


def image_of(target):
    return image_mount_of(target) / "image"


def write_synced(path, data):
    with path.open("wb", buffering=0) as file:
        file.write(data)
        os.fsync(file)


def run(*command):
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def is_upkeep(pid):
    return b"dfs.block.upkeep" in command_line(pid)


def parent_of(pid):
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def test_a_snapshot_is_clean_and_has_unsynced_files(blocks):
    volume = blocks.create()
    target = blocks.mount(volume)
    (target / "file").write_text("unsynced")
    blocks.cluster.dfs("snapshot", "create", volume, "s")
    with pytest.raises(subprocess.CalledProcessError):  # A write would hang instead of failing.
        run("fsfreeze", "--unfreeze", target)
    write_synced(target / "later", b"thawed")
    blocks.cluster.dfs("volume", "clone", "--snapshot", "s", volume, f"{volume}-clone")
    device = blocks.mount(f"{volume}-clone", "--device") / "device"
    assert "needs_recovery" not in run("dumpe2fs", "-h", device)
    assert run("debugfs", "-R", "cat file", device) == "unsynced"


@pytest.mark.parametrize(("fs_type", "name"), [("xfs", "file"), ("raw", "device")])
def test_a_clone_has_unsynced_writes(blocks, fs_type, name):
    volume = blocks.create(fs_type)
    with (blocks.mount(volume) / name).open("wb", buffering=0) as file:
        file.write(b"unsynced")
        blocks.cluster.dfs("volume", "clone", volume, f"{volume}-clone")
    with (blocks.mount(f"{volume}-clone") / name).open("rb") as file:
        assert file.read(8) == b"unsynced"


def test_an_encrypted_volume_is_sent_as_a_block_volume(blocks, tmp_path, monkeypatch):
    key = tmp_path / "key"
    key.touch(0o600)
    key.write_text(os.urandom(32).hex())
    monkeypatch.setitem(blocks.cluster.env, "DFS_KEY_FILE", str(key))
    dfs = blocks.cluster.dfs
    dfs("volume", "create", "--block", "64M", "--encrypt", "sealed-block")
    (blocks.mount("sealed-block") / "file").write_text("an unsynced secret")
    dfs("send", "sealed-block", "-o", tmp_path / "stream")
    dfs("receive", "received-block", "-i", tmp_path / "stream")
    assert (blocks.mount("received-block") / "file").read_text() == "an unsynced secret"


def test_a_restored_backup_is_a_block_volume_with_the_unsynced_files(blocks, tmp_path):
    dfs = blocks.cluster.dfs
    volume = blocks.create(size="64M")
    (blocks.mount(volume) / "file").write_text("unsynced")
    (store := tmp_path / "backups").mkdir()
    dfs("backup", "add", volume, "--to", store)
    dfs("backup", "run", volume)
    dfs("backup", "restore", volume, f"{volume}-restored", "--from", store)
    dfs("backup", "remove", volume)
    assert (blocks.mount(f"{volume}-restored") / "file").read_text() == "unsynced"


@pytest.mark.parametrize("victims", ["child", "mount", "child and mount"])
def test_a_freeze_ends_whichever_process_dies(blocks, victims):
    volume = blocks.create(size="64M")
    target = blocks.mount(volume)
    supervisor = supervisor_of(target)

    def holder():
        for pid in filter(is_upkeep, with_descendants([supervisor])):
            with contextlib.suppress(OSError):
                if re.search("select|poll", Path(f"/proc/{pid}/wchan").read_text()):
                    return pid
        return None

    with ThreadPoolExecutor() as pool:
        for _ in range(10):  # A freeze is short, so the search can miss it.
            request = pool.submit(blocks.cluster.dfs, "snapshot", "create", volume, check=False)
            while not (child := holder()) and not request.done():
                time.sleep(0.002)
            if child:
                break
        for name, pid in (("child", child), ("mount", parent_of(child))):
            if name in victims:
                os.kill(pid, signal.SIGKILL)
        try:
            pool.submit(write_synced, target / "file", b"thawed").result(timeout=60)
        finally:
            freezing.thaw(stack_at(target))


def test_a_frozen_stack_without_processes_is_removed(blocks):
    target = blocks.mount(blocks.create(size="64M"))
    stack = stack_at(target)
    processes = with_descendants([supervisor_of(target)])
    run("fsfreeze", "--freeze", target)
    send_signal(processes, signal.SIGKILL)
    wait_until(lambda: lifetime.has_failed(stack))
    blocks.cluster.dfs("umount", target, check=False)
    wait_until(lambda: not stack.is_attached())


def test_xfs_grows_online_and_finishes_an_interrupted_growth(blocks):
    volume = blocks.create("xfs")
    target = blocks.mount(volume)
    blocks.cluster.dfs("volume", "set", "--quota-bytes", "1G", volume)
    wait_until(lambda: size_of(target) > 900 * MIB)
    assert growth.grow(image_of(target), at_least=1024 * MIB) == 1024 * MIB
    os.truncate(image_of(target), 2048 * MIB)  # the first step of a growth
    blocks.cluster.dfs("mount", "--upgrade", volume, target)
    wait_until(lambda: size_of(target) > 1900 * MIB)


def test_a_raw_device_grows_online(blocks):
    volume = blocks.create("raw")
    with (blocks.mount(volume) / "device").open("rb", buffering=0) as device:
        blocks.cluster.dfs("volume", "set", "--quota-bytes", "1G", volume)
        wait_until(lambda: device.seek(0, os.SEEK_END) == 1024 * MIB)


def test_ext4_without_a_free_inode_has_grown_by_the_next_mount(blocks):
    volume = blocks.create(size="16M")
    target = blocks.mount(volume)
    data = os.urandom(MIB)
    (target / "file").write_bytes(data)
    for number in range(os.statvfs(target).f_ffree):
        (target / str(number)).touch()
    blocks.cluster.dfs("volume", "set", "--quota-bytes", "1G", volume)
    with contextlib.suppress(growth.GrowthRefused):
        growth.grow(image_of(target), at_least=1024 * MIB)
    wait_until(lambda: not any(map(is_upkeep, with_descendants([supervisor_of(target)]))))
    (image_mount_of(target) / growth.GROWING_IMAGE).write_text("left by a crash")
    blocks.cluster.dfs("umount", target)
    target = blocks.mount(volume)
    assert size_of(target) > 900 * MIB
    assert (target / "file").read_bytes() == data
    assert not (target / "lost+found").exists()
    assert list(image_mount_of(target).iterdir()) == [image_of(target)]
    assert image_of(target).stat().st_blocks * 512 < 100 * MIB


@pytest.mark.parametrize(("fs_type", "discards"), [("ext4", True), ("xfs", True), ("ext4", False)])
def test_a_deleted_file_gives_its_space_back(blocks, fs_type, discards):
    target = blocks.mount(blocks.create(fs_type))
    write_synced(target / "file", b"x" * 8 * MIB)
    before = image_of(target).stat().st_blocks
    if not discards:  # as if a crash had lost them
        run("mount", "-o", "remount,nodiscard", target)
    (target / "file").unlink()

    def is_freed():
        run("sync", "--file-system", target)  # XFS deletes in the background.
        if not discards:
            trimming.trim(stack_at(target))
        return (before - image_of(target).stat().st_blocks) * 512 > 7 * MIB

    wait_until(is_freed)
    trimming.trim(stack_at(target))


def test_an_unmount_during_a_trim_never_leaves_the_file_system_in_use(blocks, monkeypatch):
    def unmount_meanwhile(*arguments, ioctl=fcntl.ioctl):
        statuses.append(subprocess.run(["umount", target], check=False).returncode)
        return ioctl(*arguments)

    target = blocks.mount(blocks.create(size="3G"))
    statuses = []
    monkeypatch.setattr(trimming, "fcntl", SimpleNamespace(ioctl=unmount_meanwhile))
    monkeypatch.setattr(trimming, "TURN", 0)
    trimming.trim(stack_at(target))
    assert list(map(bool, statuses)) == [True] * 3


def test_an_exported_image_has_the_unsynced_files(blocks, tmp_path):
    dfs = blocks.cluster.dfs
    volume = blocks.create(size="32M")
    target = blocks.mount(volume)
    for command in "get", "sync":
        (target / command).write_text("unsynced")
        dfs(command, f"{volume}:/image", image := tmp_path / command)
        shown = subprocess.check_output(["debugfs", "-R", f"cat {command}", image], text=True)
        assert shown == "unsynced"
    assert "reading" not in dfs("snapshot", "list", volume).stdout


def test_an_export_warns_of_a_mount_that_does_not_answer(blocks, tmp_path):
    volume = blocks.create(size="32M")
    processes = with_descendants([supervisor_of(blocks.mount(volume))])
    try:
        send_signal(processes, signal.SIGSTOP)
        exported = blocks.cluster.dfs("get", f"{volume}:/image", tmp_path / "image")
    finally:
        send_signal(processes, signal.SIGCONT)
    assert "did not sync in time" in exported.stderr


def test_a_user_exports_an_image_only_while_it_is_not_mounted(blocks, tmp_path):
    dfs = blocks.cluster.dfs
    volume = blocks.create(size="32M")
    target = blocks.mount(volume)
    dfs("user", "add", "exporter", "--grant", f"{volume}:ro", "-o", user := tmp_path / "user.dfs")
    export = "--cluster", user, "get", f"{volume}:/image", tmp_path / "image"
    assert "has a writer" in blocks.cluster.refused(*export)
    dfs("umount", target)
    dfs(*export)
    assert (tmp_path / "image").stat().st_size == 32 * MIB


def test_a_rolled_back_mount_writes_nothing_more(blocks):
    volume = blocks.create(size="64M")
    target = blocks.mount(volume)
    (target / "file").write_text("old")
    blocks.cluster.dfs("snapshot", "create", volume, "s")
    write_synced(target / "file", b"new")
    blocks.cluster.dfs("snapshot", "rollback", "--force", volume, "s")
    for _ in range(2):
        with pytest.raises(OSError, match=r"Input/output error|Read-only"):
            write_synced(target / "file", b"late")
    assert (blocks.mount(volume) / "file").read_text() == "old"


@pytest.mark.parametrize("fs_type", ["ext4", "raw"])
def test_a_plain_umount_ends_the_image_mount(blocks, fs_type):
    target = blocks.mount(blocks.create(fs_type, "64M"))
    supervisor = supervisor_of(target)
    run("umount", target)
    wait_until(lambda: not any(command_line(supervisor)))


def holders_of(stack):
    def has_device(pid):
        with contextlib.suppress(OSError):  # The process has ended.
            return any(str(fd.readlink()) == stack.loop.path for fd in pid.glob("fd/*"))

    heads = (p for p in Path("/proc").glob("[0-9]*") if command_line(int(p.name))[:1] == [b"head"])
    return [int(pid.name) for pid in heads if has_device(pid)]


def test_a_raw_device_stays_attached_for_as_long_as_a_mount_has_its_node(blocks):
    volume = blocks.create("raw", "16M")
    target = blocks.mount(volume)
    stack = stack_at(target)
    run("losetup", "--detach", stack.loop.path)
    assert stack.is_attached()
    wait_until(lambda: stack.loop.setting("autoclear") == 0)

    (holder,) = holders_of(stack)
    os.kill(holder, signal.SIGKILL)  # as the end of the mount's container does
    wait_until(lambda: holders_of(stack) not in ([], [holder]))
    depth = stack.loop.sysfs / "queue/nr_requests"
    depth.write_text("64")  # as after a mount by release 0.6
    blocks.cluster.dfs("mount", "--upgrade", volume, target)
    wait_until(lambda: depth.read_text() == "32\n")
    holding.hold_again(stack)
    assert len(holders_of(stack)) == 1

    bound = blocks.directory()
    run("mount", "--bind", target, bound)
    run("umount", target)
    run("losetup", "--detach", stack.loop.path)
    write_synced(bound / "device", b"still here")
    assert image_of(bound).read_bytes().startswith(b"still here")
    supervisor = supervisor_of(bound)
    run("umount", bound)
    wait_until(lambda: not any(command_line(supervisor)))
    assert not stack.is_attached()


def test_health_reports_a_full_file_system_until_it_has_room(blocks):
    def is_reported():
        lines = blocks.cluster.dfs("health", check=False).stdout.splitlines()
        return any(f"{volume}: mount {target}" in line for line in lines)

    volume = blocks.create(size="32M")
    target = blocks.mount(volume)
    assert subprocess.run(["fallocate", "-l", "32M", target / "file"], check=False).returncode
    run("sync", "--file-system", target)
    wait_until(is_reported)
    (target / "file").unlink()
    run("sync", "--file-system", target)
    wait_until(lambda: not is_reported())
