"""What the file system of a block volume, its options and its loop device cost.  Needs root.

    .venv/bin/python tests/bench/block_settings.py [--variants a,b] [--only a,b] [--syncs N]

The machines are those of `rivals.py`.  Each variant formats the device of one raw block volume,
and `files` is a claim of the class `dfs-db` for comparison.  A variant is `ext4` or `xfs` with the
product's settings, followed by `+NAME` for each change.  The amount of work is fixed, so the counts
also hold on a busy machine.  CPU times are those of the mount and the servers, without the kernel's
threads.  The script drops only the caches of its own files.
"""

import argparse
import contextlib
import http.client
import os
import re
import shlex
import sqlite3
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from random import Random
from typing import NamedTuple

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parents[1]), str(HERE.parent), str(HERE)]

from deployed import claims, meters
from deployed.dfs_cluster import Dfs
from deployed.system import CLIENT
from sharing import cpu_seconds
from systems import shell
from workload import MIB, put, source_files

from dfs.block.filesystems import FILE_SYSTEMS, SECTOR_SIZE
from dfs.block.formatting import mkfs_command
from dfs.block.stack import stack_at
from dfs.block.upper import kept_closed
from dfs.volume.block import IMAGE
from tests.support.clusters.localcluster import end_in_order
from tests.support.hosts.kernelcaches import sync_mount

PORTS = {"files": 9001, "block": 9002}  # for the metrics of each volume's mount
REQUESTS = re.compile(r'fuse_requests_total{.*?kind="(\w+)".*?} (\S+)')
LARGE_MIB = 48
FILES = 500
READS = 400


class Change(NamedTuple):
    """A difference from the product's settings."""

    mkfs: str = ""
    mount: str = ""
    losetup: str = ""
    queue: tuple[tuple[str, str], ...] = ()


CHANGES = {
    "fast-commit": Change(mkfs="-O fast_commit"),
    "journal-data": Change(mount="data=journal,journal_async_commit"),
    "zeroing": Change(mkfs="-E nodiscard,lazy_itable_init=0,lazy_journal_init=0"),
    "nodiscard": Change(mount="nodiscard"),
    "4096": Change(losetup="--sector-size 4096"),
    "buffered": Change(losetup="--direct-io=off"),
    "deadline": Change(queue=(("scheduler", "mq-deadline"),)),
    "requests-128k": Change(queue=(("max_sectors_kb", "128"),)),
    "ahead-128k": Change(queue=(("read_ahead_kb", "128"),)),
    "ahead-1m": Change(queue=(("read_ahead_kb", "1024"),)),
    "ahead-4m": Change(queue=(("read_ahead_kb", "4096"),)),
}


