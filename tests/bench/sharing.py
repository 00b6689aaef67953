"""Workloads in which several mounts of one volume work at the same time, one process on each.

The processes start together, and the rate is the sum of their operations divided by the time until
the last one has finished.  Writers sync their directory before they finish, so changes that a mount
has only buffered do not count.  Afterwards another mount must see everything that a writer made.
"""

import contextlib
import math
import multiprocessing
import os
import signal
import subprocess
import tarfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path
from random import Random
from typing import NamedTuple

from deployed import busy_loops
from workload import TICK, drop_caches, link_bytes, put, source_files

from tests.support.waiting import wait_until

# For how long a workload runs at scale 1.  A sample of a few seconds measures how the mounts join,
# and meets the servers' background work only by chance.
SECONDS = 20
MANY = 16  # mounts; they run twice as long, because each gets only a small share of the time
GRACE = 120  # seconds after its deadline at which a workload counts as hung
FLUSH_PAUSE = 0.01  # seconds; see `flushing_journal`
BLOCK = 4096
LINE = b"x" * 149 + b"\n"
ARCHIVE_FILES = 200


@cache
def archive():
    """The members of a tar archive of 200 files in 10 directories, with the sizes of `untar`."""
    members = []
    for i, data in enumerate(source_files(ARCHIVE_FILES)):
        member = tarfile.TarInfo(f"d{i // 20}/f{i}")
        member.size, member.mode, member.mtime = len(data), 0o644, 1_700_000_000
        members.append(member.tobuf() + data + bytes(-len(data) % tarfile.BLOCKSIZE))
    return members


def extract(where, end=math.inf):
    """Extract the archive, which ends early at the time `end`. Return the number of files."""
    where.mkdir()
    done = 0
    with subprocess.Popen(["tar", "-x", "-C", where], stdin=subprocess.PIPE) as tar:
        while done < ARCHIVE_FILES and time.monotonic() < end:
            tar.stdin.write(archive()[done])
            done += 1
        tar.stdin.write(bytes(2 * tarfile.BLOCKSIZE))
    if tar.returncode:
        raise subprocess.CalledProcessError(tar.returncode, tar.args)
    return done


def sync_directory(where):
    descriptor = os.open(where, os.O_RDONLY)
    os.fsync(descriptor)
    os.close(descriptor)


def create_in(where, number, end):
    data, done = os.urandom(BLOCK), 0
    while not done or time.monotonic() < end:
        put(f"{where}/{number}-{done}", data)
        done += 1
    sync_directory(where)
    return done


def create_own(root, number, end):
    """Each mount creates files of 4 KiB in a directory of its own."""
    (root / str(number)).mkdir()
    return create_in(root / str(number), number, end)


def create_shared(root, number, end):
    """All mounts create files of 4 KiB in one directory."""
    return create_in(root, number, end)


def untar_own(root, number, end):
    """Each mount extracts an archive of 200 files again and again, in a directory of its own."""
    where, done = root / str(number), 0
    where.mkdir()
    while time.monotonic() < end:
        done += extract(where / str(done), end)
    sync_directory(where)
    return done


def append_to(path, end):
    data, done = os.urandom(BLOCK), 0
    with path.open("ab", buffering=0) as log:
        while time.monotonic() < end:
            log.write(data)
            os.fdatasync(log.fileno())
            done += 1
    return done


def fsync_own(root, number, end):
    """Each mount appends 4 KiB and calls fdatasync, in a directory of its own."""
    (root / str(number)).mkdir()
    return append_to(root / str(number) / "log", end)


def fsync_shared(root, number, end):
    """Each mount appends 4 KiB to its own file and calls fdatasync, all in one directory."""
    return append_to(root / f"log{number}", end)


def log_shared(root, _number, end):
    """All mounts append lines to one file without a pause, and sync it at the end."""
    done = 0
    with (root / "log").open("ab", buffering=0) as log:
        while time.monotonic() < end:
            log.write(LINE)
            done += 1
        os.fdatasync(log.fileno())
    return done


def make_maildir(root, _scale):
    for name in ("tmp", "new"):
        (root / name).mkdir()
    sync_directory(root)


def mail(name):
    """The incompressible content of the message with this name."""
    return Random(name).randbytes(BLOCK)


def maildir(root, number, end):
    """All mounts deliver to one maildir: create in tmp, write 4 KiB, fsync, close, rename into new."""
    done = 0
    while time.monotonic() < end:
        name = f"{number}-{done}"
        descriptor = os.open(f"{root}/tmp/{name}", os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600)
        os.write(descriptor, mail(name))
        os.fsync(descriptor)
        os.close(descriptor)
        os.rename(f"{root}/tmp/{name}", f"{root}/new/{name}")
        done += 1
    sync_directory(root / "new")
    return done


def count_delivered(root):
    """The messages in new that have the right content and are no longer in tmp."""
    names = set(os.listdir(root / "new")) - set(os.listdir(root / "tmp"))
    return sum((root / "new" / name).read_bytes() == mail(name) for name in names)


def plant_tree(root, scale):
    for copy in range(math.ceil(5 * scale)):
        extract(root / str(copy))
    sync_directory(root)


def read_once(root, _, end):
    """Each mount reads a tree of 1,000 files (at scale 1) once. The kernel's caches start empty.

    Like an interpreter that imports a module, it looks for an absent name before each file.
    """
    done = 0
    for directory, _, names in os.walk(root):
        for name in names:
            assert not os.path.exists(f"{directory}/{name}.so")
            with open(f"{directory}/{name}", "rb", buffering=0) as file:
                assert file.read(1 << 20)
            done += 1
            if time.monotonic() >= end:
                return done
    assert done == len(os.listdir(root)) * ARCHIVE_FILES > 0, done
    return done


