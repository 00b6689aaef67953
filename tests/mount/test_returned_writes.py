"""A write that has returned is a fact on every mount, although no program syncs."""

import mmap
import multiprocessing
import os
import signal
import time
from contextlib import ExitStack
from itertools import pairwise
from random import Random

import pytest

from dfs.client.session.leases.buffer_recalls import STALL_LIMIT
from tests.support.shared_writes import MOUNTS, PATHS, SharedFiles, require_content

pytestmark = pytest.mark.mount
FORK = multiprocessing.get_context("fork")
APPEND = os.O_WRONLY | os.O_APPEND


@pytest.fixture(scope="module")
def roots(sides):
    return [sides.mount("returned", which=n) for n in range(MOUNTS)]


@pytest.fixture
def tops(roots, request):
    """A new directory, as each mount shows it."""
    (roots[0] / request.node.name).mkdir()
    return [root / request.node.name for root in roots]


class Descriptors:
    """What one mount has open of a file."""

    def __init__(self, path):
        self.path = path
        self.open()

    def open(self):
        self.plain = os.open(self.path, os.O_RDWR)
        self.log = os.open(self.path, APPEND)

    def close(self):
        os.close(self.plain)
        os.close(self.log)

    def perform(self, call):
        if call.kind == "write":
            os.pwrite(self.plain, call.data, call.offset)
        elif call.kind == "append":
            os.write(self.log, call.data)
        elif call.kind == "truncate":
            os.ftruncate(self.plain, call.offset)
        elif call.kind == "stat":
            require_content(call, self.path.stat().st_size)
        elif call.kind == "fstat":
            require_content(call, os.fstat(self.plain).st_size)
            require_content(call, os.pread(self.plain, len(call.content) + 1, 0))
        elif call.kind == "open":
            require_content(call, self.path.read_bytes())
        elif call.kind == "reopen":
            self.close()
            self.open()
        else:
            for _ in range(2):
                self.path.with_name("temporary").touch()
                self.path.with_name("temporary").unlink()


@pytest.mark.full
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_each_call_comes_after_the_unsynced_writes_of_all_mounts(tops, seed):
    files = SharedFiles(seed)
    has_exact_fstat = os.environ.get("DFS_FUSE_TRANSPORT") != "pyfuse3"
    for path in PATHS:
        (tops[0] / path).parent.mkdir(exist_ok=True)
        (tops[0] / path).touch()
    with ExitStack() as stack:
        opened = [{path: Descriptors(top / path) for path in PATHS} for top in tops]
        for each in (each for of_mount in opened for each in of_mount.values()):
            stack.callback(each.close)
        for call in files.calls(100):
            if has_exact_fstat or call.kind != "fstat":
                opened[call.mount][call.path].perform(call)
    for top in tops:
        assert {path: (top / path).read_bytes() for path in PATHS} == files.contents


def append_timed(path, number, seconds, results):
    """Append numbered lines, and report when each write began and returned."""
    times = []
    with open(path, "ab", buffering=0) as log:
        end = time.monotonic() + seconds
        while (began := time.monotonic()) < end or len(times) < 100:
            log.write(b"%d %d\n" % (number, len(times)))
            times.append((began, time.monotonic()))
    results.put((number, times))


def test_the_lines_of_busy_loggers_are_in_the_order_of_their_writes(tops):
    results = FORK.SimpleQueue()
    loggers = [
        FORK.Process(target=append_timed, args=(top / "log", n, 2, results))
        for n, top in enumerate(tops)
    ]
    for logger in loggers:
        logger.start()
    times = dict(results.get() for _ in loggers)
    for logger in loggers:
        logger.join()
    lines = [tuple(map(int, line.split())) for line in (tops[0] / "log").read_bytes().splitlines()]
    assert sorted(lines) == [(n, i) for n in sorted(times) for i in range(len(times[n]))]
    for (began, _), (_, returned) in pairwise(times[n][i] for n, i in lines):
        assert began < returned, "a line follows one whose write began after its own had returned"


