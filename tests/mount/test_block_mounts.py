"""`dfs mount` and `dfs umount` of block volumes, on the real kernel."""

# ruff: noqa: F811 - the imported fixture

import contextlib
import errno
import json
import os
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from dfs.admin.mounting.block_mounts import IMAGE_MOUNTS
from dfs.admin.mounting.unmount import end_image_mount
from dfs.block import lifetime
from dfs.block.stack import stack_at, stack_over
from dfs.block.upper import kept_closed, opened_upper
from dfs.client.opening import open_volume
from dfs.mounts.mount_users import pids
from dfs.mounts.serving import servers_of, serving
from dfs.system.progress import with_descendants
from dfs.system.vfs.mountinfo import mounts, mounts_at
from tests.mount.fstab_machine import Machine
from tests.support.clusters.block_volumes import blocks, image_mount_of, supervisor_of  # noqa: F401
from tests.support.clusters.localcluster import LocalCluster, wait_gone
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.needs("loop", "mkfs.ext4")]
FILE_SYSTEMS = ["ext4", pytest.param("xfs", marks=pytest.mark.needs("mkfs.xfs"))]
DATA = b"precious" * 512
FILE = "device"  # With this name, a test also suits a raw volume.
DFS = "import sys; from dfs.cli.runner import run; sys.exit(run(sys.argv[1:]))"


def write_synced(target):
    with (target / FILE).open("wb", buffering=0) as file:
        file.write(DATA)
        os.fsync(file.fileno())


def has_data(target):
    with (target / FILE).open("rb") as file:
        return file.read(len(DATA)) == DATA


def refusal(blocks, *arguments):
    done = blocks.cluster.dfs(*arguments, check=False)
    assert done.returncode
    return done.stderr


def image_mounts(volume):
    ours = [mount for mount in mounts() if Path(mount.point).is_relative_to(IMAGE_MOUNTS)]
    return [mount for mount in ours if mount.source == f"dfs:{volume}"]


def run_patched(blocks, patch, *arguments):
    """Run a dfs command after some Python statements."""
    command = [sys.executable, "-c", f"{patch}\n{DFS}", *arguments]
    return subprocess.run(
        command, env=blocks.cluster.env, capture_output=True, text=True, check=False
    )


def run_killed_at(blocks, step, *arguments):
    module = step.rpartition(".")[0]
    patch = f"import os, {module}; {step} = lambda *a, **k: os.kill(os.getpid(), 9)"
    assert run_patched(blocks, patch, *arguments).returncode == -signal.SIGKILL


def test_a_block_volume_keeps_its_files_and_its_unmount_leaves_nothing(blocks):
    blocks.cluster.dfs("volume", "create", "--block", "64M", "first-block")
    target = blocks.mount("first-block")
    (mount,) = mounts_at(target)
    assert (mount.kind, mount.options) == ("ext4", "rw,nosuid,nodev,relatime")
    assert not list(target.iterdir())
    (target / FILE).write_bytes(DATA)
    image = image_mount_of(target)
    assert image.parent.stat().st_mode & 0o777 == 0o700
    blocks.cluster.umount(target)
    assert not (mounts_at(target))
    assert not (serving(image))
    assert not (image.parent.exists())
    assert has_data(blocks.mount("first-block", "--read-only"))


@pytest.mark.full
@pytest.mark.parametrize("fs_type", FILE_SYSTEMS)
def test_a_state_with_a_dirty_journal_is_mounted_beside_its_origin(blocks, fs_type):
    volume = blocks.create(fs_type, owner=(1000, 1001))
    target = blocks.mount(volume)
    write_synced(target)
    supervisor = supervisor_of(target)
    # Without its mount process, the file system cannot clean its journal.
    with (target / FILE).open("rb"):
        kill_supervisor(supervisor)
        blocks.cluster.dfs("mount", "--device", volume, target)
    blocks.cluster.umount(target)
    blocks.cluster.dfs("snapshot", "create", volume, "dirty")
    (blocks.mount(volume) / FILE).unlink()
    past = blocks.mount(volume, "--at", "dirty")
    assert has_data(past)
    assert (past.stat().st_uid, past.stat().st_gid) == (1000, 1001)
    with pytest.raises(OSError, match="Read-only"):
        write_synced(past)
    subprocess.run(["mount", "-o", "remount,rw", past], check=False)
    with pytest.raises(OSError, match=r"Read-only|Input/output"):
        write_synced(past)


def kill_supervisor(pid):
    processes = [pid, *servers_of(pid)]
    os.kill(pid, signal.SIGKILL)
    for process in processes:
        wait_gone(process)


