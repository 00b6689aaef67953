"""Eras: the spans of map epochs between forced recoveries.

A forced recovery (`dfs.cluster.changes.recovery`) starts its map at the next multiple of `ERA`.
The gap keeps it ahead of every map that the excluded nodes may still agree on among themselves, and
any epoch shows whether its sender knows of the recovery.
"""

ERA = 1_000_000  # epochs


def era_of(epoch: int) -> int:
    """How many forced recoveries came before this epoch."""
    return epoch // ERA
