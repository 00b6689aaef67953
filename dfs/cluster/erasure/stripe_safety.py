"""What a stripe table protects against, for health checks and for the plans of changes."""

from collections import Counter
from collections.abc import Container

from dfs.cluster.node import StripeTable


def spare_fragments(
    table: StripeTable, up: Container[int], filling: Container[int] = ()
) -> Counter[int]:
    """Count the partitions by how many more fragments they can lose; below 0 is unreadable.

    A moving fragment is available on its old home, or on a new home that is no longer `filling`.
    """
    return Counter(
        sum(a in up or (b in up and b not in filling) for a, b in zip(old, new, strict=True))
        - table.scheme.k
        for old, new in zip(table.old or table.rows, table.rows, strict=True)
    )


def unreadable(table: StripeTable, up: Container[int], filling: Container[int] = ()) -> int:
    """The number of partitions with fewer than k available fragments."""
    return sum(n for spare, n in spare_fragments(table, up, filling).items() if spare < 0)


def incoming_shares(table: StripeTable) -> dict[int, float]:
    """The fraction of all the scheme's fragments that each server receives in the transition."""
    gains = Counter(
        b
        for old, new in zip(table.old or table.rows, table.rows, strict=True)
        for a, b in zip(old, new, strict=True)
        if a != b
    )
    return {number: n / (len(table.rows) * table.scheme.width) for number, n in gains.items()}
