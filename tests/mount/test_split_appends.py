"""Appends from two mounts stay in one piece, although the kernel passes them on in parts."""

import ctypes
import fcntl
import mmap
import multiprocessing
import os
import struct
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager

import pytest

from dfs.client.data.writing.commits import APPEND_STALL_LIMIT
from tests.mount.differential import content, create
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.full]
FORK = multiprocessing.get_context("fork")
APPEND = os.O_WRONLY | os.O_APPEND
PAGE = mmap.PAGESIZE
USERFAULTFD_IOC_NEW, UFFDIO_API, UFFDIO_REGISTER = 0xAA00, 0xC018AA3F, 0xC020AA00
UFFD_API, MODE_MISSING = 0xAA, 1


@pytest.fixture(scope="module")
def both(sides):
    yield sides.mount("split"), sides.mount("split", which=1)
    sides.umount("split", which=1)
    sides.umount("split")


@pytest.fixture
def logs(both, request):
    """A new file, as both mounts show it."""
    one, two = (mount / request.node.name for mount in both)
    create(one)
    wait_until(two.exists)
    return one, two


def keep_closing(writer, _reader):
    os.close(os.dup(writer))


def keep_following(_writer, reader):
    os.fstat(reader)
    os.read(reader, 1 << 16)


@pytest.mark.parametrize("disturb", [keep_closing, keep_following])
def test_another_process_cuts_no_append(logs, disturb):
    """Most records cross a page boundary, where the kernel splits them."""
    records = [b"a" * 3000 + b"\n", b"b" * 3000 + b"\n"]
    count = 100

    def repeat(stop, *descriptors):
        while not stop.is_set():
            disturb(*descriptors)

    def append(log, record):
        reader = os.open(log, os.O_RDONLY)  # It uses the page cache, because it is opened first.
        writer = os.open(log, APPEND)
        stop = FORK.Event()
        other = FORK.Process(target=repeat, args=(stop, writer, reader), daemon=True)
        other.start()
        for _ in range(count):
            os.write(writer, record)
            os.fsync(writer)
        stop.set()
        other.join()
        assert other.exitcode == 0

    writers = [FORK.Process(target=append, args=each) for each in zip(logs, records, strict=True)]
    for writer in writers:
        writer.start()
    for writer in writers:
        writer.join()
    assert [writer.exitcode for writer in writers] == [0, 0]
    found = content(logs[0]).splitlines(keepends=True)
    assert [found.count(record) for record in records] == [count, count]


@contextmanager
def stalling(memory):
    """Block accesses to untouched pages, as slow swap does. Yields a wait for the first one."""
    with open("/dev/userfaultfd", "rb") as device:
        faults = fcntl.ioctl(device, USERFAULTFD_IOC_NEW, os.O_CLOEXEC)
    try:
        address = ctypes.addressof(ctypes.c_char.from_buffer(memory))
        fcntl.ioctl(faults, UFFDIO_API, struct.pack("3Q", UFFD_API, 0, 0))
        region = struct.pack("4Q", address, len(memory), MODE_MISSING, 0)
        fcntl.ioctl(faults, UFFDIO_REGISTER, region)
        yield lambda: os.read(faults, 32)
    finally:
        os.close(faults)


@pytest.mark.parametrize(("start", "flags"), [(1, 0), (0, os.O_DIRECT)], ids=["cached", "direct"])
def test_a_writer_that_stalls_inside_its_write_is_not_interleaved(logs, start, flags):
    """The cached write stalls at a page boundary of the file, and the direct one within a page."""
    memory = mmap.mmap(-1, 2 * PAGE, mmap.MAP_PRIVATE)
    memory[:PAGE] = b"a" * PAGE
    record = memoryview(memory)[start:]
    with (
        open(os.open(logs[0], APPEND | flags), "ab", buffering=0) as one,
        open(logs[1], "ab", buffering=0) as two,
        ThreadPoolExecutor() as pool,
    ):
        one.write(b">")
        os.fsync(one)
        with stalling(memory) as wait_for_fault:
            writing = pool.submit(one.write, record)
            wait_for_fault()
            time.sleep(3)  # The first part is due for write-back after a second.
            other = pool.submit(two.write, b"other")
            wait([other], timeout=3)  # It has to wait if the first part lies under a lease.
        assert writing.result() == len(record)
        other.result()
    assert content(logs[1]) in (b">other" + record, b">" + record + b"other")


@pytest.mark.parametrize("call", ["none", "chmod", "link", "rename", "rename directory", "read"])
def test_a_complete_append_that_ends_with_a_page_is_committed_without_a_close(both, call):
    directory = both[0] / call
    directory.mkdir()
    path = directory / "log"
    calls = {
        "none": lambda: None,
        "chmod": lambda: path.chmod(0o600),
        "link": lambda: os.link(path, directory / "link"),
        "rename": lambda: path.rename(directory / "old"),
        "rename directory": lambda: directory.rename(both[0] / "moved"),
        "read": lambda: os.pread(log.fileno(), PAGE, 0),
    }
    with open(path, "a+b", buffering=0) as log, open(both[1] / call / "log", "rb") as other:
        log.write(b">")
        began = time.monotonic()
        log.write(bytes(PAGE - 1))
        calls[call]()
        wait_until(lambda: os.fstat(other.fileno()).st_size == PAGE, timeout=60)
        assert time.monotonic() - began < APPEND_STALL_LIMIT, "only the timeout has ended the wait"


@pytest.mark.parametrize("has", ["another name", "a dirty page"])
def test_a_rename_does_not_wait_for_the_lock_that_it_holds(logs, has):
    path = logs[0]
    with open(path, "a+b", buffering=0) as log:
        log.write(b">")
        os.fsync(log)
        with mmap.mmap(log.fileno(), 1) as mapping:
            if has == "another name":
                os.link(path, path.with_suffix(".link"))
            else:
                mapping[:] = b"<"
            began = time.monotonic()
            log.write(bytes(PAGE - 1))
            path.rename(path.with_suffix(".old"))
            assert time.monotonic() - began < APPEND_STALL_LIMIT