@pytest.mark.parametrize("command", ["umount", pytest.param("sync", marks=pytest.mark.full)])
def test_the_cached_writes_of_a_raw_device_are_stored_by(blocks, command):
    volume = blocks.create("raw", "16M")
    target = blocks.mount(volume)
    supervisor = supervisor_of(target)
    stack = stack_at(target)
    (image,) = image_mounts(volume)
    assert os.listdir(target) == ["device"]
    with (target / "device").open("r+b") as device:
        device.write(b"written by dd" * 100_000)
    subprocess.run(["umount", target] if command == "umount" else ["sync"], check=True)
    with contextlib.suppress(ProcessLookupError):  # It ends soon after an unmount.
        kill_supervisor(supervisor)
    if command == "umount":  # No target leads to the dead stack any more.
        lifetime.release(stack)
        end_image_mount(Path(image.point))
    stored = blocks.directory() / "image"
    blocks.cluster.dfs("get", f"{volume}:/image", stored)
    assert stored.read_bytes().startswith(b"written by dd" * 100_000)


@pytest.mark.full
@pytest.mark.parametrize("fs_type", ["ext4", "raw"])
def test_after_a_kill_of_the_supervisor_the_next_command_cleans_up(blocks, fs_type):
    volume = blocks.create(fs_type)
    target = blocks.mount(volume)
    write_synced(target)
    old = stack_at(target)
    kill_supervisor(supervisor_of(target))
    assert f"the device of {target} has failed" in blocks.cluster.dfs("doctor", check=False).stdout
    blocks.cluster.dfs("mount", volume, target)
    assert has_data(target)
    assert len(mounts_at(target)) == len(image_mounts(volume)) == 1
    assert not old.is_attached()
    new = stack_at(target)
    kill_supervisor(supervisor_of(target))
    assert "its device had failed" in refusal(blocks, "umount", target)
    assert not (new.is_attached())
    assert not (mounts_at(target))
    assert not (image_mounts(volume))


@pytest.mark.full
@pytest.mark.parametrize(
    ("fs_type", "step"),
    [
        ("ext4", "dfs.admin.mounting.mounts._wait_ready"),
        ("ext4", "dfs.block.building.make_file_system"),
        ("ext4", "os.fchown"),
        ("ext4", "dfs.system.linux.mount"),
        ("raw", "dfs.system.linux.attach_mount"),
    ],
)
def test_a_killed_mount_command_does_not_hinder_the_next(blocks, fs_type, step):
    volume = blocks.create(fs_type)
    target = blocks.directory()
    run_killed_at(blocks, step, "mount", volume, target)
    wait_until(lambda: not any(stack_over(image.device) for image in image_mounts(volume)))
    blocks.cluster.dfs("mount", volume, target)
    write_synced(target)
    assert os.listdir(target) == [FILE]
    assert len(mounts_at(target)) == len(image_mounts(volume)) == 1


@pytest.mark.full
@pytest.mark.parametrize("fs_type", ["ext4", "raw"])
def test_a_killed_umount_command_leaves_nothing(blocks, fs_type):
    target = blocks.mount(blocks.create(fs_type))
    supervisor = supervisor_of(target)
    stack = stack_at(target)
    run_killed_at(blocks, "dfs.block.lifetime.release", "umount", target)
    wait_gone(supervisor)
    assert not stack.is_attached()


@pytest.mark.full
@pytest.mark.parametrize("fs_type", FILE_SYSTEMS)
def test_a_damaged_superblock_is_not_formatted_and_can_be_repaired(blocks, fs_type):
    volume = blocks.create(fs_type)
    target = blocks.mount(volume)
    write_synced(target)
    blocks.cluster.umount(target)
    blocks.cluster.dfs("mount", "--device", volume, target)
    (target / "device").write_bytes(bytes(4096))
    blocks.cluster.umount(target)
    assert f"dfs mount --device {volume}" in refusal(blocks, "mount", volume, target)
    assert not image_mounts(volume)
    blocks.cluster.dfs("mount", "--device", volume, target)
    repair = ["e2fsck", "-fy"] if fs_type == "ext4" else ["xfs_repair"]
    assert subprocess.run([*repair, target / "device"], check=False).returncode in (0, 1)
    blocks.cluster.umount(target)
    assert has_data(blocks.mount(volume))


