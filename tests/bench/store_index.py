"""The CPU time of a lookup, and the memory and descriptors, of a large metadata store.

    python tests/bench/store_index.py [GIB ...]      default: 20 2

One real table of 32 MiB of blobs, opened many times, stands for all tables, so the disk is cached.
Each lookup searches three tables in vain, as in a store of six runs, and then finds its blob.
"""

import os
import resource
import sys
import tempfile
import time
from pathlib import Path
from random import Random

from dfs.disk.real import RealDisk
from dfs.metadata.store.options import LsmOptions
from dfs.metadata.store.reader import IndexBudget
from dfs.metadata.store.tables.cache import BlockCache
from dfs.metadata.store.tables.table import SSTable
from dfs.metadata.store.tables.tablewriter import write_table

LOOKUPS = 5000
OPTIONS = LsmOptions()


def resident():
    return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()


def measure(disk, meta, keys, gib):
    random, before = Random(1), resident()
    budget, cache = IndexBudget(OPTIONS.index_bytes), BlockCache(OPTIONS.cache_bytes)
    tables = [SSTable(disk, "t", meta, n) for n in range((gib << 30) // meta.plain)]
    for table in tables:
        budget.watch(table)
        table.load()
        table.load_filter()
    grown, began = resident() - before, time.process_time()
    for key in random.choices(keys, k=LOOKUPS):
        for table in random.sample(tables, 3):
            table.find(key + b"x", [], cache)
        assert len(random.choice(tables).find(key, [], cache)) == 8192
    print(
        f"{gib} GiB: {(time.process_time() - began) / LOOKUPS * 1e6:.0f} us a lookup,"
        f" {budget.evictions} evictions; for each GiB {budget.bytes / gib / 2**20:.2f} MiB of index"
        f" memory, {grown / gib / 2**20:.2f} MiB resident and {len(tables) / gib:.0f} descriptors"
    )


def main():
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    keys = sorted(b"b" + os.urandom(32) for _ in range(4096))
    with tempfile.TemporaryDirectory() as folder:
        disk = RealDisk(Path(folder))
        disk.mkdir("t")
        rows = ((key, os.urandom(8192)) for key in keys)
        meta, _ = write_table(disk, "t/1", rows, block_bytes=OPTIONS.block_bytes, compression=1)
        for gib in map(int, sys.argv[1:] or (20, 2)):
            measure(disk, meta, keys, gib)


if __name__ == "__main__":
    main()
