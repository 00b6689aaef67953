"""A mount with `--syncfs` receives syncfs(2), and leaves nothing behind however it ends.

Every `sync` of the machine waits for such a mount, so no test keeps one unresponsive for long.
"""

import errno
import mmap
import os
import signal
import subprocess
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from dfs.mounts.serving import servers_of, serving
from dfs.system import linux
from dfs.system.vfs.mountinfo import fuse_connection, mounts, mounts_at
from tests.mount.differential import call, raises
from tests.support.hosts.namespaces import forgets
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.full]
pytestmark += [
    pytest.mark.needs("loop", "Linux 6.18"),
    pytest.mark.kernel_transport("only this transport has --syncfs"),
]


def is_ours(device):
    with suppress(OSError):  # A free device has no such file.
        return "dfs-syncfs" in Path(f"/sys/dev/block/{device}/loop/backing_file").read_text()
    return False


@contextmanager
def ending(path, pid="self"):
    """Check that the block frees the mount's loop device, and abort the mount if it does not."""
    (device,) = [mount.device for mount in mounts(pid) if mount.point == str(path)]
    assert is_ours(device)
    control = linux.mount_detached("fusectl")
    abort = os.open(f"{fuse_connection(device)}/abort", os.O_WRONLY, dir_fd=control)
    try:
        yield
        wait_until(lambda: not is_ours(device), what="the loop device is free")
    finally:
        os.write(abort, b"1")
        os.close(abort)
        os.close(control)


def test_syncfs_succeeds_only_when_the_data_is_stored(mount):
    m = mount("syncfs")
    (there,) = mounts_at(m.path)
    assert there.source == "dfs:fake"
    assert Path(f"/sys/class/bdi/{there.device}-fuseblk/read_ahead_kb").read_text() == "768\n"
    with (m.path / "f").open("w+b", buffering=0) as f:
        m.other("break")
        f.write(b"\1" * 50_000)
        raises(errno.EIO, call, "syncfs", f.fileno())
        m.other("repair")
        with mmap.mmap(f.fileno(), 0) as mapped:
            mapped[0] = 2
            call("syncfs", f.fileno())
            assert m.other("sum", "f") == "50001"


@pytest.mark.parametrize(
    ("number", "flags"),
    [(signal.SIGKILL, "-ci"), (signal.SIGSTOP, "-cif")],
    ids=["dead", "stopped"],
)
def test_a_mount_without_a_running_process_can_be_unmounted(mount, number, flags):
    m = mount("syncfs")
    with ending(m.path):
        m.process.send_signal(number)
        assert subprocess.Popen(["umount", flags, m.path]).wait(10) == 0


def test_a_killed_mount_that_is_alone_in_its_namespace_does_not_wait_for_itself(mount):
    m = mount("syncfs", within=["unshare", "--mount", "sh", "-c", forgets() + 'exec "$@"', "sh"])
    pid = m.process.pid
    with ending(m.path, pid):
        (guard,) = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        os.killpg(int(guard), signal.SIGKILL)
        wait_until(lambda: not Path(f"/proc/{guard}/ns/mnt").exists(), what="the guard's end")
        m.process.kill()
        m.process.wait(10)


def test_a_surviving_mount_syncs_after_a_crash_and_ends_on_a_signal(sides):
    path = sides.mount("syncfs", "--syncfs", "--survive")
    (supervisor,) = serving(path)
    with ending(path):
        with (path / "f").open("wb", buffering=0) as f:
            f.write(b"data")
            os.kill(servers_of(supervisor)[-1], signal.SIGKILL)
            call("syncfs", f.fileno())
        os.kill(supervisor, signal.SIGTERM)
    assert sides.cluster.dfs("cat", "syncfs:/f").stdout == "data"
