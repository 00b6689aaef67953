"""Holes, fallocate, copies and birth times, which the kernel transport supports and pyfuse3 does
not.

The kernel transport is dfs's own implementation of the FUSE protocol. `sides.mount(volume)` returns
a mount point on the cluster that the mount tests share.
"""

import contextlib
import ctypes
import errno
import mmap
import os
import random
import re
import stat
import subprocess
import time
import urllib.request

import pytest

from tests.mount.differential import AT_FDCWD, call
from tests.support import syscalls
from tests.support.clusters.replicas import complete_replicas

pytestmark = [pytest.mark.mount, pytest.mark.kernel_transport("pyfuse3 delivers none of it")]
MIB = 1 << 20
KEEP, PUNCH, ZERO = 1, 2, 16  # FALLOC_FL_KEEP_SIZE, FALLOC_FL_PUNCH_HOLE, FALLOC_FL_ZERO_RANGE


@pytest.fixture(params=[(), ("--exclusive",)], ids=["shared", "exclusive"])
def place(sides, request):
    return sides.mount("parts" if not request.param else "parts-alone", *request.param)


@pytest.fixture
def file(place, request):
    with open(place / request.node.name.partition("[")[0], "w+b", buffering=0) as f:
        f.write(b"x" * 4 * MIB)
        yield f


def fallocate(file, mode, start, length):
    call("fallocate", file.fileno(), mode, ctypes.c_long(start), ctypes.c_long(length))


def pieces(file):
    """(start, end) of each piece of data."""
    found, at, fd = [], 0, file.fileno()
    with contextlib.suppress(OSError):  # ENXIO: there is no more
        while True:
            start = os.lseek(fd, at, os.SEEK_DATA)
            at = os.lseek(fd, start, os.SEEK_HOLE)
            found.append((start, at))
    return found


def test_holes_are_made_and_found(file):
    fallocate(file, PUNCH | KEEP, MIB, MIB)
    assert os.pread(file.fileno(), 4 * MIB, 0) == b"x" * MIB + bytes(MIB) + b"x" * 2 * MIB
    assert pieces(file) == [(0, MIB), (2 * MIB, 4 * MIB)]
    fallocate(file, ZERO, 3 * MIB, 2 * MIB)
    assert os.fstat(file.fileno()).st_size == 5 * MIB
    assert pieces(file) == [(0, MIB), (2 * MIB, 5 * MIB)]  # Zeroing reserves the range.
    assert os.pread(file.fileno(), 2 * MIB, 3 * MIB) == bytes(2 * MIB)
    fallocate(file, PUNCH | KEEP, 5, 10)  # inside a page that the kernel has
    assert os.pread(file.fileno(), 20, 0) == b"x" * 5 + bytes(10) + b"x" * 5


def test_fallocate_extends_a_file_and_leaves_no_hole(file):
    fallocate(file, KEEP, 0, 8 * MIB)
    assert os.fstat(file.fileno()).st_size == 4 * MIB
    os.posix_fallocate(file.fileno(), 0, 8 * MIB)
    assert os.fstat(file.fileno()).st_size == 8 * MIB
    assert pieces(file) == [(0, 8 * MIB)]
    os.pwrite(file.fileno(), b"end", 8 * MIB - 3)
    assert os.pread(file.fileno(), 5, 8 * MIB - 5) == b"\0\0end"


def test_data_written_to_a_mapping_is_not_a_hole(file):
    os.ftruncate(file.fileno(), 0)
    os.ftruncate(file.fileno(), 2 * MIB)
    with mmap.mmap(file.fileno(), 2 * MIB) as mapping:
        mapping[MIB] = 7
        start = os.lseek(file.fileno(), 0, os.SEEK_DATA)
        assert MIB - 4096 <= start <= MIB
        assert os.pread(file.fileno(), 1, MIB) == b"\7"


def test_copies_share_their_data(file, place):
    name = f"{file.name}-copy"
    os.pwrite(file.fileno(), b"new", 0)
    with open(name, "w+b", buffering=0) as copy:
        assert syscalls.copy_file_range(file.fileno(), copy.fileno(), 9 * MIB, 0, 0) == 4 * MIB
        assert syscalls.copy_file_range(file.fileno(), copy.fileno(), MIB, 1, 6 * MIB + 1) == MIB
        os.unlink(file.name)
        expected = b"new" + b"x" * (4 * MIB - 3) + bytes(2 * MIB + 1) + b"ew" + b"x" * (MIB - 2)
        assert os.pread(copy.fileno(), 9 * MIB, 0) == expected
        os.pwrite(copy.fileno(), b"other", MIB)  # of the copy alone
    assert os.pread(file.fileno(), 5, MIB) == b"xxxxx"


def taken(*paths):
    """Bytes that du finds."""
    found = subprocess.run(["du", "-cB1", *paths], capture_output=True, text=True, check=True)
    return int(found.stdout.split()[-2])


