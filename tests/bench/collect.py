"""The reads and CPU time of an incremental GC cycle, compared with a full count.

    python tests/bench/collect.py [FILES]      default 1,000,000: some minutes, 3 GiB of memory

One volume with so many files of one chunk each, 1,000 in a directory, built in memory. Counted: all
of it; then 10,000 new files; then 10,000 files that were changed all over the volume.  CPU and
bytes are of the counting alone: nodes come from memory, not from their replicas.
"""

import sys
import tempfile
import time
from pathlib import Path
from random import Random

import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from dfs.metadata.gc.budget import PhaseBudget
from dfs.metadata.gc.counting import RootCounter
from dfs.metadata.gc.refcounts import RefCounts
from dfs.volume import items
from dfs.volume.trees import tree
from dfs.volume.trees.node import decode

SALT, FAMILY = b"bench of counts.", b"f"
DIRECTORY = 1000  # files in each
CHANGES = 10_000
FIRST = 1 << 25
ENDLESS = PhaseBudget(lambda: 0.0)


def file_items(random, number, parent):
    ino = FIRST + number
    name = b"file %d" % number
    inode = items.Inode(items.REG, 0o644, size=9000, mtime=number, parent=parent)
    return [
        (items.inode_key(ino), inode.encode()),
        (
            items.entry_key(parent, items.name_hash(SALT, name)),
            items.encode_entries(((name, ino, items.REG),)),
        ),
        (items.extent_key(ino, 0), items.encode_chunk(9000, random.randbytes(32), 0, 9000)),
    ]


class Nodes:
    """Encoded nodes by name, and the decoded ones that an edit needs."""

    def __init__(self):
        self.blobs = {}

    def get(self, name):
        return decode(self.blobs[name])

    async def fetch(self, names):
        return {name: self.blobs[name] for name in names}

    def add(self, made):
        self.blobs.update(made)


async def counted(counts, nodes, what, new, old=None):
    tally = RootCounter(counts, nodes.fetch)
    began, cpu = time.perf_counter(), time.process_time()
    with counts.transaction():
        tally.begin_count(new, FAMILY)
        await tally.count(ENDLESS)
        if old is not None:
            tally.begin_release(old, FAMILY)
            await tally.release(ENDLESS)
    print(
        f"{what:34} {time.process_time() - cpu:7.2f} s CPU {time.perf_counter() - began:7.2f} s"
        f" {tally.read:7} nodes {tally.read_bytes / 2**20:8.1f} MiB",
        flush=True,
    )


def size_of(place):
    return sum(path.stat().st_size for path in Path(place).iterdir())


async def main(files):
    random, nodes = Random(1), Nodes()
    found = []
    for number in range(files):
        found += file_items(random, number, 10 + number // DIRECTORY)
    found.sort()
    root, made = tree.build(found, SALT)
    nodes.add(made)
    print(f"{files} files, {len(made)} nodes, {sum(map(len, made.values())) / 2**20:.0f} MiB")
    del found
    with tempfile.TemporaryDirectory() as place:
        counts = RefCounts(f"{place}/counts")
        await counted(counts, nodes, "everything", root)
        new = []
        for number in range(files, files + CHANGES):
            new += file_items(random, number, 10 + number // DIRECTORY)
        larger, made = tree.apply(nodes.get, root, sorted(new), SALT)
        nodes.add(made)
        await counted(counts, nodes, f"{CHANGES} new files", larger, root)
        edits = {
            items.extent_key(FIRST + number, 0): items.encode_chunk(
                9000, random.randbytes(32), 0, 9000
            )
            for number in random.sample(range(files), CHANGES)
        }
        changed, made = tree.apply(nodes.get, larger, sorted(edits.items()), SALT)
        nodes.add(made)
        await counted(counts, nodes, f"{CHANGES} files changed all over", changed, larger)
        totals = counts.totals()
        counts.close()
        print(f"the table takes {size_of(place) / 2**20:.0f} MiB; {totals}")


if __name__ == "__main__":
    trio.run(main, int(sys.argv[1]) if len(sys.argv) > 1 else 1_000_000)
