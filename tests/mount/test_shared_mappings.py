"""Writable mappings of one file on two mounts give the right result or an error."""

import ctypes
import errno
import fcntl
import mmap
import multiprocessing
import os
import random
import re
import signal
import struct
import subprocess
import time
from collections import Counter
from contextlib import contextmanager, nullcontext
from pathlib import Path

import pytest

from tests.mount.survivingmount import Mount

pytestmark = [
    pytest.mark.mount,
    pytest.mark.kernel_transport("pyfuse3 does not say which WRITE has the pages of a mapping"),
]
FORK = multiprocessing.get_context("fork")
SIZE = 16 * mmap.PAGESIZE
WHOLE_FILE = struct.pack("hhqqi", fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)


@pytest.fixture
def paths(sides, request):
    """A new file of dots, as each of two mounts shows it."""
    one, two = (sides.mount("mapped", which=n) / request.node.name for n in range(2))
    one.write_bytes(b"." * SIZE)
    return one, two


@contextmanager
def mapped(path):
    with open(path, "r+b") as file, mmap.mmap(file.fileno(), 0) as mapping:
        yield mapping


def run_on_each(paths, work):
    workers = [FORK.Process(target=work, args=each) for each in enumerate(paths)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    assert [worker.exitcode for worker in workers] == [0, 0]


def test_changes_of_different_bytes_in_one_page_both_stay(paths):
    with mapped(paths[0]) as one, mapped(paths[1]) as two:
        one[0:2] = b"a\0"
        two[4:6] = b"bb"
        two.flush()
        one.flush()
    assert [path.read_bytes()[:7] for path in paths] == [b"a\0..bb."] * 2


def test_a_dirty_page_undoes_neither_a_write_nor_a_truncation_of_another_mount(paths):
    with mapped(paths[0]) as one:
        one[0] = one[SIZE - 1] = ord("a")
        with open(paths[1], "r+b", buffering=0) as two:
            os.pwrite(two.fileno(), b"b", 4)
            two.truncate(6)
        one.flush(0, mmap.PAGESIZE)
    assert [path.read_bytes() for path in paths] == [b"a...b."] * 2


def flush_errno(mapping):
    try:
        mapping.flush()
    except OSError as error:
        return error.errno
    return 0


@pytest.mark.parametrize("byte", [0, 3])
def test_msync_fails_if_both_mounts_have_changed_the_same_word(paths, byte):
    """Two increments give the same value, and two numbers would be mixed to a third."""
    with mapped(paths[0]) as one, mapped(paths[1]) as two:
        one[0] += 1
        two[byte] += 1
        # A sync by another program on this machine can write either page back first.
        assert {flush_errno(two), flush_errno(one)} == {0, errno.EIO}


@pytest.mark.full
@pytest.mark.parametrize("lock", ["fcntl", "flock on another file", "OFD lock on another file"])
def test_a_lock_hands_a_mapping_over_without_msync(paths, lock):
    def count(_number, path):
        with open(path, "r+b") as file, mmap.mmap(file.fileno(), 0) as mapping:
            for _ in range(30):
                with open(path.with_suffix(".lock"), "ab") as other:
                    if lock == "fcntl":
                        fcntl.lockf(file, fcntl.LOCK_EX)
                    elif lock == "flock on another file":
                        fcntl.flock(other, fcntl.LOCK_EX)
                    else:
                        fcntl.fcntl(other, fcntl.F_OFD_SETLKW, WHOLE_FILE)
                    mapping[0] += 1
                    fcntl.lockf(file, fcntl.LOCK_UN)

    run_on_each(paths, count)
    assert paths[0].read_bytes()[0] == ord(".") + 60


@pytest.mark.full
def test_a_lock_is_free_after_its_close_although_its_pages_are_still_collected(paths):
    """The kernel sends the release in the background, and gives its owner to a later open."""
    lock = paths[0].with_suffix(".lock")
    with mapped(paths[0]) as mapping:
        for count in range(40):
            paths[1].stat()  # It ends the lease, under which an unlock collects nothing.
            with open(lock, "ab") as first:
                fcntl.flock(first, fcntl.LOCK_EX)
                mapping[0] = count
            with open(paths[0]), open(lock, "ab") as second:  # It has another owner.
                fcntl.flock(second, fcntl.LOCK_EX | fcntl.LOCK_NB)


@pytest.mark.full
def test_the_close_that_ends_a_lock_returns_after_the_pages_are_written(paths):
    """Otherwise a `munmap` would hide them from the mount before the kernel writes them."""
    with mapped(paths[0]) as mapping:
        for count in range(20):
            with open(paths[0].with_suffix(".lock"), "ab") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                mapping[0] = count
                # A change ends the lease, under which an unlock collects nothing. A read may not.
                paths[1].with_suffix(".other").touch()
            assert is_clean(paths[0])


def is_clean(path):
    smaps = Path("/proc/self/smaps").read_text().partition(str(path))[2]
    return re.findall(r"_Dirty: +(\d+)", smaps.partition("VmFlags")[0])[-2:] == ["0", "0"]


def test_a_hole_in_a_mapped_page_is_no_change_of_the_mapping(paths):
    with mapped(paths[0]) as one, open(paths[1], "r+b", buffering=0) as two:
        os.pwrite(two.fileno(), b"b", SIZE - 1)
        paths[0].stat()
        assert one[:8] == b"." * 8
        subprocess.run(["fallocate", "--punch-hole", "-o0", "-l8", paths[0]], check=True)
        one[:4] = b"...."
        one.flush()
    assert paths[1].read_bytes()[:9] == b"....\0\0\0\0."


def test_an_unlock_passes_on_a_mapping_that_is_no_longer_writable(paths):
    libc = ctypes.CDLL(None)
    with open(paths[0], "r+b") as one, mmap.mmap(one.fileno(), 0) as mapping:
        address = ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(mapping)))
        fcntl.flock(one, fcntl.LOCK_EX)
        mapping[0] = ord("a")
        assert libc.mprotect(address, SIZE, mmap.PROT_READ) == 0
        fcntl.flock(one, fcntl.LOCK_UN)
        with open(paths[1], "rb") as two:
            fcntl.flock(two, fcntl.LOCK_SH)
            assert two.read(1) == b"a"


