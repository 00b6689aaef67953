"""After a lock is granted, no system call sees a size, page or name from before."""

import contextlib
import fcntl
import mmap
import os
import struct
import subprocess

import pytest

from tests.support import syscalls

pytestmark = [pytest.mark.mount, pytest.mark.kernel_transport("pyfuse3 delivers no locks")]
OLD, NEW = b"o" * 700, b"n" * 20_000


def ofd(fd, how):
    kind = fcntl.F_UNLCK if how == fcntl.LOCK_UN else fcntl.F_WRLCK
    fcntl.fcntl(fd, fcntl.F_OFD_SETLKW, struct.pack("hhqqi4x", kind, 0, 0, 0, 0))


@contextlib.contextmanager
def locked(fd, lock=fcntl.flock):
    lock(fd, fcntl.LOCK_EX)
    yield
    lock(fd, fcntl.LOCK_UN)


@pytest.fixture(scope="module")
def both(sides):
    yield sides.mount("barrier"), sides.mount("barrier", which=1)
    sides.umount("barrier", which=1)
    sides.umount("barrier")


@pytest.fixture
def places(both, request):
    """One new directory, on both mounts."""
    (both[0] / request.node.name).mkdir()
    return [mount / request.node.name for mount in both]


@pytest.fixture
def opened(places):
    """`opened(name, content, flags)`: descriptors of a new file, one on each mount."""
    with contextlib.ExitStack() as stack:

        def open_both(name, content=b"", flags=0):
            (places[0] / name).write_bytes(content)
            fds = [os.open(place / name, os.O_RDWR | flags) for place in places]
            for fd in fds:
                stack.callback(os.close, fd)
            return fds

        yield open_both


def by_splice(fd, _spare):
    r, w = os.pipe()
    with open(r, "rb") as out, open(w, "wb") as into:
        os.splice(fd, w, 1 << 16, 0)
        into.close()
        return out.read()


def by_sendfile(fd, spare):
    return os.pread(spare, os.sendfile(spare, fd, 0, 1 << 20), 0)


def by_copy(fd, spare):
    return os.pread(spare, syscalls.copy_file_range(fd, spare, 1 << 20, 0, 0), 0)


@pytest.mark.full
@pytest.mark.parametrize("read", [by_splice, by_sendfile, by_copy])
@pytest.mark.parametrize("lock", [fcntl.flock, fcntl.lockf, ofd])
def test_calls_that_use_the_cached_size_get_the_whole_file(opened, lock, read):
    (writer, reader), (_, spare) = opened("f", OLD), opened("spare")
    with locked(writer, lock):
        os.pwrite(writer, NEW, 0)
    with locked(reader, lock):
        assert read(reader, spare) == NEW


@pytest.mark.full
def test_a_file_that_neither_a_path_nor_the_locker_leads_to_grows_too(opened, places):
    """Only the notification can give the kernel its size."""
    writer, reader = opened("f", OLD)
    with locked(writer):
        os.pwrite(writer, NEW[:8193], 0)  # the last byte begins a page
        os.rename(places[0] / "f", places[0] / "g")
    subprocess.run(["flock", places[1] / "lock", "true"], check=True)
    assert by_splice(reader, None) == NEW[:8193]


def test_a_file_that_was_renamed_meanwhile_shrinks_too(opened, places):
    one, two = opened("f", OLD, os.O_APPEND)
    with locked(one):
        os.ftruncate(one, 10)
        os.rename(places[0] / "f", places[0] / "g")
    with locked(two):
        os.write(two, b"x")
        assert os.lseek(two, 0, os.SEEK_CUR) == 11


def test_a_mapping_reaches_the_new_end(opened):
    writer, reader = opened("f", NEW)
    with mmap.mmap(reader, len(NEW)) as pages:
        os.ftruncate(reader, 1)
        with locked(writer):
            os.pwrite(writer, NEW, 0)
        with locked(reader):
            assert os.pwrite(writer, pages, 0) == len(NEW)  # EFAULT here, rather than SIGBUS
            assert pages[:] == NEW


@pytest.mark.parametrize("how", ["O_APPEND", "RWF_APPEND"])
def test_appends_under_a_separate_lock_file_know_their_offsets(opened, how):
    locks = opened("lock")
    logs = opened("log", flags=os.O_APPEND if how == "O_APPEND" else 0)
    expected = b""
    for turn in range(8):
        log, line = logs[turn % 2], b"line %d\n" % turn
        with locked(locks[turn % 2]):
            if turn == 4:  # the other mount's kernel is left with a size that is too large
                os.ftruncate(log, 0)
                expected = b""
            syscalls.pwritev(log, [line], -1, syscalls.RWF_APPEND if how == "RWF_APPEND" else 0)
            os.fsync(log)
            expected += line
            assert os.lseek(log, 0, os.SEEK_CUR) == len(expected)
    assert os.pread(logs[1], 1000, 0) == expected


def test_names_that_the_last_owner_removed_are_gone(opened, places):
    locks = opened("lock")
    names = [f"n{n}" for n in range(20)]
    for name in names:
        (places[0] / name).touch()
    os.link(places[0] / names[0], places[0] / "second name")
    with locked(locks[0]):
        assert all((places[1] / name).exists() for name in [*names, "second name"])
        for name in reversed(names):
            os.unlink(places[0] / name)
    with locked(locks[1]):
        assert [name for name in names if (places[1] / name).exists()] == []


def test_without_a_lock_rwf_append_writes_at_the_size_that_the_kernel_knew(opened):
    """A documented limit: the kernel's request does not carry the flag."""
    fds = opened("log")
    for fd, line in zip(fds, (b"one\n", b"two\n"), strict=True):
        syscalls.pwritev(fd, [line], -1, syscalls.RWF_APPEND)
        os.fsync(fd)
    assert os.pread(fds[1], 100, 0) == b"two\n"