@pytest.mark.full
def test_an_image_that_cannot_be_opened_or_was_renamed_is_not_formatted(blocks):
    volume = blocks.create()
    target = blocks.mount(volume)
    write_synced(target)
    blocks.cluster.umount(target)
    patch = f"""
import os
def failing(path, *arguments, real=os.open, **options):
    if path == "image":
        raise OSError({errno.EIO}, "unreadable")
    return real(path, *arguments, **options)
os.open = failing"""
    assert "unreadable" in run_patched(blocks, patch, "mount", volume, target).stderr

    async def rename(cluster, old, new):
        async with open_volume(cluster, volume, image=True) as opened:
            await opened.rename(old, new)

    blocks.cluster.ask(lambda cluster: rename(cluster, "/image", "/moved"))
    assert "is not formatted" in refusal(blocks, "mount", volume, target)
    blocks.cluster.ask(lambda cluster: rename(cluster, "/moved", "/image"))
    assert has_data(blocks.mount(volume))


@pytest.mark.full
def test_a_volume_that_has_lost_its_image_is_not_formatted(blocks):
    async def remove(cluster):
        async with open_volume(cluster, volume, image=True) as opened:
            await opened.remove("/image")

    volume = blocks.create(size="16M")
    target = blocks.mount(volume)
    assert f"mount {target}" in blocks.cluster.dfs("client", "list").stdout
    blocks.cluster.umount(target)
    blocks.cluster.ask(remove)
    assert "is not formatted" in refusal(blocks, "mount", volume, target)


@pytest.mark.full
@pytest.mark.parametrize("fs_type", ["ext4", "raw"])
@pytest.mark.parametrize("how", ["--lazy", "--force"])
def test_a_busy_volume_keeps_its_unsynced_writes(blocks, fs_type, how):
    volume = blocks.create(fs_type)
    target = blocks.mount(volume)
    supervisor = supervisor_of(target)
    stack = stack_at(target)
    with (target / FILE).open("wb", buffering=0) as file:
        file.write(DATA)
        assert f"is busy: process {os.getpid()}" in refusal(blocks, "umount", target)
        blocks.cluster.dfs("umount", how, target)
        assert not mounts_at(target)
    wait_until(lambda: not stack.is_attached())
    wait_gone(supervisor)
    assert has_data(blocks.mount(volume))


def test_an_unmount_waits_for_the_upkeep_of_the_mount(blocks):
    """A new mount process thaws and grows the target, so an unmount after an upgrade meets that."""
    target = blocks.mount(blocks.create(size="64M"))
    stack = stack_at(target)
    servers = set(with_descendants([supervisor_of(target)]))

    def is_waiting():
        others = set(pids()) - servers - {os.getpid()}
        return any(has_open(pid, stack.loop.path) for pid in others)

    with ThreadPoolExecutor() as pool:
        with opened_upper(stack):
            unmount = pool.submit(blocks.cluster.umount, target)
            wait_until(lambda: unmount.done() or is_waiting())
            assert not wait([unmount], timeout=1).done
        unmount.result()
    assert not mounts_at(target)


def has_open(pid, path):
    with contextlib.suppress(OSError):  # The process has ended, or closed a descriptor.
        return any(str(fd.readlink()) == path for fd in Path(f"/proc/{pid}/fd").iterdir())
    return False


def test_upkeep_waits_for_an_unmount_and_then_finds_no_file_system(blocks):
    target = blocks.mount(blocks.create(size="64M"))
    stack = stack_at(target)
    supervisor = supervisor_of(target)

    def find_upper():
        with opened_upper(stack) as upper:
            return upper

    with ThreadPoolExecutor() as pool:
        with kept_closed(stack, lambda: False):
            upper = pool.submit(find_upper)
            assert not wait([upper], timeout=0.2).done
            subprocess.run(["umount", target], check=True)
        assert upper.result() is None
    wait_gone(supervisor)  # The end of the cluster would leave its image mount behind.


