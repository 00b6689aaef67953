"""Locks between two mounts of a volume, and the programs that rely on them."""

import contextlib
import errno
import fcntl
import os
import signal
import sqlite3
import struct
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from dfs.mounts.serving import fence_at
from tests.mount.differential import errno_of
from tests.support.clusters.localcluster import mount_process
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.kernel_transport("pyfuse3 delivers no locks")]


@pytest.fixture(scope="module")
def both(sides):
    """The root directories of two mounts of a volume that deliver locks."""
    yield sides.mount("locks"), sides.mount("locks", which=1)
    sides.umount("locks", which=1)
    sides.umount("locks")


@pytest.fixture
def pair(both, request):
    """One new file, open on both mounts."""
    name = request.node.name
    with open(both[0] / name, "w+b", buffering=0) as one:
        os.fsync(one.fileno())
        with open(both[1] / name, "r+b", buffering=0) as two:
            yield one, two


def busy(lock, *args):
    """Whether a lock is refused."""
    try:
        lock(*args)
    except BlockingIOError:
        return True
    return False


def take(lock, *args):
    """Acquire a lock that was just released. An unlock does not wait for the volume's leader."""
    until = time.monotonic() + 5
    while busy(lock, *args):
        assert time.monotonic() < until
        time.sleep(0.01)


def getlk(file, kind, start, length):
    """The (kind, start, length, pid) of the conflicting lock."""
    asked = struct.pack("hhqqi4x", kind, 0, start, length, 0)
    kind, _, start, length, pid = struct.unpack("hhqqi4x", fcntl.fcntl(file, fcntl.F_GETLK, asked))
    return kind, start, length, pid


@contextlib.contextmanager
def program(code, *args):
    """Run a Python program. The block begins after its first output."""
    command = [
        sys.executable,
        "-c",
        f"import fcntl, os, signal, sys, time\n{code}",
        *map(str, args),
    ]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            process.stdout.readline()
            yield process
        finally:
            process.kill()


def test_a_flock_holds_on_both_mounts(pair):
    one, two = pair
    exclusive = fcntl.LOCK_EX | fcntl.LOCK_NB
    fcntl.flock(one, fcntl.LOCK_EX)
    assert busy(fcntl.flock, two, exclusive)
    assert busy(fcntl.flock, two, fcntl.LOCK_SH | fcntl.LOCK_NB)
    fcntl.lockf(two, exclusive)  # the other family
    fcntl.flock(one, fcntl.LOCK_SH)
    fcntl.flock(two, fcntl.LOCK_SH)
    assert busy(fcntl.flock, one, exclusive)
    fcntl.flock(two, fcntl.LOCK_UN)
    take(fcntl.flock, one, exclusive)
    one.close()
    take(fcntl.flock, two, exclusive)


def test_range_locks_hold_on_both_mounts(pair):
    one, two = pair
    exclusive = fcntl.LOCK_EX | fcntl.LOCK_NB
    fcntl.lockf(one, fcntl.LOCK_EX, 10, 10)
    code = (
        "f = open(sys.argv[1], 'r+b'); fcntl.lockf(f, fcntl.LOCK_EX, 10, 30); print(flush=True)\n"
        "time.sleep(60)"
    )
    with program(code, one.name) as process:
        fcntl.lockf(two, exclusive, 10, 0)
        assert getlk(one, fcntl.F_RDLCK, 30, 5) == (fcntl.F_WRLCK, 30, 10, process.pid)
        process.kill()
        process.wait()
        take(fcntl.lockf, two, exclusive, 10, 30)
    with open(one.name, "rb"):
        pass  # closing any descriptor ends the locks of a process
    take(fcntl.lockf, two, exclusive, 10, 10)
    assert getlk(two, fcntl.F_WRLCK, 0, 0)[0] == fcntl.F_UNLCK


def test_a_waiter_gets_the_lock_and_sees_the_data_written_under_it(pair):
    one, two = pair
    os.pwrite(one.fileno(), b"old", 0)
    os.fsync(one.fileno())
    until = time.monotonic() + 5  # a reader without a lock sees the change a moment later
    while os.pread(two.fileno(), 3, 0) != b"old":
        assert time.monotonic() < until
        time.sleep(0.01)
    fcntl.flock(one, fcntl.LOCK_EX)
    code = (
        "f = open(sys.argv[1], 'r+b', buffering=0); f.read(); print(flush=True)\n"
        "fcntl.flock(f, fcntl.LOCK_EX); f.seek(0); print(f.read(), os.fstat(f.fileno()).st_size)"
    )
    with program(code, two.name) as process:
        time.sleep(0.3)
        os.pwrite(one.fileno(), b"something new", 0)
        fcntl.flock(one, fcntl.LOCK_UN)
        assert process.stdout.read() == "b'something new' 13\n"


