"""What a page of 8 KiB costs in aged files of several sizes.  Needs root.

    .venv/bin/python tests/bench/aged_file.py [--gib 10,100] [--pages 4000] [--checkout DIR]

The machines are those of `rivals.py`, and the claim has the class `dfs-db` without its quota.  For
each size, a mount of a new cluster writes a small file and overwrites a quarter of its pages.  The
script then builds a tree in which the extents of that file repeat.  The metadata thus has its real
size, but the chunks are few and fit into the servers' page cache.

Each row is from a new mount, and has the costs of one page.  Random reads have 4 KiB.  Overwrites
are synced in groups of 100, and include the GC cycles that make and count their restore point.
Otherwise, garbage collection is paused.  Tree nodes, metadata and chunks are those of one node.
"""

import argparse
import contextlib
import os
import random
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

import trio

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parents[1]), str(HERE)]

from deployed import meters
from deployed.claims import DATABASE
from deployed.dfs_cluster import Dfs
from deployed.meters import MIB
from deployed.system import CLIENT
from large.contents import replace_items

from dfs.client.registry import open_volume_by_name
from dfs.client.session.session import open_session
from dfs.volume import items
from tests.support.clusters.localcluster import ROOT, end_in_order

VOLUME = "aged"
PAGE = 8 << 10
GROUP = 100  # overwrites between two syncs


@contextlib.contextmanager
def opened(system):
    """Open the file on a new mount."""
    where = system.base / "mount"
    system.cluster.mount(VOLUME, where, *DATABASE.mount_flags(), beside=CLIENT)
    fd = os.open(where / "table", os.O_RDWR | os.O_CREAT)
    try:
        yield fd
    finally:
        os.close(fd)
    system.cluster.umount(where)


def random_offsets(fd, pages):
    return random.sample(range(0, os.fstat(fd).st_size, PAGE), pages)


def scan(fd, pages):
    for offset in range(0, pages * PAGE, MIB):
        os.pread(fd, MIB, offset)


def read_randomly(fd, pages):
    for offset in random_offsets(fd, pages):
        os.pread(fd, 4096, offset)


def overwrite(fd, pages):
    for done, offset in enumerate(random_offsets(fd, pages), start=1):
        os.pwrite(fd, os.urandom(PAGE), offset)
        if done % GROUP == 0 or done == pages:
            os.fsync(fd)


def repeated_items(found, seed_size, size):
    """Yield the items of a volume whose only file is repeated until it has `size` bytes."""
    extents = [(items.suffix_u64(key), value) for key, value in found if key[8] == items.EXTENT]
    last_key, _ = found[-1]
    ino = int.from_bytes(last_key[:8])
    for key, value in found[: -len(extents)]:
        if key == items.USAGE_KEY:
            yield key, items.encode_usage(size, 2)
        elif key == items.inode_key(ino):
            inode = items.Inode.decode(value)
            inode.size = size
            yield key, inode.encode()
        else:
            yield key, value
    for start in range(0, size, seed_size):
        for offset, value in extents:
            yield items.extent_key(ino, start + offset), value


async def enlarge(seed_size, size, cluster):
    info = await open_volume_by_name(cluster, VOLUME)
    async with open_session(cluster, info.volume_id, mode="ro") as session:
        found = await session.read(lambda txn: list(txn.view.scan()))
    await replace_items(cluster, info, repeated_items(found, seed_size, size))


def collect(system):
    """Run a GC cycle, and further ones until all trees are counted."""
    began = time.time_ns()

    async def is_counted(cluster):
        for node in cluster.get_map().nodes:
            (_, report, _), _ = await cluster.rpc.call(node.metadata_addr, "gc.status", timeout=60)
            if report and report["began"] > began and not report["unfinished"]:
                return True
        return False

    async def wait(cluster):
        with trio.fail_after(3600):
            while True:
                if await is_counted(cluster):
                    return
                await trio.sleep(1)

    system.cluster.steer_collectors("--resume")
    system.cluster.dfs("gc", "run")
    system.cluster.ask(wait)
    system.cluster.steer_collectors("--pause")


def measure(system, table, gib, arguments):
    def row(label, work, pages):
        with opened(system) as fd:
            system.settle()
            before = meters.costs(system)
            work(fd, pages)
            if work is overwrite:
                collect(system)
            table.add(label, meters.costs_since(before, system, pages) | meters.levels(system))

    seed_size = arguments.seed_mib * MIB
    system.provide(VOLUME, DATABASE)
    system.cluster.dfs("volume", "set", "--quota-bytes", "none", VOLUME)
    system.cluster.steer_collectors("--pause")
    with opened(system) as fd:
        for _ in range(arguments.seed_mib):
            os.write(fd, os.urandom(MIB))
    row("New file, scan", scan, seed_size // PAGE)
    row("New file, random read", read_randomly, arguments.pages)
    with opened(system) as fd:
        overwrite(fd, seed_size // PAGE // 4)
    system.cluster.ask(partial(enlarge, seed_size, gib << 30))
    collect(system)
    row(f"{gib} GiB, scan", scan, seed_size // PAGE)
    row(f"{gib} GiB, random read", read_randomly, arguments.pages)
    row(f"{gib} GiB, overwrite", overwrite, arguments.pages)


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--gib", default="10,100", help="the sizes of the files")
    parser.add_argument("--seed-mib", type=int, default=256, choices=(16, 64, 256, 1024))
    parser.add_argument("--pages", type=int, default=4000, help="for random reads and overwrites")
    parser.add_argument("--checkout", type=Path, default=ROOT, help="of another version of dfs")
    arguments = parser.parse_args()
    end_in_order()
    random.seed(1)
    table = meters.Table("Each page")
    for gib in map(int, arguments.gib.split(",")):
        with (
            tempfile.TemporaryDirectory(prefix="dfs-bench-") as base,
            Dfs(Path(base, "dfs"), arguments.checkout) as system,
        ):
            measure(system, table, gib, arguments)


if __name__ == "__main__":
    main()
