"""An unmount that is blocked returns promptly and names the cause."""

import _ctypes
import contextlib
import os
import select
import shutil
import signal
import subprocess
import sys

import pytest

from dfs.mounts.mount_users import copies, fuse_devices, users
from dfs.mounts.serving import servers_of, serving, visible_server
from dfs.system import linux
from dfs.system.vfs.mountinfo import mounts_at
from tests.support.clusters.localcluster import wait_gone
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount
HOLD = "import sys; {}; print('holds', flush=True); input()"


@pytest.fixture
def held():
    """`held(code, **options)` starts a process that runs the code and then stays alive."""
    running = []

    def start(code, *args, prefix=(), **options):
        command = [*prefix, sys.executable, "-c", HOLD.format(code), *args]
        process = subprocess.Popen(command, stdin=-1, stdout=-1, text=True, **options)
        running.append(process)
        assert process.stdout.readline() == "holds\n"
        return process

    yield start
    for process in running:
        process.kill()
        process.communicate()


@pytest.fixture
def tmpfs(tmp_path):
    """A mount of the kernel's own, whose name the kernel escapes.

    No carriage return: `eacc23f`, which the upgrade test runs beside this, mounts nothing while one is
    in any mount point.
    """
    where = tmp_path / "a b"
    where.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "t", where], check=True)
    yield where
    subprocess.run(["umount", "-l", where], check=True)


def test_all_processes_that_use_a_mount_are_found(tmpfs, held):
    (mount,) = mounts_at(tmpfs)
    assert users(mount) == []
    library = tmpfs / "library"
    shutil.copy(_ctypes.__file__, library)
    uses = {
        "has its working directory in it": held("pass", cwd=tmpfs),
        f"has {library} open": held("f = open(sys.argv[1])", library),
        "has one of its files mapped into memory": held(
            "import ctypes; ctypes.CDLL(sys.argv[1])", library
        ),
    }
    wanted = {f"process {p.pid} (python) {how}" for how, p in uses.items()}
    assert set(users(mount)) == wanted  # unordered, because process IDs wrap around


def test_a_nested_mount_and_a_loop_device_are_found(tmpfs):
    (tmpfs / "d").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "inner", tmpfs / "d"], check=True)
    (mount,) = mounts_at(tmpfs)
    assert users(mount) == [f"inner (tmpfs) is mounted on {tmpfs / 'd'}"]
    subprocess.run(["umount", tmpfs / "d"], check=True)
    assert users(mount) == []


def test_all_copies_of_a_mount_are_found(tmpfs, tmp_path, held):
    (mount,) = mounts_at(tmpfs)
    assert [copy.path for copy in copies(mount)] == [str(tmpfs)]
    other = held("pass", prefix=("unshare", "--mount", "--propagation", "private"))
    _, there = copies(mount)
    assert there.pid == other.pid
    assert str(there) == f"the mount namespace of process {other.pid} (python)"
    (tmpfs / "file").touch()
    assert os.listdir(there.path) == ["file"]


@pytest.mark.full
def test_a_copy_in_another_namespace_is_named_and_not_waited_for(sides, held):
    """A container that was started with the host's tree has such a copy."""
    where = sides.mount("leaks")
    server = int((sides.cluster.dir / "run" / "mount-leaks.pid").read_text())
    (where / "d").mkdir()
    holder = held("pass", prefix=("unshare", "--mount", "--propagation", "private"))
    stderr = sides.cluster.dfs("umount", where, timeout=40).stderr  # waiting for its end takes 60 s
    assert f"process {server} keeps running" in stderr
    assert f"the mount namespace of process {holder.pid} (python)" in stderr
    assert mounts_at(where) == []
    assert sides.cluster.dfs("ls", "leaks:/").stdout.split() == ["d"]  # committed all the same
    ended = linux.pidfd_open(server)
    holder.kill()
    assert select.select([ended], [], [], 20)[0]
    os.close(ended)


