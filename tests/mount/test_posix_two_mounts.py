"""Two mounts of one volume: races, visibility of changes, and permission checks."""

import collections
import contextlib
import errno
import mmap
import multiprocessing
import os
import shutil
import stat
import subprocess
import threading
import time
from functools import partial

import pytest

from dfs.fuse import transport
from tests.mount.differential import EXCHANGE, NOREPLACE, content, create, errno_of, put, renameat2
from tests.support.waiting import wait_until

FORK = multiprocessing.get_context("fork")

pytestmark = pytest.mark.mount
ALICE = 4001
ROUNDS = 40
SOON = 1.0  # seconds for which the kernel may answer from its caches


@pytest.fixture(scope="module")
def both(sides):
    """The root directories of two mounts of a volume."""
    yield sides.mount("two"), sides.mount("two", which=1)
    sides.umount("two", which=1)
    sides.umount("two")


@pytest.fixture
def pair(both, request):
    """A new directory, as both mounts show it."""
    one, two = (m / request.node.name for m in both)
    one.mkdir()
    one.chmod(0o777)
    until(two.exists)
    return one, two


until = partial(wait_until, timeout=5, interval=0.005)


def race(pair, *attempts, uids=(0, 0)):
    """Two processes call `attempt(directory, round)` at the same time, one on each mount.

    Returns a count for each pair of outcomes. An outcome is a return value or the name of an errno.
    """
    barrier, outcomes = FORK.Barrier(2, timeout=30), FORK.SimpleQueue()

    def run(which):
        if uids[which]:
            os.setgroups([])
            os.setgid(uids[which])
            os.setuid(uids[which])
        results = []
        for n in range(ROUNDS):
            barrier.wait()
            try:
                results.append(attempts[which % len(attempts)](pair[which], n))
            except OSError as e:
                results.append(errno.errorcode[e.errno])
        outcomes.put((which, results))

    processes = [FORK.Process(target=run, args=(which,)) for which in range(2)]
    for process in processes:
        process.start()
    for process in processes:
        process.join(60)
        assert process.exitcode == 0
    seen = dict(outcomes.get() for _ in processes)
    return collections.Counter(zip(seen[0], seen[1], strict=True))


def exclusively(where, n):
    os.close(os.open(where / f"f{n}", os.O_CREAT | os.O_EXCL | os.O_WRONLY))


def makes_directory(where, n):
    os.mkdir(where / f"f{n}")


def links(where, n):
    os.link(where / "lock", where / f"f{n}")


def moves(where, n):
    own = f"{where}/{os.getpid()}-{n}"
    create(own)
    renameat2(own, f"{where}/f{n}", NOREPLACE)


def makes_symlink(where, n):
    os.symlink("target", where / f"f{n}")


@pytest.mark.full
@pytest.mark.parametrize(
    "attempts",
    [
        (exclusively,),
        (makes_directory,),
        (links,),
        (moves,),
        (makes_directory, exclusively),
        (makes_symlink, moves),
    ],
    ids=lambda attempts: "-".join(a.__name__ for a in attempts),
)
def test_only_one_of_two_mounts_creates_the_same_name(pair, attempts):
    create(pair[0] / "lock")
    until((pair[1] / "lock").exists)
    results = race(pair, *attempts)
    assert set(results) <= {(None, "EEXIST"), ("EEXIST", None)}, results
    names = [n for n in os.listdir(pair[0]) if n.startswith("f")]
    assert len(names) == ROUNDS


def test_permissions_are_checked_when_another_mount_creates_the_file_concurrently(pair):
    """The file appears between the failed lookup and the create."""

    def opens(where, n):
        fd = os.open(where / f"f{n}", os.O_CREAT | os.O_RDWR, 0o600)
        own = os.fstat(fd).st_uid == os.geteuid()
        os.close(fd)
        return "own" if own else "foreign"

    results = race(pair, opens, uids=(0, ALICE))
    # Root may open what Alice made; Alice may not open what root made.
    assert set(results) <= {("own", "EACCES"), ("foreign", "own")}, results


@pytest.mark.full
def test_create_without_o_excl_opens_a_file_that_another_mount_creates_concurrently(pair):
    """The other mount creates either a file or a link to one."""
    create(pair[0] / "file")
    until((pair[1] / "file").exists)

    def opens(where, n):
        os.close(os.open(where / f"f{n}", os.O_CREAT | os.O_WRONLY, 0o666))

    def makes_link(where, n):
        os.symlink("file", where / f"f{n}")

    assert set(race(pair, opens)) == {(None, None)}
    for n in range(ROUNDS):
        os.unlink(pair[0] / f"f{n}")
    assert set(race(pair, opens, makes_link)) <= {(None, None), (None, "EEXIST")}