def test_a_signal_ends_the_wait(pair):
    one, two = pair
    fcntl.flock(one, fcntl.LOCK_EX)
    code = (
        "def stop(*_): raise TimeoutError\n"
        "signal.signal(signal.SIGTERM, stop)\n"
        "f = open(sys.argv[1], 'r+b'); print(flush=True)\n"
        "try: fcntl.flock(f, fcntl.LOCK_EX)\n"
        "except TimeoutError: print('stopped', flush=True)\n"
        "time.sleep(60)"
    )
    with program(code, two.name) as process:
        time.sleep(0.5)
        process.send_signal(signal.SIGTERM)
        assert process.stdout.readline() == "stopped\n"
        fcntl.flock(one, fcntl.LOCK_UN)
        take(fcntl.flock, one, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_a_deadlock_between_two_processes_is_reported(pair):
    one, two = pair
    fcntl.lockf(one, fcntl.LOCK_EX, 1, 0)
    code = (
        "f = open(sys.argv[1], 'r+b'); fcntl.lockf(f, fcntl.LOCK_EX, 1, 1); print(flush=True)\n"
        "try: fcntl.lockf(f, fcntl.LOCK_EX, 1, 0)\n"
        "except OSError as e: sys.exit(e.errno)"
    )
    with program(code, two.name) as process:
        time.sleep(1)
        # The later waiter.
        outcome = errno_of(fcntl.lockf, one, fcntl.LOCK_EX, 1, 1) or process.wait(30)
        assert outcome == errno.EDEADLK


def test_open_file_descriptions_that_wait_for_each_other_keep_waiting(pair):
    """Another thread may unlock either of them, so Linux reports no deadlock."""

    def lock(file, kind, byte):
        fcntl.fcntl(file, fcntl.F_OFD_SETLKW, struct.pack("hhqqi4x", kind, 0, byte, 1, 0))

    for byte, file in enumerate(pair):
        lock(file, fcntl.F_WRLCK, byte)
    with ThreadPoolExecutor() as pool:
        waits = [pool.submit(lock, file, fcntl.F_WRLCK, 1 - n) for n, file in enumerate(pair)]
        ended, _ = wait(waits, 0.5)
        for byte, file in enumerate(pair):
            lock(file, fcntl.F_UNLCK, byte)
    assert not ended
    assert [w.exception() for w in waits] == [None, None]


@pytest.mark.full
def test_a_mount_that_was_stopped_writes_nothing_over_the_next_owner(sides):
    """A resumed mount does not know yet that its locks now belong to other clients."""
    one, two = sides.mount("stopped"), sides.mount("stopped", which=1)
    process = mount_process(int((sides.cluster.dir / "run" / "mount-stopped.pid").read_text()))
    ours = os.open(one / "file", os.O_RDWR | os.O_CREAT)
    os.fsync(ours)
    with open(two / "file", "r+b", buffering=0) as theirs:
        fcntl.flock(ours, fcntl.LOCK_EX)
        os.write(ours, b"old")
        os.kill(process, signal.SIGSTOP)
        try:
            fcntl.flock(theirs, fcntl.LOCK_EX)
            theirs.write(b"newer")
            fcntl.flock(theirs, fcntl.LOCK_UN)
        finally:
            os.kill(process, signal.SIGCONT)
        assert errno_of(fcntl.flock, ours, fcntl.LOCK_EX) == errno.EIO
        assert errno_of(os.fsync, ours) == errno.EIO
        assert errno_of(os.write, ours, b"!") == errno.EIO
        assert errno_of(os.close, ours) == errno.EIO
        fcntl.flock(theirs, fcntl.LOCK_EX)
        assert os.pread(theirs.fileno(), 9, 0) == b"newer"
    wait_until(lambda: fence_at(one), what="the fence")
    sides.umount("stopped", which=1)
    result = sides.umount("stopped", check=False)
    assert result.returncode == 1
    assert "was fenced" in result.stderr


# ------------------------------------------------------------------ programs

WRITER = """
import random, sqlite3
side, path, rounds = sys.argv[1:]
print(flush=True)
db = sqlite3.connect(path, timeout=60, isolation_level=None)
for n in range(int(rounds)):
    db.execute("BEGIN IMMEDIATE")
    (total,) = db.execute("SELECT value FROM total").fetchone()
    db.execute("INSERT INTO steps VALUES (?, ?, ?, ?)", (side, n, total, "x" * random.randrange(3000)))
    db.execute("UPDATE total SET value = ?", (total + 1,))
    db.execute("COMMIT")
"""


@pytest.mark.full
def test_sqlite_on_two_mounts_loses_nothing(both, request):
    rounds = 25 if request.config.getoption("--slow") else 12
    with contextlib.closing(sqlite3.connect(both[0] / "db")) as db, db:
        db.execute("CREATE TABLE total (value INTEGER)")
        db.execute("CREATE TABLE steps (side TEXT, n INTEGER, total INTEGER, more TEXT)")
        db.execute("INSERT INTO total VALUES (0)")
    with contextlib.ExitStack() as stack:
        writers = [
            stack.enter_context(program(WRITER, i, both[i % 2] / "db", rounds)) for i in range(4)
        ]
        assert [process.wait(240) for process in writers] == [0] * 4
    for mount in both:
        with contextlib.closing(sqlite3.connect(mount / "db")) as db:
            assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
            steps = db.execute("SELECT total, side, n FROM steps ORDER BY total").fetchall()
            assert [total for total, *_ in steps] == list(range(4 * rounds))
            for side in "0123":
                assert [n for _, s, n in steps if s == side] == list(range(rounds))


GIT = """
import subprocess
side, path, rounds = sys.argv[1:]
os.chdir(path)
print(flush=True)
def git(*args, again=0, **kw):
    for _ in range(again + 1):  # git fails if it finds a lock file, so retry
        done = subprocess.run(["git", *args], capture_output=True, text=True, check=False, **kw)
        if not done.returncode:
            return done.stdout.strip()
        time.sleep(0.05)
    sys.exit(f"git {args}: {done.stderr}")
tree = git("write-tree")
for n in range(int(rounds)):
    while True:  # a commit on top of what is there, unless another one was faster
        head = git("rev-parse", "refs/heads/main")
        made = git("commit-tree", tree, "-p", head, "-m", f"{side} {n}")
        if not subprocess.run(["git", "update-ref", "refs/heads/main", made, head],
                              stderr=subprocess.DEVNULL, check=False).returncode:
            break
    git("update-ref", f"refs/tags/{side}-{n}", made, again=200)
    if n % 4 == int(side):
        git("pack-refs", "--all", again=200)
"""


@pytest.mark.full
def test_git_on_two_mounts_loses_nothing(both, request):
    rounds = 12 if request.config.getoption("--slow") else 5
    repository = both[0] / "git"
    environment = {**os.environ, "GIT_CONFIG_GLOBAL": "/dev/null"}
    for name in ("AUTHOR", "COMMITTER"):
        environment |= {f"GIT_{name}_NAME": "a", f"GIT_{name}_EMAIL": "a@b"}
    os.environ.update(environment)

    def git(*args, at=repository):
        return subprocess.run(
            ["git", "-C", at, *args], check=True, capture_output=True, text=True
        ).stdout

    subprocess.run(["git", "init", "-q", "-b", "main", repository], check=True)
    git("commit", "-q", "--allow-empty", "-m", "first")
    with contextlib.ExitStack() as stack:
        writers = [stack.enter_context(program(GIT, i, both[i] / "git", rounds)) for i in range(2)]
        assert [process.wait(240) for process in writers] == [0] * 2
    wanted = {f"{side} {n}" for side in range(2) for n in range(rounds)} | {"first"}
    for mount in both:
        git("fsck", "--full", "--strict", at=mount / "git")
        found = git("log", "--format=%s", "main", at=mount / "git").splitlines()
        assert sorted(found) == sorted(wanted)
        assert len(git("tag", at=mount / "git").splitlines()) == 2 * rounds


COUNTER = """
import random
path, stop, flock = sys.argv[1:]
lock = fcntl.flock if int(flock) else fcntl.lockf
print(flush=True)
while not os.path.exists(stop):
    number = ""
    try:
        with open(path, "r+b", buffering=0) as file:
            lock(file, fcntl.LOCK_EX)
            number = int(os.pread(file.fileno(), 12, 0)) + 1
            time.sleep(random.choice((0, 0.01)))
            os.pwrite(file.fileno(), b"%012d" % number, 0)
            lock(file, fcntl.LOCK_UN)
    except OSError as e:
        print(number, e, flush=True)
        time.sleep(0.1)
    else:
        print(number, flush=True)
"""


@pytest.mark.full
def test_a_counter_under_a_lock_stays_correct_despite_failures(cluster, tmp_path):
    """One of two mounts is paused for longer than its locks last, and leaders are killed."""
    cluster.dfs("volume", "create", "v")
    mounts = [cluster.mount("v", tmp_path / f"m{i}") for i in range(2)]
    stopped = mount_process(int((cluster.dir / "run" / "mount-v.pid").read_text()))
    stop = tmp_path / "stop"
    for kind in "01":
        (mounts[0] / kind).write_text("0" * 12)
    with contextlib.ExitStack() as stack:
        workers = [
            (kind, stack.enter_context(program(COUNTER, mount / kind, stop, kind)))
            for mount in mounts
            for kind in "0011"
        ]
        for node in cluster.nodes[:2]:
            time.sleep(1)
            cluster.kill(node, ("metadata",))
            time.sleep(1)
            cluster.up(node)
        os.kill(stopped, signal.SIGSTOP)
        time.sleep(18)
        os.kill(stopped, signal.SIGCONT)
        time.sleep(2)
        stop.touch()
        outcome = [
            (kind, process.communicate(timeout=60)[0].splitlines()) for kind, process in workers
        ]
    if fence_at(mounts[0]):  # It has held a lock during its pause.
        cluster.dfs("mount", "v", mounts[0])
    for kind in "01":
        lines = [line for k, found in outcome if k == kind for line in found]
        counted = [int(line) for line in lines if line.isdigit()]
        assert len(counted) > 20
        assert len(set(counted)) == len(counted), "two processes held the lock at once"
        for mount in mounts:
            assert int((mount / kind).read_text()) >= max(counted)
            assert int((mount / kind).read_text()) <= len(lines)
