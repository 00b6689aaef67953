"""Measures the start of a large chunk store, made of sparse segments with real hints.

    python tests/bench/chunk_index.py CHUNKS [--fragments] [--disks 200]

Chunks have 4 MiB, and fragments are those of 4+2. The store is one disk among `--disks`.
"""

import argparse
import gc
import os
import random
import resource
import tempfile
import time
from pathlib import Path

import trio

from dfs.base.clock import SystemClock
from dfs.base.ids import Scheme, fragment_id, with_scheme
from dfs.chunkserver.store import records
from dfs.chunkserver.store.segments import SegmentStore
from dfs.disk.real import RealDisk
from dfs.env import Env
from dfs.system.memory.allocator import tune_allocator
from dfs.system.memory.python_gc import tune_for_startup


def fill(folder, count, fragments, disks):
    rng, size = random.Random(1), (1 if fragments else 4) << 20
    each, partitions = (1 << 30) // size, min(4096, (6 if fragments else 3) * 4096 // disks)
    tails = [fragment_id(with_scheme(b"", Scheme(4, 2), 16), i) * fragments for i in range(6)]
    (folder / "segments").mkdir(exist_ok=True)
    for number in range(1, count // each + 1):
        log = bytearray()
        for i in range(each):
            prefix = int(rng.random() * partitions * 16)
            tail = tails[prefix // 16 % 6]
            chunk_id = prefix.to_bytes(2) + rng.randbytes(30 - len(tail)) + tail
            log += records.entry(records.PUT, 4096 + i * size, chunk_id, size - 99, size, 1 << 62)
        path, end = folder / f"segments/{number:08d}.seg", 4096 + each * size
        path.write_bytes(records.segment_header(number, bytes(16)))
        os.truncate(path, end)
        path.with_suffix(".hint").write_bytes(records.encode_hint(number, bytes(16), end, log))


def peak():
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss << 10


def measure(folder):
    env = Env(SystemClock(), RealDisk(folder), None, None, random.Random(1))
    before, began = peak(), time.process_time()
    store = trio.run(SegmentStore.open, env)
    gc.collect()  # as a daemon does before it reports that it is ready
    index, started = store.index, time.process_time()
    print(f"{len(index):,} chunks: start {started - began:.2f} CPU s, peak {peak() >> 20} MiB")
    print(f"  {(peak() - before) / len(index):.0f} bytes each at the peak")
    print(f"  {len(os.listdir('/proc/self/fd'))} open files")
    after = b""
    for _ in range(20):
        after = index.after(after, 1000)[-1][0]
    print(f"  {(time.process_time() - started) * 50:.1f} ms for a page of a listing")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("chunks", type=int)
    parser.add_argument("--fragments", action="store_true")
    parser.add_argument("--disks", type=int, default=200)
    args = parser.parse_args()
    tune_for_startup()
    tune_allocator()
    with tempfile.TemporaryDirectory() as name:
        fill(Path(name), args.chunks, args.fragments, args.disks)
        measure(Path(name))
