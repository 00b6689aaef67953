"""Splits a checkpoint's effects into slices of ascending keys, to bound its memory use.

An effect depends only on its own key, so effects can be applied range by range. Equal content gives
an equal tree, so the result is the same as applying all effects at once. A range deletion sorts by
its start, and so precedes all effects within it. Those that it would have undone are left out.

Edits from the key `beyond` on change no node that ends before it, except the last node of each
level, which has no boundary. Most nodes of a slice are therefore final (`split_final`), and only a
few must stay in memory for the next slice.

There are two levels of splitting. A *part* is a key range whose effects are loaded and sorted
together, and the bounds of the parts come from a sample of the keys. Each part is then cut into
*slices*. `beyond` is a lower bound of the keys of all later slices, or `b""` after the last one.
"""

from collections.abc import Iterable, Iterator
from itertools import pairwise
from operator import itemgetter

from dfs.volume.effects import DELETE_RANGE, KEY, OP, RANGE_END, Effect
from dfs.volume.overlay import Overlay
from dfs.volume.trees.node import decode
from dfs.volume.trees.treeedit import Nodes

SLICE = 512  # effects of a slice; each may touch a leaf of some 20 KB in memory
PART = 50_000  # effects that are in memory at the same time, about; 250 bytes each
STEP = 61  # the sampling interval; a prime, so that periodic patterns do not bias the sample


def slices(
    wanted: Iterable[Effect], size: int = SLICE, part: int = PART
) -> Iterator[tuple[list[Effect], bytes]]:
    """Yield the effects in slices of about `size`, each with a lower bound of all later keys.

    The last slice's bound is `b""`. Effects on one key stay together and in order. `wanted` is
    iterated once, and again for about every `part` effects.
    """
    samples: list[bytes] = []
    count = 0
    for count, effect in enumerate(wanted, 1):
        if count % STEP == 0:
            samples.append(effect[KEY])
    parts = -(-count // part)  # rounded up
    for low, high in pairwise([*_bounds(samples, parts), b""]):
        effects: list[Effect] = []
        for effect in wanted:
            if effect[KEY] < low:
                # A deletion that began in an earlier part may also undo effects of this one.
                if effect[OP] == DELETE_RANGE and effect[RANGE_END] > low:
                    effects.append((DELETE_RANGE, low, effect[RANGE_END]))
            elif not high or effect[KEY] < high:
                effects.append(effect)
                count -= 1
        effects = _without_undone(effects)
        effects.sort(key=itemgetter(KEY))  # stable: the order of those on one key remains
        begin = 0
        while begin < len(effects):
            end = begin + size
            while end < len(effects) and effects[end][KEY] == effects[end - 1][KEY]:
                end += 1
            beyond = effects[end][KEY] if end < len(effects) else high
            yield effects[begin:end], beyond
            begin = end
    if count:
        raise ValueError(f"{count} effects were missing when they were read again")


def _without_undone(effects: list[Effect]) -> list[Effect]:
    """Leave out the effects on items that a later range deletion removes."""
    later = Overlay(lambda _key: None)
    kept: list[Effect] = []
    for effect in reversed(effects):
        if effect[OP] == DELETE_RANGE:
            later.delete_range(effect[KEY], effect[RANGE_END])
        elif later.ranges and later.hides(effect[KEY]):
            continue
        kept.append(effect)
    return kept[::-1]


def _bounds(samples: list[bytes], parts: int) -> list[bytes]:
    """Return the ascending start keys of parts of about equal size. The first is `b""`."""
    samples.sort()
    later = [samples[n * len(samples) // parts] for n in range(1, parts) if samples]
    return list(dict.fromkeys([b"", *later]))


def split_final(held: Nodes, root: bytes, beyond: bytes) -> tuple[Nodes, Nodes]:
    """Split the new nodes under `root` into final ones and ones that later slices may replace.

    `held` has all new nodes that are not yet final. Those no longer in the tree are dropped.
    """
    final: Nodes = {}
    kept: Nodes = {}
    pending = [(root, True)]  # and whether it is the last node of its level
    while pending:
        name, last = pending.pop()
        data = held.get(name)
        if data is None:
            continue
        node = decode(data)
        if beyond and (last or node.keys[-1] >= beyond):
            kept[name] = data
        else:
            final[name] = data
        if node.level:
            pending += [(child, False) for child in node.values]
            pending[-1] = (node.values[-1], last)
    return final, kept