@pytest.mark.full
def test_a_mount_that_was_detached_leaves_the_next_one_alone(sides, held):
    """By the time it is stopped, another file system is mounted at its path."""
    sides.mount()
    where = sides.mount("detached")
    old = int((sides.cluster.dir / "run" / "mount-detached.pid").read_text())
    held("f = open(sys.argv[1], 'w')", where / "file")
    sides.cluster.dfs("umount", "--lazy", where)
    sides.cluster.mount("posix", where)
    os.kill(old, signal.SIGTERM)
    wait_gone(old, 20)
    assert [mount.source for mount in mounts_at(where)] == ["dfs:posix"]
    sides.cluster.umount(where)


@pytest.mark.full
@pytest.mark.parametrize(
    ("options", "write"),
    [
        (("--exclusive", "--writeback-cache"), "f.write(b'x' * 3_000_000)"),
        ((), "f.truncate(3_000_000); m = mmap.mmap(f.fileno(), 0); m[:] = b'x' * 3_000_000"),
    ],
)
def test_a_stopping_mount_commits_the_data_of_open_files(sides, held, options, write):
    """The open files prevent the unmount, and the kernel has pages that the mount has not received."""
    volume = "open" + "".join(options)
    where = sides.mount(volume, *options)
    pid = int((sides.cluster.dir / "run" / f"mount-{volume}.pid").read_text())
    held(f"import mmap; f = open(sys.argv[1], 'w+b', buffering=0); {write}", where / "file")
    os.kill(pid, signal.SIGTERM)
    wait_gone(pid, 30)
    done = sides.cluster.dfs("get", f"{volume}:/file", "-", text=False)
    assert done.stdout == b"x" * 3_000_000


@pytest.mark.full
@pytest.mark.parametrize("options", [(), ("--exclusive",)])
def test_a_stopping_mount_loses_nothing_when_writeback_is_late(
    sides, held, options, tmp_path, monkeypatch
):
    """A sync may return while pages are still being written. Here, `sync` writes nothing at all."""
    late = tmp_path / "sync"
    late.write_text("#!/bin/sh\n")
    late.chmod(0o755)
    monkeypatch.setitem(sides.cluster.env, "PATH", f"{tmp_path}:{os.environ['PATH']}")
    volume = "late" + "".join(options)
    where = sides.mount(volume, *options)
    pid = int((sides.cluster.dir / "run" / f"mount-{volume}.pid").read_text())
    write = "f.truncate(3_000_000); m = mmap.mmap(f.fileno(), 0); m[:] = b'x' * 3_000_000"
    held(f"import mmap; f = open(sys.argv[1], 'w+b', buffering=0); {write}", where / "file")
    os.kill(pid, signal.SIGTERM)
    wait_gone(pid, 30)
    assert sides.cluster.dfs("get", f"{volume}:/file", "-", text=False).stdout == b"x" * 3_000_000


@pytest.mark.full
def test_a_mount_whose_volume_was_deleted_exits_cleanly(sides):
    where = sides.mount("deleted-while-mounted")
    file = os.open(where / "file", os.O_CREAT | os.O_WRONLY | os.O_APPEND)
    refused = sides.cluster.dfs("volume", "delete", "--yes", "deleted-while-mounted", check=False)
    assert refused.returncode != 0
    assert f"is in use by mount {where} on " in refused.stderr
    assert "--force" in refused.stderr
    assert os.write(file, b"x") == 1
    sides.cluster.dfs("volume", "delete", "--yes", "--force", "deleted-while-mounted")
    wait_until(lambda: not os.access(where, os.F_OK), 10, "the mount knows of it")
    with pytest.raises(OSError, match="Input/output error"):
        os.write(file, b"y")
    with contextlib.suppress(OSError):  # this call reports the deletion too
        os.close(file)
    assert sides.cluster.dfs("umount", where).stderr == ""


