"""The CPU time and the size of erasure coding, without a network or a disk.

.venv/bin/python tests/bench/fragments.py [SCHEME ...]
"""

import sys
import time
from random import Random

from dfs.base.ids import Scheme, fragment_id
from dfs.chunks import format as chunks
from dfs.chunks import fragments
from dfs.system.memory import allocator

ROUNDS = 64


def cpu_per_gib(size, work):
    work()
    began = time.process_time()
    for _ in range(ROUNDS):
        work()
    return (time.process_time() - began) * (1 << 30) / (ROUNDS * size)


def measure(scheme):
    data = Random(0).randbytes(chunks.MAX_CHUNK)
    _, encoded = chunks.encode(data, bytes(16))
    stripe_id, buffers = fragments.split(encoded, scheme)
    parts = [b"".join(part) for part in buffers]
    left = {i: fragments.FragmentRows(parts[i], stripe_id) for i in range(scheme.m, scheme.width)}
    first = fragment_id(stripe_id, 0)
    split = cpu_per_gib(len(data), lambda: fragments.split(encoded, scheme))
    join = cpu_per_gib(len(data), lambda: fragments.join(left))
    rebuild = cpu_per_gib(len(parts[0]), lambda: fragments.rebuild(first, parts[scheme.m :]))
    print(
        f"{scheme}: {sum(map(len, parts)) / len(data):.3f} bytes per byte; CPU seconds per GiB: "
        f"split {split:.2f}, join without {scheme.m} {join:.2f}, rebuild {rebuild:.2f}"
    )


if __name__ == "__main__":
    allocator.tune_allocator()
    for text in sys.argv[1:] or ("2+1", "4+2", "8+3"):
        measure(Scheme.parse(text))
