"""Finds names of zones, racks and hosts that differ only in case or spaces.

Placement compares labels exactly, so `North` and `north` each get a replica although they are
probably one room. Treating them as equal would move the data of existing clusters, so dfs warns.
"""

import unicodedata
from collections import defaultdict
from collections.abc import Iterable

from dfs.cluster.domains import Labelled


def folded(label: str) -> str:
    """A label without case, white space and invisible characters."""
    text = unicodedata.normalize("NFKC", label).casefold()
    return "".join(c for c in text if c.isprintable() and not c.isspace())


def similar_names(kind: str, labels: Iterable[str], advice: str) -> list[str]:
    """A warning for each group of similar labels. `kind` is "zones", "racks" or "hosts"."""
    groups = defaultdict[str, list[str]](list)
    for label in sorted(set(labels)):
        groups[folded(label)].append(repr(label))
    return [
        f"the {kind} {' and '.join(group)} differ only in case or spaces, but count as separate"
        f" failure domains: if they are one place, {advice}"
        for group in groups.values()
        if len(group) > 1
    ]


def spelling_warnings(nodes: Iterable[Labelled]) -> list[str]:
    """The warnings of `similar_names` for all labels of these nodes."""
    listed = list(nodes)
    advice = "use one spelling (`dfs cluster node place` relabels a member)"
    return [
        *similar_names("zones", (node.zone for node in listed), advice),
        *similar_names("racks", (node.rack for node in listed), advice),
        *similar_names("hosts", (node.host for node in listed), advice),
    ]
