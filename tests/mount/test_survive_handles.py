"""Every kind of reference that a program has into a mount outlives the mount's process."""

import contextlib
import fcntl
import mmap
import os
import stat
import subprocess

import pytest

from dfs.system.vfs.mountinfo import mounts_at
from tests.mount.survivingmount import Mount
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.kernel_transport("always speaks the protocol itself")]

SIZE = 200_000  # more than the kernel reads ahead for an `open`
LISTED = sorted(f"entry-{number:0200}" for number in range(300))  # more than one page


@pytest.fixture(scope="module")
def mount(sides):
    """A mount whose snapshot `then` has the files `d/A` and `d/B`, and the directory `many`."""
    mount = Mount(sides, "references", "--snapshots")
    (mount.where / "d").mkdir()
    (mount.where / "many").mkdir()
    for name in "AB":
        (mount.where / "d" / name).write_bytes(name.encode() * SIZE)
    for name in LISTED:
        (mount.where / "many" / name).touch()
    sides.cluster.dfs("snapshot", "create", "references", "then")
    for name in "AB":
        (mount.where / "d" / name).write_bytes(b"now")
    yield mount
    sides.umount("references", "--survive", "--snapshots")
    assert "sound" in sides.cluster.dfs("fsck", "references").stdout


@pytest.fixture
def opened():
    """`os.open`, closed at the end of the test."""
    with contextlib.ExitStack() as stack:

        def open_(*args, **options):
            fd = os.open(*args, **options)
            stack.callback(os.close, fd)
            return fd

        yield open_


def through(fd):
    return f"/proc/self/fd/{fd}"


@pytest.mark.full
def test_references_into_a_snapshot_survive_a_kill(mount, opened):
    then = mount.where / ".snapshots" / "then"
    first = opened(then / "d/A", os.O_RDONLY)
    path = opened(then / "d/B", os.O_PATH)
    directory = opened(then / "d", os.O_PATH)  # as a working directory is
    states = opened(mount.where / ".snapshots", os.O_RDONLY)
    with os.scandir(then / "many") as stream, mmap.mmap(first, 0, prot=mmap.PROT_READ) as mapped:
        names = [next(stream).name]
        for _ in range(2):  # the second process must pass on what it has taken over
            mount.kill()
            second = opened("B", os.O_RDONLY, dir_fd=directory)
        os.posix_fadvise(first, 0, 0, os.POSIX_FADV_DONTNEED)
        assert mapped[-4:] == b"AAAA"
        assert os.pread(first, SIZE, 0) == b"A" * SIZE
        assert os.pread(second, 4, SIZE // 2) == b"BBBB"
        assert os.pread(opened(through(path), os.O_RDONLY), 4, 0) == b"BBBB"
        assert sorted(names + [entry.name for entry in stream]) == LISTED
        assert "then" in os.listdir(states)


@pytest.mark.full
def test_locks_in_a_snapshot_survive_a_kill(mount, opened):
    path = mount.where / ".snapshots/then/d/A"
    mine, theirs = opened(path, os.O_RDONLY), opened(path, os.O_RDONLY)
    fcntl.flock(mine, fcntl.LOCK_EX)
    fcntl.lockf(mine, fcntl.LOCK_SH)
    mount.kill()
    with pytest.raises(BlockingIOError):
        fcntl.flock(theirs, fcntl.LOCK_SH | fcntl.LOCK_NB)
    fcntl.lockf(mine, fcntl.LOCK_UN)
    fcntl.flock(mine, fcntl.LOCK_UN)
    mount.kill()
    fcntl.flock(theirs, fcntl.LOCK_EX | fcntl.LOCK_NB)


@pytest.mark.full
@pytest.mark.both_transports
def test_unnamed_temporary_files_survive_a_kill(mount, opened):
    root = opened(mount.where, os.O_RDONLY)
    kept = opened(mount.where, os.O_TMPFILE | os.O_RDWR)
    closed = os.open(mount.where, os.O_TMPFILE | os.O_WRONLY)
    path = opened(through(closed), os.O_PATH)
    os.write(closed, b"only a path refers to this")
    os.close(closed)
    os.write(kept, b"before")
    mount.kill()
    os.write(kept, b" and after")
    os.fsync(kept)
    os.link(through(kept), "kept", dst_dir_fd=root)
    os.link(through(path), "closed", dst_dir_fd=root)
    mount.kill()
    assert (mount.where / "kept").read_bytes() == b"before and after"
    assert (mount.where / "closed").read_bytes() == b"only a path refers to this"


def test_references_to_removed_files_survive_a_kill(mount, opened):
    where = mount.where / "removed"
    where.mkdir()
    (where / "directory").mkdir(0o750)
    os.mkfifo(where / "fifo")
    for name in ("replaced", "path", "new"):
        (where / name).write_text(name)
    replaced = opened(where / "replaced", os.O_RDONLY)
    path, directory, fifo = (opened(where / n, os.O_PATH) for n in ("path", "directory", "fifo"))
    (where / "new").rename(where / "replaced")
    (where / "path").unlink()
    (where / "fifo").unlink()
    (where / "directory").rmdir()
    mount.kill()
    os.posix_fadvise(replaced, 0, 0, os.POSIX_FADV_DONTNEED)
    assert os.pread(replaced, 99, 0) == b"replaced"
    assert os.pread(opened(through(path), os.O_RDONLY), 99, 0) == b"path"
    os.chmod(through(fifo), 0o600)
    assert os.fstat(fifo).st_mode == stat.S_IFIFO | 0o600
    assert os.listdir(through(directory)) == []
    assert (os.fstat(directory).st_mode, os.fstat(directory).st_nlink) == (stat.S_IFDIR | 0o750, 0)


@pytest.mark.full
def test_a_mount_keeps_its_folder_when_another_folder_takes_the_path(sides, mount, tmp_path):
    (mount.where / "folder").mkdir()
    (mount.where / "folder/file").write_text("mine")
    inner = Mount.at(sides, "references:/folder", tmp_path)
    try:
        (mount.where / "folder").rename(mount.where / "moved")
        (mount.where / "folder").mkdir()
        (mount.where / "folder/other").write_text("another folder's")
        inner.kill()
        assert os.listdir(inner.where) == ["file"]
    finally:
        sides.cluster.dfs("umount", inner.where)


@pytest.mark.full
def test_a_mount_does_not_resume_with_another_volume_of_the_same_name(sides, tmp_path):
    dfs = sides.cluster.dfs
    dfs("volume", "create", "reused")
    mount = Mount.at(sides, "reused", tmp_path)
    try:
        server = mount.server()
        dfs("volume", "delete", "--yes", "--force", "reused")
        dfs("volume", "create", "reused")
        os.kill(server, 9)
        wait_until(lambda: not os.path.exists(f"/proc/{server}"))
        with contextlib.suppress(OSError):  # the mount has ended
            (mount.where / "file").touch()
        assert dfs("ls", "reused:/").stdout == ""
    finally:
        if mounts_at(str(mount.where)):
            subprocess.run(["umount", "-l", mount.where], check=True)
