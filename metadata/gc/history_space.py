"""Measures what expiring restore points would free on some disks, and chooses the ones to expire.

The measurement releases their roots on paper. A tree node or chunk is freed if all its references
come from released nodes. It inherits their *holders*: a bit for each root that reaches it. The
object is freed only if all its holders expire.
"""

from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from itertools import groupby, islice
from operator import itemgetter
from typing import NamedTuple

from dfs.metadata.gc.counting import AT_ONCE, Fetch, references
from dfs.metadata.gc.refcounts import CHUNK, NODE, RefCounts
from dfs.system.scratch import Scratch, ScratchSorter
from dfs.volume.trees.node import decode

PAGE = 1000  # chunks that are weighed at a time


class GcDisk(NamedTuple):
    """The disk of one daemon."""

    kind: int  # `CHUNK` or `NODE`
    number: int


Holders = int  # bit i stands for root i
HeldSpace = dict[Holders, Counter[GcDisk]]  # bytes


class Scales(NamedTuple):
    """Functions that say how many bytes objects take on the disks of interest."""

    chunks: Callable[[Sequence[bytes]], Awaitable[Mapping[bytes, Counter[GcDisk]]]]
    node: Callable[[bytes, int], Counter[GcDisk]]  # takes its ID and its encoded length


async def measure(
    counts: RefCounts, fetch: Fetch, roots: Sequence[bytes], scales: Scales
) -> HeldSpace:
    """Find the space that only these counted roots hold. Raises the errors of the functions."""
    space: HeldSpace = defaultdict(Counter)
    released = Counter(roots)  # references of the nodes that are not known to be freed
    holders = defaultdict(int, {root: 1 << bit for bit, root in enumerate(roots)})
    changed = dict.fromkeys(roots)  # nodes that have lost references since they were looked up
    with Scratch() as scratch:
        chunks = ScratchSorter[tuple[bytes, Holders]](scratch)
        while changed:
            names = [changed.popitem()[0] for _ in range(min(AT_ONCE, len(changed)))]
            total = counts.counts_of(NODE, names)
            freed = [name for name in names if released[name] == total.get(name)]
            blobs = await fetch(freed) if freed else {}
            for name in freed:
                held_by, node = holders.pop(name), decode(blobs[name])
                del released[name]
                space[held_by] += scales.node(name, len(blobs[name]))
                for child in node.values if node.level else ():
                    released[child] += 1
                    holders[child] |= held_by
                    changed[child] = None
                for reference in () if node.level else references(node):
                    chunks.add((reference.chunk_id, held_by))
        uses = _uses(chunks)
        while page := [*islice(uses, PAGE)]:
            total = counts.counts_of(CHUNK, [use.chunk_id for use in page])
            gone = {u.chunk_id: u.holders for u in page if u.references == total.get(u.chunk_id)}
            for chunk_id, sizes in (await scales.chunks([*gone])).items():
                space[gone[chunk_id]] += sizes
    return {held_by: sizes for held_by, sizes in space.items() if sizes}


class _ChunkUse(NamedTuple):
    chunk_id: bytes
    references: int
    holders: Holders


def _uses(chunks: ScratchSorter[tuple[bytes, Holders]]) -> Iterator[_ChunkUse]:
    for chunk_id, rows in groupby(chunks, itemgetter(0)):
        number = holders = 0
        for _, held_by in rows:
            number += 1
            holders |= held_by
        yield _ChunkUse(chunk_id, number, holders)


def total_of(space: HeldSpace) -> Counter[GcDisk]:
    """The bytes that all roots together hold."""
    return sum(space.values(), Counter())


def spare(space: HeldSpace, bits: Sequence[int], slack: dict[GcDisk, int]) -> set[int]:
    """Choose the roots to keep, in the order of `bits`, and subtract what they hold from `slack`.

    `slack` is what each disk would gain beyond its need if all roots that are left expired. No root
    that this function passes over could be kept as well.
    """
    kept = set()
    left = dict(space)
    for bit in bits:
        own = {held_by: sizes for held_by, sizes in left.items() if held_by >> bit & 1}
        cost = total_of(own)
        if all(cost[disk] <= room for disk, room in slack.items()):
            kept.add(bit)
            for held_by in own:
                del left[held_by]
            for disk in slack:
                slack[disk] -= cost[disk]
    return kept