def test_du_does_not_count_holes(file, place):
    assert taken(file.name) == 4 * MIB
    fallocate(file, PUNCH | KEEP, MIB, MIB)
    os.ftruncate(file.fileno(), 1 << 40)
    assert taken(file.name) == 3 * MIB
    copy = f"{file.name}-copy"
    subprocess.run(["cp", file.name, copy], check=True)  # it leaves holes out
    assert taken(file.name, copy) == 6 * MIB
    os.pwrite(file.fileno(), b"y" * MIB, 1 << 39)
    os.fsync(file.fileno())
    assert taken(file.name) == 4 * MIB
    os.ftruncate(file.fileno(), 1 << 39)
    assert taken(file.name) == 3 * MIB
    empty = place / f"{os.path.basename(file.name)}-empty"
    empty.touch()
    assert taken(empty) == 0
    os.truncate(empty, MIB)
    assert taken(empty) == 512  # tar takes 0 blocks to mean no data, even just after a write


def stored(cluster):
    """The number of chunks that the servers have received."""
    servers = [node["roles"]["chunkserver"]["metrics"] for node in cluster.status()["nodes"]]
    pages = [urllib.request.urlopen(f"http://{at}/metrics").read().decode() for at in servers]
    return sum(int(re.search(r"^dfs_chunks_put_total (\d+)", p, re.MULTILINE)[1]) for p in pages)


def test_cp_of_a_gibibyte_sends_nothing(sides):
    where = sides.mount("parts")
    with open(where / "large", "w+b", buffering=0) as f:
        f.write(random.Random(1).randbytes(16 * MIB))
        while (size := os.fstat(f.fileno()).st_size) < 1 << 30:
            syscalls.copy_file_range(f.fileno(), f.fileno(), size, 0, size)
        os.fsync(f)
    complete_replicas(sides.cluster, "parts")
    before, began = stored(sides.cluster), time.monotonic()
    subprocess.run(["cp", where / "large", where / "copy"], check=True)
    assert time.monotonic() - began < 30  # to store 3 GiB would take minutes
    assert stored(sides.cluster) == before > 0
    assert os.stat(where / "copy").st_size == 1 << 30
    with open(where / "large", "rb") as one, open(where / "copy", "rb") as other:
        for at in (0, 777 * MIB, (1 << 30) - 5000):
            assert os.pread(one.fileno(), 5000, at) == os.pread(other.fileno(), 5000, at)


def test_copy_file_range_from_a_snapshot_copies_the_data(sides):
    where = sides.mount("parts", "--snapshots")
    (where / "old").write_bytes(b"x" * MIB)
    sides.cluster.dfs("snapshot", "create", "parts", "before")
    past = where / ".snapshots/before/old"
    until = time.monotonic() + 10
    while not past.exists():
        assert time.monotonic() < until
        time.sleep(0.1)
    with past.open("rb") as old, open(where / "new", "w+b", buffering=0) as new:
        assert os.lseek(old.fileno(), 5, os.SEEK_HOLE) == MIB
        assert syscalls.copy_file_range(old.fileno(), new.fileno(), MIB, 0, 0) > 0
        assert os.pread(new.fileno(), 5, 0) == b"xxxxx"


def test_files_have_birth_times(file):
    before = os.fstat(file.fileno())
    os.utime(file.fileno(), (1, 1))
    shown = subprocess.run(
        ["stat", "-c", "%W", file.name], capture_output=True, text=True, check=True
    )
    assert abs(int(shown.stdout) - before.st_mtime) < 60


def test_fallocate_on_a_read_only_descriptor_gives_ebadf(file):
    with open(file.name, "rb") as reader, pytest.raises(OSError, match="Bad file") as caught:
        fallocate(reader, 0, 0, 5)
    assert caught.value.errno == errno.EBADF


def give_name(fd, path):
    """Link an unnamed file as open(2) describes. Python's `link` does not follow symlinks."""
    call("linkat", AT_FDCWD, f"/proc/self/fd/{fd}", AT_FDCWD, str(path), 0x400)  # AT_SYMLINK_FOLLOW


def test_o_tmpfile_creates_a_file_that_can_be_linked(place):
    folder = place / "unnamed"
    folder.mkdir()
    fd = os.open(folder, os.O_TMPFILE | os.O_RDWR, 0o640)
    assert (os.fstat(fd).st_nlink, os.listdir(folder)) == (0, [])
    os.write(fd, b"content")
    give_name(fd, folder / "name")
    assert (os.fstat(fd).st_nlink, os.listdir(folder)) == (1, ["name"])
    os.write(fd, b" and more")
    os.close(fd)
    assert (folder / "name").read_bytes() == b"content and more"
    assert stat.S_IMODE((folder / "name").stat().st_mode) == 0o640
    never_linked = os.O_TMPFILE | os.O_RDWR | os.O_EXCL
    with open(os.open(folder, never_linked), "r+b") as f:
        f.write(b"x" * 100_000)
        f.seek(0)
        assert f.read() == b"x" * 100_000
        with pytest.raises(FileNotFoundError):
            give_name(f.fileno(), folder / "other")
    assert os.listdir(folder) == ["name"]
