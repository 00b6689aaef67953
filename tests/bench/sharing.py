"""Workloads in which several mounts of one volume work at the same time, one process on each.

The processes start together, and the rate is the sum of their operations divided by the time until
the last one has finished.  Writers sync their directory before they finish, so changes that a mount
has only buffered do not count.  Afterwards another mount must see everything that a writer made.
"""

import io
import multiprocessing
import os
import subprocess
import tarfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import cache
from pathlib import Path
from random import Random
from typing import NamedTuple

from workload import TICK, drop_caches, put

from tests.support.waiting import wait_until

SECONDS = 8  # for which a workload runs, at scale 1
BLOCK = 4096
ARCHIVE_FILES = 200


@cache
def archive():
    """A tar archive of 200 files in 10 directories, with the sizes that `untar` uses."""
    random, packed = Random(4), io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        for i in range(ARCHIVE_FILES):
            data = random.randbytes(512 << random.randrange(6))
            member = tarfile.TarInfo(f"d{i // 20}/f{i}")
            member.size, member.mode, member.mtime = len(data), 0o644, 1_700_000_000
            tar.addfile(member, io.BytesIO(data))
    return packed.getvalue()


def extract(where):
    where.mkdir()
    subprocess.run(["tar", "-x", "-C", where], input=archive(), check=True)


def sync_directory(where):
    descriptor = os.open(where, os.O_RDONLY)
    os.fsync(descriptor)
    os.close(descriptor)


def create_in(where, number, end):
    data, done = os.urandom(BLOCK), 0
    while time.monotonic() < end:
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
        extract(where / str(done))
        done += ARCHIVE_FILES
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


def plant_tree(root):
    for copy in range(5):
        extract(root / str(copy))
    sync_directory(root)


def read_once(root, *_):
    """Each mount reads a tree of 1,000 files once. The kernel's caches start empty.

    Like an interpreter that imports a module, it looks for an absent name before each file.
    """
    done = 0
    for directory, _, names in os.walk(root):
        for name in names:
            assert not os.path.exists(f"{directory}/{name}.so")
            with open(f"{directory}/{name}", "rb", buffering=0) as file:
                assert len(file.read(1 << 16)) >= 512
            done += 1
    assert done == 5 * ARCHIVE_FILES, done
    return done


def read_again(root, _, end):
    """Each mount reads the tree of `read_once` again and again."""
    done = 0
    while time.monotonic() < end:
        done += read_once(root)
    return done


def count_files(root):
    return sum(len(names) for _, _, names in os.walk(root))


def count_blocks(root):
    return sum(path.stat().st_size for path in root.rglob("log*")) // BLOCK


class SharedWorkload(NamedTuple):
    """`work(root, number of the mount, deadline)` returns its operations, and `count` finds them."""

    work: Callable[[Path, int, float], int]
    mounts: int
    unit: str
    count: Callable[[Path], int] | None = None
    prepare: Callable[[Path], None] | None = None

    @property
    def name(self):
        return f"{self.work.__name__}_{self.mounts}m"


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
    SharedWorkload(read_once, 4, "files/s", prepare=plant_tree),
    SharedWorkload(read_again, 4, "files/s", prepare=plant_tree),
]


def cpu_seconds(pids):
    """The CPU time of the processes and all their descendants."""
    ticks, left = 0, list(pids)
    while left:
        process = Path(f"/proc/{left.pop()}")
        try:
            ticks += sum(map(int, (process / "stat").read_text().rpartition(")")[2].split()[11:15]))
            for children in process.glob("task/*/children"):
                left += children.read_text().split()
        except (FileNotFoundError, ProcessLookupError):
            continue  # its parent accounts for a process that has ended
    return ticks / TICK


def work_from(start, work, *args):
    time.sleep(max(0, start - time.monotonic()))
    return work(*args), time.monotonic()


def measure(workload, system, mounts, run, scale):
    """Run a workload on the first of `mounts`, and return a row like those of `workload.py`."""
    roots = [mount / f"{workload.name}-{run}" for mount in mounts[: workload.mounts]]
    roots[0].mkdir()
    if workload.prepare:
        workload.prepare(roots[0])
    for root in roots:
        wait_until(root.exists, what=f"{root} appears")
    archive()  # built once, before the processes fork
    drop_caches()
    pids, requests = system.pids(), system.requests()
    with ProcessPoolExecutor(len(roots), multiprocessing.get_context("fork")) as pool:
        cpu, start = cpu_seconds(pids), time.monotonic() + 0.5
        jobs = [
            pool.submit(work_from, start, workload.work, root, number, start + SECONDS * scale)
            for number, root in enumerate(roots)
        ]
        counts, ends = zip(*(job.result() for job in jobs), strict=True)
    cpu, requests = cpu_seconds(pids) - cpu, system.requests() - requests
    done, seconds = sum(counts), max(ends) - start
    if workload.count:
        wait_until(
            lambda: workload.count(roots[-1]) == done, what=f"{roots[-1]} shows {done} operations"
        )
    return {
        "w": workload.name,
        "rate": round(done / seconds, 2),
        "unit": workload.unit,
        "secs": round(seconds, 3),
        "by_mount": counts,
        "daemon_cpu_s": round(cpu, 2),
        "requests": dict(requests.most_common(8)),
    }