class Workloads:
    """Each public method measures one workload with `measure(operations)`."""

    def __init__(self, where, syncs, image=None):
        self._where = where
        self._syncs = syncs
        self._image = image

    def wal_growing(self, measure):
        self._sqlite(measure, "growing", "WAL")

    def wal_reused(self, measure):
        fill = f"INSERT INTO t(v) VALUES(zeroblob({5000 * self._syncs})); PRAGMA wal_checkpoint"
        self._sqlite(measure, "reused", "WAL", fill)

    def rollback_journal(self, measure):
        self._sqlite(measure, "rollback", "DELETE", share=4)

    def _sqlite(self, measure, name, mode, preparation="", share=1):
        with contextlib.closing(sqlite3.connect(self._where / name, isolation_level=None)) as db:
            db.executescript(
                f"PRAGMA journal_mode={mode}; PRAGMA synchronous=FULL;"
                f"CREATE TABLE t(id INTEGER PRIMARY KEY, v TEXT); {preparation}"
            )
            count = max(1, self._syncs // share)
            with measure(count):
                for _ in range(count):
                    db.execute("INSERT INTO t(v) VALUES(?)", ("x" * 100,))

    def create(self, measure):
        with measure(FILES):
            self._tree("created")

    def delete_half(self, measure):
        doomed = self._tree("deleted")[::2]
        with measure(len(doomed)):
            for path in doomed:
                path.unlink()
            sync_mount(self._where)

    def _tree(self, name):
        paths = [self._where / name / str(i // 12) / str(i) for i in range(FILES)]
        for path, text in zip(paths, source_files(FILES), strict=True):
            path.parent.mkdir(parents=True, exist_ok=True)
            put(path, text)
        sync_mount(self._where)
        return paths

    def write_mib(self, measure):
        data = os.urandom(LARGE_MIB * MIB)
        with measure(LARGE_MIB):
            put(self._where / "large", data, sync=True)

    def read_pages(self, measure):
        offsets = Random(1).sample(range(0, LARGE_MIB * MIB, 64 << 10), READS)
        with self._uncached("pages") as file, measure(READS), ThreadPoolExecutor(8) as pool:
            list(pool.map(partial(os.pread, file.fileno(), 4096), offsets))

    def read_mib(self, measure):
        with self._uncached("stream") as file, measure(LARGE_MIB):
            while file.read(128 << 10):
                pass

    def _uncached(self, name):
        """Open a new file, because the mount process caches what it has read."""
        large = self._where / name
        put(large, os.urandom(LARGE_MIB * MIB), sync=True)
        for path in filter(None, (large, self._image)):
            with open(path, "rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        return open(large, "rb", buffering=0)


def totals(system, volume):
    client = system.rig[CLIENT]
    link = http.client.HTTPConnection("127.0.0.1", PORTS[volume])
    with client.entered(), contextlib.closing(link):
        link.request("GET", "/metrics")
        page = link.getresponse().read().decode()
    requests = Counter({kind.lower(): float(count) for kind, count in REQUESTS.findall(page)})
    traffic = client.traffic()
    return {
        "Requests": requests.total(),
        "Flushes": requests["fsync"],
        "Writes": requests["write"],
        "Discards": requests["fallocate"],
        "Link, KiB": (traffic.sent + traffic.received) / 1024,
        "Mount, ms": 1000 * cpu_seconds(client.pids()),
        "Servers, ms": 1000 * cpu_seconds(meters.server_pids(system)),
    }


@contextlib.contextmanager
def measured(system, table, volume, label, operations):
    """Add a row with the cost of one operation of the block, including deferred work."""
    before = totals(system, volume)
    began = time.monotonic()
    yield
    elapsed = time.monotonic() - began
    time.sleep(0.7)  # longer than a batch waits
    row = {name: total - before[name] for name, total in totals(system, volume).items()}
    row["Elapsed, ms"] = 1000 * elapsed
    table.add(label, {name: value / operations for name, value in row.items()})


@contextlib.contextmanager
def mounted(system, volume, *flags):
    where = Path(tempfile.mkdtemp(dir=system.base))
    client = system.rig[CLIENT]
    shell(system.command(client, "mount", *flags, f"--metrics={PORTS[volume]}", volume, where))
    try:
        yield where
    finally:
        shell(system.umount_command(client, where))


def unmount(block_stack, where):
    """Wait for up to a minute for a trim, which would keep the file system busy."""
    deadline = time.monotonic() + 60
    with kept_closed(block_stack, gives_up=lambda: time.monotonic() > deadline):
        shell(f"umount {where}")


@contextlib.contextmanager
def formatted(block_stack, variant, where, measure):
    """Mount a new file system.  The settings of a queue outlast its file, so they are restored."""
    device = block_stack.loop
    fs_type, *names = variant.split("+")
    changes = [CHANGES[name] for name in names]
    product = FILE_SYSTEMS[fs_type]
    usual = f"--sector-size {SECTOR_SIZE}", "--direct-io=on"
    shell(f"blkdiscard --force {device.path}")
    for option in filter(None, (*usual, *(change.losetup for change in changes))):
        shell(f"losetup {option} {device.path}")
    with contextlib.ExitStack() as stack:
        for name, value in (setting for change in changes for setting in change.queue):
            setting = device.sysfs / "queue" / name
            stack.callback(setting.write_text, re.sub(r".*\[|\].*", "", setting.read_text()))
            setting.write_text(value)
        mkfs = shlex.join(mkfs_command(fs_type)), *(change.mkfs for change in changes), device.path
        options = "noatime", *product.options, *(change.mount for change in changes)
        with measure(1):
            shell(" ".join(mkfs))
            shell(f"mount -t {fs_type} -o {','.join(filter(None, options))} {device.path} {where}")
            stack.callback(unmount, block_stack, where)
        yield


def compare(system, args):
    measure = partial(measured, system, meters.Table("For each operation"))

    def run(volume, variant, workloads):
        for name in args.only:
            getattr(workloads, name)(partial(measure, volume, f"{variant}: {name}"))

    if "files" in args.variants:
        system.provide("files", claims.DATABASE)
        with mounted(system, "files", *claims.DATABASE.mount_flags()) as where:
            run("files", "files", Workloads(where, args.syncs))
    system.cluster.dfs("volume", "create", f"--block={claims.SIZE}", "--fs-type=raw", "block")
    with mounted(system, "block") as node:
        stack = stack_at(node)
        image = Path(stack.image_mount().point, IMAGE)
        where = Path(tempfile.mkdtemp(dir=system.base))
        for variant in (name for name in args.variants if name != "files"):
            measure_mkfs = partial(measure, "block", f"{variant}: mkfs")
            with formatted(stack, variant, where, measure_mkfs):
                run("block", variant, Workloads(where, args.syncs, image))


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    names = partial(str.split, sep=",")
    workloads = [name for name in vars(Workloads) if not name.startswith("_")]
    add = parser.add_argument
    add("--variants", type=names, default="files,ext4,xfs", help=f"changes: {', '.join(CHANGES)}")
    add("--only", type=names, default=workloads, help=", ".join(workloads))
    add("--syncs", type=int, default=400, help="transactions; a WAL grows for about 900")
    add("--round-trip", type=float, default=0, metavar="MS", help="between any two machines")
    args = parser.parse_args()
    parts = {part for variant in args.variants for part in variant.split("+")}
    if unknown := (parts - {"files", *FILE_SYSTEMS, *CHANGES}) | (set(args.only) - set(workloads)):
        parser.error(f"unknown names: {', '.join(sorted(unknown))}")
    with (
        tempfile.TemporaryDirectory(prefix="dfs-bench-") as base,
        Dfs(Path(base, "dfs")) as system,
        system.delay(args.round_trip),
    ):
        compare(system, args)


if __name__ == "__main__":
    end_in_order()
    main()
