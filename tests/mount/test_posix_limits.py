"""Tests the table of unsupported operations and their errnos in `docs/mounting.md`."""

import contextlib
import ctypes
import errno
import fcntl
import mmap
import os
import shutil
import struct
import subprocess
import termios
import time
from pathlib import Path

import pytest

from tests.mount.differential import call, content, create
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount
NAMES = {
    errno.EOPNOTSUPP: "EOPNOTSUPP",
    errno.ENOTTY: "ENOTTY",
    errno.EINVAL: "EINVAL",
    errno.EACCES: "EACCES",
    errno.EPERM: "EPERM",
    errno.ENOSPC: "ENOSPC",
    errno.EXDEV: "EXDEV",
}


PYFUSE3 = "--transport=pyfuse3"


@pytest.fixture
def fd(mnt):
    fd = os.open(mnt / "f", os.O_CREAT | os.O_RDWR)
    os.write(fd, b"x" * 100_000)
    yield fd
    os.close(fd)


def refuses(code, fn, *args):
    """The call fails with this errno, and `docs/mounting.md` says so."""
    with pytest.raises(OSError) as caught:  # noqa: PT011 - the errno is compared
        fn(*args)
    assert errno.errorcode[caught.value.errno] == errno.errorcode[code]
    return f"`{NAMES[code]}`"


def documented(what, answer):
    text = (Path(__file__).parents[2] / "docs" / "mounting.md").read_text()
    line = next((x for x in text.splitlines() if x.startswith(f"| {what} ")), "")
    assert answer in line, f"docs/mounting.md should say of {what}: {answer}; it says: {line}"


def fallocate(fd, mode, at, length):
    call("fallocate", fd, mode, ctypes.c_long(at), ctypes.c_long(length))


def test_collapse_range_and_insert_range_are_refused(fd):
    for mode in (8, 32):  # collapse, insert
        answer = refuses(errno.EOPNOTSUPP, fallocate, fd, mode, 4096, 4096)
    documented("`fallocate` with COLLAPSE_RANGE or INSERT_RANGE", answer)


def test_reflink_ioctls_are_refused(fd, mnt):
    """The kernel answers them itself; what `cp` does instead is in `test_parts`."""
    out = os.open(mnt / "clone", os.O_CREAT | os.O_RDWR)
    whole = struct.pack("qQQQ", fd, 0, 0, 0)
    refuses(errno.EOPNOTSUPP, fcntl.ioctl, out, 0x4020940D, whole)  # FICLONERANGE
    answer = refuses(errno.EOPNOTSUPP, fcntl.ioctl, out, 0x40049409, fd)  # FICLONE
    documented("`FICLONE`, `FICLONERANGE`, `cp --reflink=always`", answer)
    os.close(out)


def test_only_ioctls_that_the_kernel_answers_work(fd):
    answer = refuses(errno.ENOTTY, fcntl.ioctl, fd, 0x80086601, bytes(8))  # FS_IOC_GETFLAGS
    documented("`ioctl`, including `chattr`", answer)
    # The kernel answers FIONREAD itself, with the number of bytes after the file position.
    os.lseek(fd, 30_000, os.SEEK_SET)
    assert struct.unpack("i", fcntl.ioctl(fd, termios.FIONREAD, bytes(4))) == (70_000,)


def test_a_mount_holds_both_layers_of_overlayfs(mnt):
    for name in ("lower/d", "upper", "work", "merged"):
        (mnt / name).mkdir(parents=True)
    for name in ("changed", "moved", "d/hidden"):
        create(mnt / "lower" / name, b"below")
    merged = mnt / "merged"

    @contextlib.contextmanager
    def overlay():
        options = f"lowerdir={mnt}/lower,upperdir={mnt}/upper,workdir={mnt}/work"
        subprocess.run(["mount", "-t", "overlay", "-o", options, "overlay", merged], check=True)
        try:
            yield
        finally:
            subprocess.run(["umount", merged], check=True)

    with overlay():
        (merged / "changed").write_bytes(b"above")
        (merged / "moved").rename(merged / "new")
        shutil.rmtree(merged / "d")
        (merged / "d").mkdir()
    with overlay():
        assert sorted(os.listdir(merged)) == ["changed", "d", "new"]
        assert os.listdir(merged / "d") == []
        assert (content(merged / "changed"), content(merged / "new")) == (b"above", b"below")
    assert content(mnt / "lower" / "changed") == b"below"


@pytest.mark.kernel_transport("pyfuse3 has no fallocate")
def test_fallocate_beyond_the_free_space_fails(fd):
    def has_capacity():  # The mount learns of the cluster's capacity in the background.
        return os.fstatvfs(fd).f_blocks * 4096 < 1 << 58

    wait_until(has_capacity, 30, "the capacity")
    for mode in (0, 1, 16):  # extend, keep the size, zero
        refuses(errno.ENOSPC, fallocate, fd, mode, 0, 1 << 58)
    assert os.fstat(fd).st_size == 100_000
    documented("`fallocate` to reserve space", "ENOSPC")