@pytest.mark.full
def test_a_mapped_header_clears_none_of_the_records_that_follow_it(paths):
    paths[0].write_bytes(b"." * 16)

    def append(number, path):
        with (
            open(path, "r+b") as file,
            mmap.mmap(file.fileno(), 16) as header,
            open(path, "ab", buffering=0) as log,
        ):
            for count in range(300):
                log.write(b"%d" % number * 15 + b"\n")
                if number:
                    header[0] = 1 + count % 200
                    header.flush()

    run_on_each(paths, append)
    assert Counter(paths[1].read_bytes()[16:].split()) == {b"0" * 15: 300, b"1" * 15: 300}


@pytest.mark.full
def test_workers_fill_alternate_words_of_the_same_pages(paths):
    def fill(number, path):
        offsets = [*range(4 * number, SIZE, 8)]
        random.Random(number).shuffle(offsets)
        with mapped(path) as mapping:
            for done, offset in enumerate(offsets):
                mapping[offset] = number
                if done % 125 == 0:
                    mapping.flush()
            mapping.flush()

    run_on_each(paths, fill)
    assert paths[0].read_bytes() == b"\0...\1..." * (SIZE // 8)


@pytest.mark.full
@pytest.mark.parametrize("is_changed", [False, True])
def test_a_new_mount_process_refuses_dirty_pages_only_after_an_unseen_change(sides, is_changed):
    volume = f"remapped{is_changed:d}"
    mount = Mount(sides, volume)
    other = sides.mount(volume) / "file"
    other.write_bytes(b"." * SIZE)
    with open(mount.where / "file", "r+b") as file, mmap.mmap(file.fileno(), 0) as one:
        one[0] = ord("a")
        server = mount.server()
        os.kill(mount.supervisor, signal.SIGSTOP)
        try:
            os.kill(server, signal.SIGKILL)
            if is_changed:
                with open(other, "r+b", buffering=0) as two:
                    two.write(b"....b")
        finally:
            os.kill(mount.supervisor, signal.SIGCONT)
        with pytest.raises(OSError, match=os.strerror(errno.EIO)) if is_changed else nullcontext():
            one.flush()
    assert other.read_bytes()[:5] == (b"....b" if is_changed else b"a....")


@pytest.mark.full
@pytest.mark.kernel_transport("--survive needs it, and so does the merge of pages")
@pytest.mark.parametrize("own_change", ["none", "synced page", "synced write", "truncation"])
def test_a_crash_just_after_the_open_keeps_the_dirty_pages(sides, own_change):
    """LMDB never syncs its lock file, so it would not even learn of the loss."""
    mount = Mount(sides, "fresh")
    other = sides.mount("fresh") / own_change
    other.write_bytes(b"." * SIZE)
    server = mount.server()
    path = mount.where / own_change
    with open(path, "r+b", buffering=0) as file, mmap.mmap(file.fileno(), 0) as mapping:
        if own_change == "synced page":
            mapping[1] = ord("b")
            mapping.flush()
        elif own_change == "synced write":
            file.write(b".b")
            os.fsync(file.fileno())
        elif own_change == "truncation":
            file.truncate(2 * SIZE)
        other.stat()  # It recalls a write lease.
        mapping[0] = ord("a")
        os.kill(server, signal.SIGKILL)
        mapping.flush()
    assert other.read_bytes()[:1] == b"a"


def store_slots(path, number, seconds):
    """Fill every other word. Return how many, or None after an error."""
    count = 0
    end = time.monotonic() + seconds
    try:
        with mapped(path) as mapping:
            while time.monotonic() < end and count < SIZE // 8:
                mapping[8 * count + 4 * number] = number
                count += 1
                time.sleep(0.003)
                if count % 10 == 0:
                    mapping.flush()
            mapping.flush()
    except OSError as e:
        if e.errno != errno.EIO:
            raise
        return None
    return count


@pytest.mark.full
@pytest.mark.kernel_transport("--survive needs it, and so does the merge of pages")
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "paused"])
def test_a_fault_of_one_mount_undoes_no_store_of_another(sides, fault):
    volume = f"slots{fault:d}"
    mount = Mount(sides, volume)
    for name in "abc":
        paths = mount.where / name, sides.mount(volume) / name
        paths[0].write_bytes(b"." * SIZE)
        with FORK.Pool(2) as pool:
            work = pool.starmap_async(store_slots, [(paths[n], n, 3) for n in range(2)])
            time.sleep(0.7)
            os.kill(server := mount.server(), fault)
            if fault == signal.SIGSTOP:
                time.sleep(2)
                os.kill(server, signal.SIGCONT)
            counts = work.get()
        content = paths[1].read_bytes()
        assert content[4::8].count(1) == counts[1]
        if fault == signal.SIGSTOP or counts[0] is not None:
            assert content[0::8].count(0) == counts[0]