@contextlib.contextmanager
def namespace_with(target):
    """Keep a copy of one volume's mounts in another namespace."""
    ours = (str(target), str(image_mount_of(target)))
    others = [m.point for m in mounts() if m.kind == "fuse.dfs" or stack_at(m.point)]
    script = 'for point; do umount -cil "$point"; done; echo; exec cat'
    command = ["unshare", "--mount", "sh", "-c", script, "-", *set(others).difference(ours)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        holder.stdout.readline()
        yield Path(f"/proc/{holder.pid}/root{target}")


@pytest.mark.full
@pytest.mark.parametrize("fs_type", ["ext4", "raw"])
def test_a_copy_in_another_namespace_keeps_working_until_it_ends(blocks, fs_type):
    target = blocks.mount(blocks.create(fs_type))
    supervisor = supervisor_of(target)
    with namespace_with(target) as copy:
        assert "mounted elsewhere" in blocks.cluster.dfs("umount", target).stderr
        write_synced(copy)
    wait_gone(supervisor)


@pytest.mark.full
def test_a_front_end_that_does_not_know_the_type_cannot_show_the_image(blocks):
    unaware = "import dfs.client.volumes.block_access as b; b.fs_type_of = lambda params: ''"
    done = run_patched(blocks, unaware, "mount", "--read-only", blocks.create(), blocks.directory())
    assert "is a block volume of type ext4" in done.stderr


@pytest.mark.full
def test_what_would_harm_the_image_is_refused_with_the_reason(blocks):
    volume = blocks.create()
    other = blocks.directory()
    assert "never been mounted" in refusal(blocks, "mount", "--read-only", volume, other)
    assert "is a block volume" in refusal(blocks, "put", __file__, f"{volume}:/image")
    assert "is a block volume" in refusal(blocks, "rm", f"{volume}:/image")
    assert "cannot shrink" in refusal(blocks, "volume", "set", "--quota-bytes", "400M", volume)
    assert "needs a size" in refusal(blocks, "volume", "set", "--quota-bytes", "none", volume)
    assert "needs a size" in refusal(blocks, "volume", "create", "--block", "1M", "tiny")
    assert "mount --bind" in refusal(blocks, "mount", f"{volume}:/a", other)
    as_user = "import os; os.geteuid = lambda: 1000"
    assert "only root" in run_patched(blocks, as_user, "mount", volume, other).stderr
    blocks.cluster.dfs("volume", "set", "--copies", "2", volume)
    target = blocks.mount(volume)
    assert "only one writer" in refusal(blocks, "mount", volume, other)
    write_synced(target)
    assert "ext4, 512" in blocks.cluster.dfs("volume", "info", volume).stdout
    assert "ext4" in blocks.cluster.dfs("volume", "list").stdout
    assert json.loads(blocks.cluster.dfs("snapshot", "list", "--json", volume).stdout) == []


@pytest.mark.full
def test_a_foreground_mount_reports_readiness_upgrades_and_writes_out_on_sigterm(blocks):
    volume = blocks.create()
    target = blocks.directory()
    command = [sys.executable, "-c", DFS, "mount", "--foreground", "--noexec", f"{volume}:", target]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0dfs-block-{os.getpid()}")
        systemd.settimeout(90)
        env = {**blocks.cluster.env, "NOTIFY_SOCKET": f"@dfs-block-{os.getpid()}"}
        process = subprocess.Popen(command, env=env)
        assert systemd.recv(4096).startswith(b"READY=1")
    assert "noexec" in mounts_at(target)[0].options
    blocks.cluster.dfs("mount", "--upgrade", volume, target)
    (target / FILE).write_bytes(DATA)
    process.terminate()
    assert process.wait(90) == 0
    assert not (mounts_at(target))
    assert not (image_mounts(volume))
    assert has_data(blocks.mount(volume))


@pytest.mark.full
def test_an_fstab_entry_works_where_dev_has_no_loop_nodes(blocks, tmp_path):
    volume = blocks.create()
    target = blocks.directory()
    machine = Machine(tmp_path, blocks.cluster.env)
    cluster_file = blocks.cluster.dir / "cluster.json"
    machine.fstab.write_text(f"{volume} {target} dfs cluster={cluster_file},_netdev 0 0\n")
    dev = tmp_path / "dev"
    try:
        machine.run("mount", "--mkdir", "-t", "tmpfs", "dev", dev)
        machine.run("cp", "-a", "/dev/null", "/dev/fuse", "/dev/urandom", dev)
        machine.run("mount", "--move", dev, "/dev")
        for _ in range(2):
            machine.run("mount", "-a")
            machine.run("mount", "-a")
            assert machine.run("findmnt", "-no", "FSTYPE", target) == "ext4"
            machine.run("umount", target)
    finally:
        blocks.cluster.dfs("mount-point", "release", target)
        machine.close()


@pytest.mark.full
def test_cluster_down_writes_out_a_busy_block_volume(tmp_path):
    cluster = LocalCluster(tmp_path).init().up()
    try:
        cluster.dfs("volume", "create", "--block", "64M", "disk")
        target = cluster.mount("disk", tmp_path / "target")
        with (target / FILE).open("wb", buffering=0) as file:
            file.write(DATA)
            cluster.down()
        assert not mounts_at(target)
        cluster.up()
        assert has_data(cluster.mount("disk", target))
        cluster.umount(target)
    finally:
        cluster.destroy()