def test_timestamps_out_of_range_are_clamped(mnt):
    create(mnt / "f")
    os.utime(mnt / "f", (1 << 40, -(1 << 40)))
    time.sleep(1.1)  # longer than the kernel keeps attributes
    s = os.stat(mnt / "f")
    assert time.gmtime(s.st_atime).tm_year == 2554
    assert time.gmtime(s.st_mtime).tm_year == 1677
    documented("Timestamps before 1677 or after 2554", "nearest")


def test_mapped_writes_beyond_the_end_of_a_file_are_discarded(fd, mnt):
    """The kernel writes back only the bytes within the file's size."""
    with mmap.mmap(fd, 0) as whole:
        first = ctypes.c_char.from_buffer(whole)
        address = ctypes.addressof(first)
        ctypes.memset(address + 100_000, ord("Q"), 10)
        call("msync", ctypes.c_void_p(address), ctypes.c_size_t(100_000), 4)  # MS_SYNC
        del first  # or the mapping cannot be closed
    os.fsync(fd)
    assert os.fstat(fd).st_size == 100_000
    assert content(mnt / "f") == b"x" * 100_000
    documented("Writes through a mapping past the end", "may appear when the file grows")


@pytest.mark.full
def test_inotify_sees_only_this_mount(sides, mnt):
    other = sides.mount(which=1) / mnt.name
    wait_until(other.exists, 5, interval=0.05)
    created, moved = 0x100, 0xC0
    watch = call("inotify_init1", os.O_NONBLOCK)
    call("inotify_add_watch", watch, str(mnt), created | moved)
    create(mnt / "here")
    assert b"here" in os.read(watch, 4096)
    create(other / "there")
    os.rename(other / "there", other / "elsewhere")
    wait_until((mnt / "elsewhere").exists, 5, interval=0.05)
    with pytest.raises(BlockingIOError):
        os.read(watch, 4096)
    os.close(watch)
    sides.umount("posix", which=1)
    documented("`inotify`, `fanotify`, `F_SETLEASE`", "this mount only")


def test_swap_files_are_refused(mnt):
    os.truncate(os.open(mnt / "swap", os.O_CREAT | os.O_RDWR), 1 << 20)
    answer = refuses(errno.EINVAL, call, "swapon", str(mnt / "swap"), 0)
    documented("`swapon`", answer)


def test_devices_and_set_id_programs_are_disabled(mnt):
    """nodev and nosuid, as FUSE mounts have them."""
    os.mknod(mnt / "null", 0o020666, os.makedev(1, 3))
    answer = refuses(errno.EACCES, os.open, mnt / "null", os.O_RDONLY)
    documented("Opening a device node", answer)
    flags = os.statvfs(mnt).f_flag
    assert flags & os.ST_NOSUID
    assert flags & os.ST_NODEV


@pytest.mark.full
@pytest.mark.both_transports
def test_root_can_enable_devices_and_set_id_programs(sides):
    mnt = sides.mount("devices", "--dev", "--suid")
    os.mknod(mnt / "null", 0o020666, os.makedev(1, 3))
    assert content(mnt / "null") == b""
    assert not os.statvfs(mnt).f_flag & (os.ST_NOSUID | os.ST_NODEV)


def lock(fd, kind):
    fcntl.fcntl(fd, fcntl.F_SETLK, struct.pack("hhqqi4x", kind, 0, 0, 0, 0))


@pytest.mark.full
@pytest.mark.kernel_transport("says itself which transport it means")
def test_locks_of_pyfuse3_work_between_processes_of_one_mount_and_not_between_mounts(sides):
    mnt = sides.mount("posix", PYFUSE3)
    other = sides.mount("posix", PYFUSE3, which=1)
    create(mnt / "f")
    here = os.open(mnt / "f", os.O_RDWR)
    fcntl.flock(here, fcntl.LOCK_EX | fcntl.LOCK_NB)
    fcntl.lockf(here, fcntl.LOCK_EX | fcntl.LOCK_NB)
    try_it = (
        "import fcntl, os, sys\n"
        "fd = os.open(sys.argv[1], os.O_RDWR)\n"
        "for fn in (fcntl.flock, fcntl.lockf):\n"
        "    try: fn(fd, fcntl.LOCK_EX | fcntl.LOCK_NB); print('got')\n"
        "    except BlockingIOError: print('busy')\n"
    )

    def tried(path):
        return subprocess.run(
            ["python3", "-c", try_it, path], capture_output=True, text=True, check=True
        ).stdout.split()

    assert tried(mnt / "f") == ["busy", "busy"]
    wait_until((other / "f").exists, 5, interval=0.05)
    assert tried(other / "f") == ["got", "got"]
    documented("`flock` and `fcntl` locks with pyfuse3", "this mount only")
    os.close(here)
    sides.umount("posix", PYFUSE3, which=1)
    sides.umount("posix", PYFUSE3)


def test_leases_see_only_this_mount(mnt):
    create(mnt / "f")
    fd = os.open(mnt / "f", os.O_RDONLY)
    fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    assert fcntl.fcntl(fd, fcntl.F_GETLEASE) == fcntl.F_RDLCK
    os.close(fd)
    documented("`inotify`, `fanotify`, `F_SETLEASE`", "this mount only")