def read_again(root, number, end):
    """Each mount reads the tree of `read_once` again and again."""
    done = 0
    while time.monotonic() < end:
        done += read_once(root, number, end)
    return done


def count_files(root):
    return sum(len(names) for _, _, names in os.walk(root))


def count_blocks(root):
    return sum(path.stat().st_size for path in root.rglob("log*")) // BLOCK


def count_lines(root):
    return (root / "log").stat().st_size // len(LINE)


class SharedWorkload(NamedTuple):
    """`work(root, number of the mount, deadline)` returns its operations, and `count` finds them."""

    work: Callable[[Path, int, float], int]
    mounts: int
    unit: str
    count: Callable[[Path], int] | None = None
    prepare: Callable[[Path, float], None] | None = None
    busy_loops: int = 0  # that run beside it

    @property
    def name(self):
        suffix = "_busy" if self.busy_loops else ""
        return f"{self.work.__name__}_{self.mounts}m{suffix}"


WORKLOADS = [
    *(
        SharedWorkload(work, mounts, unit, count)
        for work, unit, count in (
            (create_own, "files/s", count_files),
            (untar_own, "files/s", count_files),
            (fsync_own, "ops/s", count_blocks),
            (create_shared, "files/s", count_files),
            (fsync_shared, "ops/s", count_blocks),
        )
        for mounts in (2, 4)
    ),
    SharedWorkload(log_shared, 4, "ops/s", count_lines),
    SharedWorkload(maildir, 4, "files/s", count_delivered, make_maildir),
    SharedWorkload(maildir, 4, "files/s", count_delivered, make_maildir, busy_loops=16),
    SharedWorkload(read_once, 4, "files/s", prepare=plant_tree),
    SharedWorkload(read_again, 4, "files/s", prepare=plant_tree),
    SharedWorkload(create_own, MANY, "files/s", count_files),
    SharedWorkload(create_shared, MANY, "files/s", count_files),
]


def cpu_seconds(pids):
    """The CPU time of the processes and all their descendants."""
    ticks, left, seen = 0, list(pids), set()
    while left:
        process = Path(f"/proc/{left.pop()}")
        if process in seen:
            continue
        seen.add(process)
        try:
            ticks += sum(map(int, (process / "stat").read_text().rpartition(")")[2].split()[11:15]))
            for children in process.glob("task/*/children"):
                left += children.read_text().split()
        except FileNotFoundError, ProcessLookupError:
            continue  # its parent accounts for a process that has ended
    return ticks / TICK


def work_from(start, work, *args):
    time.sleep(max(0, start - time.monotonic()))
    return work(*args), time.monotonic()


@contextlib.contextmanager
def flushing_journal(path):
    """Keep the servers flushing their journal, with synced appends to an unrelated file.

    On CephFS, opening a file that another mount has written can wait for the next flush of the
    metadata journal, which an idle server does only every 5 s.  Parallel opens still take minutes,
    and a sync on the writers' mounts would hide changes that they had only buffered.
    """
    finished = threading.Event()

    def append():
        with open(path, "ab", buffering=0) as file:
            while not finished.wait(FLUSH_PAUSE):
                file.write(b"x")
                os.fsync(file)

    with ThreadPoolExecutor(1) as pool:
        appending = pool.submit(append)
        try:
            yield
        finally:
            finished.set()
        appending.result()


def measure(workload, client, mounts, run, scale):
    """Run a workload on the first of `mounts`, and return a row like those of `workload.py`."""
    roots = [mount / f"{workload.name}-{client.name}-{run}" for mount in mounts[: workload.mounts]]
    roots[0].mkdir()
    if workload.prepare:
        workload.prepare(roots[0], scale)
    for root in roots:
        wait_until(root.exists, what=f"{root} appears")
        # A new mount's first synced write would take much of a short sample.
        put(f"{root}-warm-up-{root.parent.name}", bytes(BLOCK), sync=True)
    archive()  # built once, before the processes fork
    if not workload.count:  # it reads
        drop_caches()
    system = client.system
    pids, requests = system.pids(), system.requests()
    # The pool ends its workers with SIGTERM. An inherited Python handler misses a signal that
    # arrives just before the worker blocks, and the pool then waits forever.
    default_action = signal.SIGTERM, signal.SIG_DFL
    fork = multiprocessing.get_context("fork")
    with (
        fork.Pool(len(roots), signal.signal, default_action) as pool,
        busy_loops.running_beside(system, workload.busy_loops),
    ):
        before = link_bytes(client.link_command)
        cpu, start = cpu_seconds(pids), time.monotonic() + 0.02 * len(roots)
        end = start + SECONDS * scale * (2 if workload.mounts == MANY else 1)
        jobs = [
            pool.apply_async(work_from, (start, workload.work, root, number, end))
            for number, root in enumerate(roots)
        ]
        counts, ends = zip(*(job.get(end - start + GRACE) for job in jobs), strict=True)
        after = link_bytes(client.link_command)
    cpu, requests = cpu_seconds(pids) - cpu, system.requests() - requests
    done, seconds = sum(counts), max(ends) - start
    if workload.count:
        last = roots[-1]
        with flushing_journal(f"{last}-flushes"):
            wait_until(lambda: workload.count(last) == done, what=f"{last} shows {done} operations")
    return {
        "w": workload.name,
        "rate": round(done / seconds, 2),
        "unit": workload.unit,
        "secs": round(seconds, 3),
        "operations": done,
        **{key: after[key] - before[key] for key in after},
        "by_mount": counts,
        "daemon_cpu_s": round(cpu, 2),
        "requests": dict(requests.most_common(8)),
    }