def test_name_changes_are_pushed_to_the_other_mount(pair):
    """The other mount's kernel cache is updated at once, unless the machine is overloaded."""
    one, two = pair
    waits = []
    for n in range(5):
        f = f"f{n}"
        create(one / f, b"x")
        waits.append(until((two / f).exists))
        assert f in os.listdir(two)
        os.chmod(one / f, 0o600)
        waits.append(until(lambda f=f: os.stat(two / f).st_mode == stat.S_IFREG | 0o600))
        os.rename(one / f, one / f"{f}-moved")
        waits.append(until(lambda f=f: not (two / f).exists()))
        assert os.listdir(two) == [f"{f}-moved"]
        os.unlink(one / f"{f}-moved")
        waits.append(until(lambda: not os.listdir(two)))
        waits.append(until(lambda f=f: not (two / f"{f}-moved").exists()))
    assert sorted(waits)[len(waits) // 2] < SOON / 2


@pytest.mark.parametrize("replaced", [False, True])
def test_an_open_directory_keeps_its_attributes_when_another_mount_removes_it(pair, replaced):
    one, two = pair
    os.mkdir(one / "d", 0o700)
    fd = os.open(two / "d", os.O_RDONLY)
    try:
        os.rmdir(one / "d")
        if replaced:
            os.mkdir(one / "d")
            create(one / "d/f")
        assert (os.fstat(fd).st_mode & 0o777, os.fstat(fd).st_nlink) == (0o700, 0)
        assert (two / "d").exists() == (two / "d/f").exists() == replaced
    finally:
        os.close(fd)


@pytest.mark.parametrize("replaced", [False, True])
def test_a_directory_that_another_mount_removes_behaves_like_a_local_one(pair, tmp_path, replaced):
    def observe(remover, user):
        os.mkdir(remover / "d", 0o750)
        create(remover / "d/f")
        opened = os.open(user / "d", os.O_RDONLY)
        with contextlib.chdir(user / "d"):
            os.stat("f")
            shutil.rmtree(remover / "d")
            if replaced:
                os.mkdir(remover / "d")
                create(remover / "d/f")
            seen = [
                errno_of(partial(call, "f", dir_fd=fd))
                for call in (os.stat, os.unlink, os.rmdir, os.mkdir, os.readlink, os.mkfifo)
                for fd in (None, opened)
            ]
            seen += [
                errno_of(create, "f"),
                errno_of(os.rename, "f", "g"),
                errno_of(os.fsync, opened),
            ]
            seen += [os.listdir("."), os.listdir(opened), errno_of(os.fchmod, opened, 0o700)]
            seen += [(each.st_mode, each.st_nlink) for each in (os.stat("."), os.fstat(opened))]
            seen += [os.listxattr("."), os.path.samefile("..", user), (user / "d/f").exists()]
        os.close(opened)
        return seen

    assert observe(*pair) == observe(tmp_path, tmp_path)


def test_a_working_directory_that_was_never_opened_outlives_its_removal(pair):
    one, two = pair
    os.mkdir(one / "d", 0o750)
    with contextlib.chdir(two / "d"):
        os.rmdir(one / "d")
        assert (os.stat(".").st_mode & 0o777, os.stat(".").st_nlink) == (0o750, 0)


@pytest.mark.full
@pytest.mark.parametrize("switch", ["link", "exchange"])
def test_a_reader_gets_no_error_from_atomic_deployments(pair, switch):
    """Each deployment waits for a whole read, because the kernel repeats a walk only once."""
    one, two = pair
    outcomes = collections.Counter()
    stop = threading.Event()

    def release(name):
        os.makedirs(one / name / "a/b")
        create(one / name / "a/b/f", b"page")

    def read():
        while not stop.is_set():
            outcomes[errno_of(os.stat, two / "current/a/b/f")] += 1
            outcomes[errno_of(content, two / "current/a/b/f")] += 1

    release("0" if switch == "link" else "current")
    if switch == "link":
        os.symlink("0", one / "current")
    reader = threading.Thread(target=read)
    reader.start()
    try:
        for n in range(1, ROUNDS):
            release(str(n))
            if switch == "link":
                os.symlink(str(n), one / "next")
                os.rename(one / "next", one / "current")
                shutil.rmtree(one / str(n - 1))
            else:
                renameat2(str(one / str(n)), str(one / "current"), EXCHANGE)
                shutil.rmtree(one / str(n))
            calls = sum(outcomes.copy().values())
            until(lambda calls=calls: sum(outcomes.copy().values()) > calls, timeout=30)
    finally:
        stop.set()
        reader.join(60)
    assert set(outcomes) == {0}, outcomes


@pytest.mark.full
def test_names_are_found_in_a_directory_that_is_replaced_all_the_time(pair):
    """Every version of the directory contains the file, so no lookup may return ENOENT.

    The kernel retries a path only once, so two quick replacements can still cause ESTALE.
    """
    one, two = pair
    os.mkdir(one / "d")
    create(one / "d/f")
    until((two / "d/f").exists)
    stop = threading.Event()

    def replace():
        while not stop.is_set():
            os.mkdir(one / "new")
            create(one / "new/f")
            renameat2(str(one / "new"), str(one / "d"), EXCHANGE)
            while errno_of(os.rmdir, one / "new"):  # the other mount may still be making files
                for name in os.listdir(one / "new"):
                    errno_of(os.unlink, one / "new" / name)

    replacing = threading.Thread(target=replace)
    replacing.start()
    codes = collections.Counter()
    try:
        end = time.monotonic() + 3
        n = 0
        while time.monotonic() < end:
            n += 1
            codes[errno_of(os.stat, two / "d/f")] += 1
            codes[errno_of(create, two / f"d/c{n}")] += 1
            codes[errno_of(os.symlink, "target", two / f"d/l{n}")] += 1
            codes[errno_of(os.chmod, two / "d", 0o755)] += 1
    finally:
        stop.set()
        replacing.join(20)
    assert set(codes) <= {0, errno.ESTALE}, codes
    assert codes[0] > 10 * codes[errno.ESTALE]


@pytest.mark.parametrize("size", [100, 5_000, 300_000])
def test_no_cache_is_stale_after_an_open(pair, size):
    """Data, size and times: in both directions, grown, cut, and written in the middle."""
    one, two = pair
    create(one / "f", b"-" * size)
    for n in range(6):
        data = bytes([65 + n]) * (size + n % 3)
        writer, reader = (one, two) if n % 2 else (two, one)
        assert len(content(reader / "f")) > 0  # the kernel has pages, size and times
        put(writer / "f", data, os.O_TRUNC)
        assert content(reader / "f") == data
        fd = os.open(writer / "f", os.O_RDWR)
        os.pwrite(fd, b"middle", size // 2)
        os.ftruncate(fd, size - 10)
        os.close(fd)
        expected = bytearray(data)
        expected[size // 2 : size // 2 + 6] = b"middle"
        fd = os.open(reader / "f", os.O_RDONLY)
        assert os.fstat(fd).st_size == size - 10
        assert os.fstat(fd).st_mtime_ns == os.stat(writer / "f").st_mtime_ns
        assert os.pread(fd, 2 * size, 0) == expected[: size - 10]
        os.close(fd)


def test_an_open_file_soon_shows_changes_from_the_other_mount(pair):
    """Neither the size nor the times reveal the change."""
    one, two = pair
    create(one / "f", b"a" * 300_000)
    until((two / "f").exists)
    with open(two / "f", "rb", buffering=0) as reader:
        for n in range(1, 6):
            times = os.stat(one / "f")
            with open(one / "f", "r+b", buffering=0) as file:
                os.pwrite(file.fileno(), b"%d" % n, 150_000)
            os.utime(one / "f", ns=(times.st_atime_ns, times.st_mtime_ns))
            until(lambda n=n: os.pread(reader.fileno(), 1, 150_000) == b"%d" % n)


def inodes(where):
    """The number of inodes in the volume."""
    found = os.statvfs(where)
    return found.f_files - found.f_ffree


@pytest.fixture(scope="module")
def counted(sides):
    """Two mounts of a volume whose inode count no orphans of other tests can change."""
    yield sides.mount("counted"), sides.mount("counted", which=1)
    sides.umount("counted", which=1)
    sides.umount("counted")


@pytest.mark.full
@pytest.mark.parametrize("how", ["unlink", "replace"])
def test_a_file_removed_by_another_mount_stays_usable_until_its_last_close(counted, how):
    """It can be read, written, mapped, and opened again through its descriptor."""
    one, two = counted
    before = inodes(one) + (how == "replace")
    data = os.urandom(300_000)
    create(one / "f", data)
    until((two / "f").exists)
    fd = os.open(two / "f", os.O_RDWR)
    mapped = mmap.mmap(fd, len(data))
    if how == "unlink":
        os.unlink(one / "f")
    else:
        create(one / "new", b"new")
        os.rename(one / "new", one / "f")
    time.sleep(3)  # longer than it takes to purge a file that is not open
    assert mapped[:] == data
    assert os.fstat(fd).st_nlink == 0
    os.pwrite(fd, b"written", 0)
    os.fsync(fd)
    again = os.open(f"/proc/self/fd/{fd}", os.O_RDONLY)
    os.close(fd)
    assert os.pread(again, 1 << 20, 0) == b"written" + data[7:]
    mapped.close()
    os.close(again)
    wait_until(lambda: inodes(one) == before, what="the purge in the background")


@pytest.mark.kernel_transport("expensive, and does not depend on the transport")
@pytest.mark.full
def test_both_mounts_may_delete_the_same_tree_at_once(pair):
    one, two = pair
    for n in range(3):
        tree = one / f"tree{n}"
        for d in range(8):
            (tree / f"d{d}").mkdir(parents=True)
            for f in range(8):
                (tree / f"d{d}" / f"f{f}").write_text("x")
        until((two / f"tree{n}/d7/f7").exists)
        running = [subprocess.Popen(["rm", "-rf", where / f"tree{n}"]) for where in pair]
        assert [process.wait(60) for process in running] == [0, 0]
        assert not tree.exists()
        until(lambda n=n: not (two / f"tree{n}").exists())


@pytest.mark.full
def test_a_name_that_the_other_mount_replaces_all_the_time_can_be_opened(pair):
    one, two = pair
    create(one / "f", b"x")
    until((two / "f").exists)
    stop = threading.Event()

    def replace():
        while not stop.is_set():
            create(one / "new", b"x")
            os.rename(one / "new", one / "f")

    replacing = threading.Thread(target=replace)
    replacing.start()
    codes = collections.Counter()
    try:
        end = time.monotonic() + 4
        while time.monotonic() < end:
            codes[errno_of(content, two / "f")] += 1
    finally:
        stop.set()
        replacing.join(20)
    assert set(codes) == {0}


def append_lines(path, who, count):
    with open(path, "ab", buffering=0) as log:
        for n in range(count):
            log.write(b"%d:%d\n" % (who, n))
            if n % 7 == 0:
                os.fsync(log.fileno())


def reopen(path, stop):
    while not stop.is_set():
        os.stat(path)
        os.close(os.open(path, os.O_RDONLY))


def test_appends_from_both_mounts_lose_nothing(pair):
    """Four programs keep a log open on two mounts; each line is there once, in its writer's order.

    Two other programs keep opening the log, which changes the size that the kernel has for it.
    """
    one, two = pair
    create(one / "log")
    until((two / "log").exists)
    count = 150
    writers = [
        FORK.Process(target=append_lines, args=(pair[who % 2] / "log", who, count))
        for who in range(4)
    ]
    stop = FORK.Event()
    openers = [FORK.Process(target=reopen, args=(side / "log", stop)) for side in pair]
    for process in (*openers, *writers):
        process.start()
    for writer in writers:
        writer.join(60)
    stop.set()
    for opener in openers:
        opener.join(60)
    assert [process.exitcode for process in (*openers, *writers)] == [0] * 6
    found = content(one / "log").splitlines()
    assert content(two / "log").splitlines() == found
    assert len(found) == 4 * count
    for who in range(4):
        mine = [line for line in found if line.startswith(b"%d:" % who)]
        assert mine == [b"%d:%d" % (who, n) for n in range(count)]


@pytest.mark.full
def test_a_reader_misses_no_synced_line_during_concurrent_appends(pair):
    one, two = pair
    kernel = tuple(map(int, os.uname().release.split(".")[:2]))
    stop = FORK.Event()

    def append(path):
        with open(path, "ab", buffering=0) as log:
            while not stop.is_set():
                log.write(b"x" * 5000 + b"\n")
                time.sleep(0.004)

    def find(line, start):
        """Stop at the wanted line, because under load a reader never catches up with the writers."""
        fd, seen = os.open(one / "log", os.O_RDONLY), b""
        try:
            while line not in seen:
                more = os.pread(fd, 1 << 20, start + len(seen))
                assert more, f"{line} is missing"
                seen += more
        finally:
            os.close(fd)
        return start + seen.index(line)

    create(one / "log", b"")
    until((two / "log").exists)
    writers = [FORK.Process(target=append, args=(one / "log",)) for _ in range(2)]
    for writer in writers:
        writer.start()
    try:
        with open(two / "log", "ab", buffering=0) as log:
            after = 0
            for n in range(20):
                log.write(b"line %d\n" % n)
                os.fsync(log.fileno())
                after = find(b"line %d\n" % n, after)
    finally:
        stop.set()
        for writer in writers:
            writer.join()
    with open(one / "log", "ab"), open(one / "log", "rb") as log:
        if transport.default_transport() == transport.KERNEL and kernel >= (6, 6):  # others cannot
            with mmap.mmap(log.fileno(), 0, access=mmap.ACCESS_READ) as mapped:
                assert mapped.find(b"line 19\n") > 0


def test_an_appender_reads_the_earlier_appends_of_others(pair):
    one, two = pair
    create(one / "log")
    until((two / "log").exists)
    a, b = (os.open(where / "log", os.O_RDWR | os.O_APPEND) for where in pair)
    wanted = b""
    for n in range(20):
        for fd in (a, b):
            line = b"%d %d\n" % (fd, n)
            os.write(fd, line)
            os.fsync(fd)
            wanted += line
            assert os.pread(fd, 10_000, 0) == wanted
    os.close(a)
    os.close(b)
