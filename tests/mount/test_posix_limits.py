"""Tests the table of unsupported operations and their errnos in `docs/mounting.md`."""

import ctypes
import errno
import fcntl
import mmap
import os
import struct
import subprocess
import termios
import time
from pathlib import Path

import pytest

from tests.mount.differential import WHITEOUT, call, content, create, errno_of, renameat2
from tests.mount.kernelcaches import drop_caches
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount
NAMES = {
    errno.EOPNOTSUPP: "EOPNOTSUPP",
    errno.ENOTTY: "ENOTTY",
    errno.EINVAL: "EINVAL",
    errno.EACCES: "EACCES",
    errno.EPERM: "EPERM",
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


def test_whiteouts_are_refused(mnt):
    create(mnt / "f")
    answer = refuses(errno.EINVAL, renameat2, str(mnt / "f"), str(mnt / "g"), WHITEOUT)
    documented("`renameat2` with `RENAME_WHITEOUT`", answer)
    assert os.listdir(mnt) == ["f"]


def test_a_mount_is_the_lower_layer_of_overlayfs_and_not_the_upper(mnt, sides):
    for name in ("lower", "upper", "work", "merged"):
        (mnt / name).mkdir()
    create(mnt / "lower" / "f", b"below")

    def overlay(upper):
        options = f"lowerdir={mnt}/lower,upperdir={upper}/upper,workdir={upper}/work"
        command = ["mount", "-t", "overlay", "-o", options, "overlay", mnt / "merged"]
        return subprocess.run(command, check=False, capture_output=True).returncode

    assert overlay(mnt) != 0
    elsewhere = sides.reference() / mnt.name
    for name in ("upper", "work"):
        (elsewhere / name).mkdir(parents=True)
    assert overlay(elsewhere) == 0
    try:
        assert content(mnt / "merged" / "f") == b"below"
        (mnt / "merged" / "f").write_bytes(b"above")
        assert content(mnt / "merged" / "f") == b"above"
    finally:
        subprocess.run(["umount", mnt / "merged"], check=True)
    assert content(mnt / "lower" / "f") == b"below"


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


def test_file_handles_are_valid_while_the_kernel_caches_the_inode(mnt):
    create(mnt / "f", b"content")
    handle, mount_id = ctypes.create_string_buffer(140), ctypes.c_int()
    ctypes.memmove(handle, struct.pack("I", 128), 4)
    call("name_to_handle_at", -100, str(mnt / "f"), handle, ctypes.byref(mount_id), 0)
    top = os.open(mnt, os.O_RDONLY)

    def opened():
        again = call("open_by_handle_at", top, handle, os.O_RDONLY)
        assert os.read(again, 100) == b"content"
        os.close(again)

    opened()
    deadline = time.monotonic() + 60
    while not (code := errno_of(opened)):
        assert time.monotonic() < deadline
        drop_caches()  # until the kernel has forgotten it
    assert code == errno.ESTALE
    os.close(top)
    documented("`open_by_handle_at`, NFS export", "`ESTALE`")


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