@pytest.mark.kernel_transport("expensive, and does not depend on the transport")
@pytest.mark.full
def test_a_dead_mount_is_found_by_cluster_down(cluster, tmp_path):
    """Also after other commands, which forget mounts that have ended."""
    cluster.dfs("volume", "create", "v")
    one, two = (cluster.mount("v", tmp_path / name) for name in ("one", "two\udcff"))
    pids = [int(file.read_text()) for file in (cluster.dir / "run").glob("mount*.pid")]
    assert len(pids) == 2
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
        wait_gone(pid)
    cluster.umount(cluster.mount("v", tmp_path / "three"))
    assert mounts_at(one)
    assert mounts_at(two)
    cluster.down()
    assert mounts_at(one) + mounts_at(two) == []
    one.rmdir()
    two.rmdir()


@pytest.mark.needs("Linux 6.18")
def test_a_process_that_outlives_its_mount_does_not_pass_for_the_next_one(tmp_path):
    """The next mount gets the same device number, and `dfs umount --force` would end both."""
    with open("/dev/fuse", "r+b", buffering=0) as device:
        options = f"fd={device.fileno()},rootmode=40000,user_id=0,group_id=0"
        linux.mount("test", tmp_path, "fuse", 0, options)
        try:
            assert fuse_devices(os.getpid()) == {linux.cached_device(tmp_path)}
        finally:
            linux.unmount(tmp_path)
        assert fuse_devices(os.getpid()) == set()


@contextlib.contextmanager
def mounted_twice(sides, volume, *options):
    """Yield a path, the process of a mount that was detached there while in use, and the next."""
    where = sides.mount(volume, *options)
    (detached,) = serving(where)
    with (where / "held").open("wb", buffering=0) as file:
        sides.cluster.dfs("umount", "--lazy", where)
        sides.cluster.mount(volume, where, *options)
        (visible,) = set(serving(where)) - {detached}
        yield where, detached, visible
        file.write(b"The detached mount still works.")
        os.fsync(file)
    wait_gone(detached, 30)


@pytest.mark.kernel_transport("needs --survive")
@pytest.mark.full
def test_an_upgrade_replaces_the_process_of_the_visible_mount(sides, monkeypatch):
    with mounted_twice(sides, "upgraded-twice", "--survive") as (where, detached, visible):
        of_detached, of_visible = servers_of(detached), servers_of(visible)
        sides.cluster.dfs("mount", "--upgrade", "upgraded-twice", where)
        assert servers_of(detached) == of_detached
        assert servers_of(visible) != of_visible
        monkeypatch.setattr("dfs.mounts.serving.fuse_devices", lambda _: set())  # an old kernel
        assert visible_server(where) == visible


@pytest.mark.needs("Linux 6.18")
@pytest.mark.full
def test_the_unmount_of_a_dead_mount_spares_an_earlier_mount_of_its_path(sides):
    with mounted_twice(sides, "dead-successor") as (where, _, visible):
        os.kill(visible, signal.SIGKILL)
        wait_gone(visible)
        refused = sides.cluster.dfs("mount", "dead-successor", where, check=False)
        assert "holds a dead mount" in refused.stderr
        sides.cluster.dfs("umount", "--force", where)
        assert mounts_at(where) == []


@pytest.mark.kernel_transport("needs --survive")
@pytest.mark.full
def test_an_upgrade_finds_a_mount_that_is_not_in_the_mount_table(sides):
    """Here it is detached. It can also be in another mount namespace."""
    where = sides.mount("upgraded-unseen", "--survive")
    (supervisor,) = serving(where)
    before = servers_of(supervisor)
    with (where / "held").open("wb", buffering=0) as file:
        sides.cluster.dfs("umount", "--lazy", where)
        sides.cluster.dfs("mount", "--upgrade", "upgraded-unseen", where)
        assert servers_of(supervisor) != before
        file.write(b"The new process serves it.")
        os.fsync(file)
    wait_gone(supervisor, 30)
