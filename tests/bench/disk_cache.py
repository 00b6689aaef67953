"""The CPU time of the disk cache's hits, fills and evictions, without a cluster."""

import argparse
import random
import tempfile
import time
from pathlib import Path

from dfs.chunks.sealing import Sealer
from dfs.client.diskcache.blocks import CacheFormat
from dfs.client.diskcache.directory import LEDGER, CacheDirectory
from dfs.system.memory.allocator import tune_allocator


def cpu_seconds(function, *arguments):
    began = time.process_time()
    function(*arguments)
    return time.process_time() - began


def transfers(parent, sealer):
    cache, form = CacheDirectory(parent), CacheFormat(b"salt", sealer)
    data, ids = random.Random(1).randbytes(1 << 20), [bytes([n]) for n in range(256)]

    def read():
        for chunk_id in ids:
            slots = cache.read(form.name(chunk_id), *form.span(0, len(data)))
            assert form.decode(chunk_id, 0, len(data), slots)

    fill = cpu_seconds(cache.write, ((form.name(i), *form.encode(i, 0, data)) for i in ids))
    print(f"{parent.name}: fill {4 * fill:.1f}, hit {4 * cpu_seconds(read):.1f} CPU s per GiB")


def evictions(parent, files):
    rng, more = random.Random(1), 10_000

    def small_files(count):
        return ((rng.randbytes(16).hex(), 0, b"x") for _ in range(count))

    cache = CacheDirectory(parent, 1 << 40)
    cache.write(small_files(files))
    (cache.path / LEDGER).unlink()
    recount = cpu_seconds(cache.prepare)
    cache = CacheDirectory(parent, cache.used)
    each = cpu_seconds(cache.write, small_files(more)) / more
    print(f"{files} files: fill with eviction {each * 1e6:.0f} us, recount {recount:.2f} CPU s")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, nargs="+", default=[10_000, 1_000_000])
    parser.add_argument("--dir", help="on the file system to measure; a file takes 4 KiB")
    options = parser.parse_args()
    tune_allocator()
    with tempfile.TemporaryDirectory(dir=options.dir) as top:
        transfers(Path(top, "plain"), None)
        transfers(Path(top, "encrypted"), Sealer(bytes(32)))
        for count in options.files:
            evictions(Path(top, str(count)), count)