@pytest.mark.kernel_transport("pyfuse3 keeps appends in the page cache")
@pytest.mark.full
def test_a_killed_logger_leaves_no_part_of_a_line(tops):
    line = b"x" * 4000 + b"\n"

    def log_for_ever(started):
        with open(tops[0] / "log", "ab", buffering=0) as log:
            log.write(line)
            started.set()
            while True:
                log.write(line)

    for _ in range(20):
        started = FORK.Event()
        logger = FORK.Process(target=log_for_ever, args=(started,))
        logger.start()
        started.wait()
        os.kill(logger.pid, signal.SIGKILL)
        logger.join()
    assert set((tops[1] / "log").read_bytes().splitlines(keepends=True)) == {line}


@pytest.mark.full
def test_a_writev_of_more_buffers_than_a_request_holds_stays_in_one_piece(tops):
    def append(top, letter):
        with open(top / "log", "ab", buffering=0) as log:
            for _ in range(20):
                os.writev(log.fileno(), [*(letter * 3 for _ in range(999)), b"\n"])

    def interrupt(top):
        with open(top / "log", "ab", buffering=0) as log:
            for _ in range(100):
                log.write(b"short\n")
                time.sleep(0.01)

    writers = [
        FORK.Process(target=append, args=each) for each in zip(tops, (b"a", b"b"), strict=False)
    ]
    writers.append(FORK.Process(target=interrupt, args=(tops[2],)))
    for writer in writers:
        writer.start()
    for writer in writers:
        writer.join()
    assert set((tops[0] / "log").read_bytes().split()) == {b"a" * 2997, b"b" * 2997, b"short"}


@pytest.mark.parametrize("flags", [APPEND, os.O_RDWR | os.O_APPEND], ids=["write", "read-write"])
def test_a_mapping_and_a_reader_see_the_appends_of_their_own_mount(tops, flags):
    path = tops[0] / "log"
    path.write_bytes(b"start")
    with open(path, "rb") as reader, open(os.open(path, flags), "ab", buffering=0) as log:
        for n in range(1, 30):
            with mmap.mmap(reader.fileno(), 0, prot=mmap.PROT_READ) as mapped:
                assert mapped[:] == b"start" + b"x" * 300 * (n - 1)
            log.write(b"x" * 300)


@pytest.mark.kernel_transport("pyfuse3 does not tell `fstat` from a read")
def test_sendfile_reaches_the_size_that_fstat_has_shown(tops, tmp_path):
    with open(tops[0] / "log", "ab", 0) as log, open(tops[1] / "log", "rb") as source:
        for size in range(0, 1000, 100):
            log.write(b"x" * 100)
            assert os.fstat(source.fileno()).st_size == size + 100
            with open(tmp_path / "copy", "wb") as copy:
                assert os.sendfile(copy.fileno(), source.fileno(), size, 100) == 100


@pytest.mark.full
@pytest.mark.parametrize("longest", [5000, 70_000, 1_200_000])
def test_a_follower_reads_what_two_mounts_append_and_delays_neither(tops, longest):
    (tops[0] / "log").touch()

    def append(number):
        random = Random(number)
        with open(tops[number] / "log", "ab", buffering=0) as log:
            for count in range(300):
                began = time.monotonic()
                log.write(
                    b"%d" % number * (random.randrange(5000) if count % 30 else longest) + b"\n"
                )
                assert time.monotonic() - began < STALL_LIMIT, "only a timeout has ended the wait"

    writers = [FORK.Process(target=append, args=(number,)) for number in range(2)]
    with open(tops[0] / "log", "ab"), open(tops[0] / "log", "rb", buffering=0) as follower:
        for writer in writers:
            writer.start()
        seen = bytearray()
        while any(writer.is_alive() for writer in writers):
            seen += follower.read(1 << 16)
    assert [writer.exitcode for writer in writers] == [0, 0]
    assert (tops[1] / "log").read_bytes().startswith(seen)
