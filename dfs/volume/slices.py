"""Splits a checkpoint's effects into slices of ascending keys, to bound its memory use.

An effect depends only on its own key, so effects can be applied range by range. Equal content gives
an equal tree, so the result is the same as applying all effects at once.

Edits from the key `beyond` on change no node that ends before it, except the last node of each
level, which has no boundary. Most nodes of a slice are therefore final (`split_final`), and only a
few must stay in memory for the next slice.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from operator import itemgetter

from dfs.volume.effects import DELETE_RANGE, Effect
from dfs.volume.items import GROUP_SIZE
from dfs.volume.node import decode
from dfs.volume.treeedit import Nodes

SLICE = 512  # effects of a slice; each may touch a leaf of some 20 KB in memory
PART = 50_000  # effects that are in memory at the same time, about; 250 bytes each
STEP = 61  # the sampling interval; a prime, so that periodic patterns do not bias the sample


def slices(
    wanted: Iterable[Effect], size: int = SLICE, part: int = PART
) -> Iterator[tuple[list[Effect], bytes]]:
    """Yield the effects in slices of about `size`, each with a lower bound of all later keys.

    The last slice's bound is `b""`. Effects on one key, or on a group with a range deletion, stay
    together and in order. `wanted` is iterated once, and again for about every `part` effects.
    """
    ranged: dict[bytes, None] = {}
    samples: list[bytes] = []
    count = 0
    for count, effect in enumerate(wanted, 1):
        if effect[0] == DELETE_RANGE:
            ranged[effect[1][:GROUP_SIZE]] = None
        if count % STEP == 0:
            samples.append(effect[1])

    def place_of_group(effect: Effect) -> bytes:
        key: bytes = effect[1]
        group = key[:GROUP_SIZE]
        return group if group in ranged else key

    place: Callable[[Effect], bytes] = place_of_group if ranged else itemgetter(1)
    bounds = _bounds(samples, -(-count // part), ranged)
    for low, high in pairwise([*bounds, b""]):
        if high:
            effects = [effect for effect in wanted if low <= place(effect) < high]
        else:
            effects = [effect for effect in wanted if low <= place(effect)]
        effects.sort(key=place)  # stable: the order of those in one place remains
        count -= len(effects)
        begin = 0
        while begin < len(effects):
            end = begin + size
            while end < len(effects) and place(effects[end]) == place(effects[end - 1]):
                end += 1
            yield effects[begin:end], place(effects[end]) if end < len(effects) else high
            begin = end
    if count:
        raise ValueError(f"{count} effects were missing when they were read again")


def _bounds(samples: list[bytes], parts: int, ranged: dict[bytes, None]) -> list[bytes]:
    """Return the ascending start keys of parts of about equal size. The first is `b""`."""
    samples.sort()
    bounds = {b"": None}
    for n in range(1, parts):
        key = samples[n * len(samples) // parts] if samples else b""
        group = key[:GROUP_SIZE]
        bounds[group if group in ranged else key] = None
    return list(bounds)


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
