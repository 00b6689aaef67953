"""The budget of a volume's history, and the report of what that history holds.

Sizes are bytes before compression and replication, like those of a quota.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from dfs.base.sizes import MAX_LIMIT, parse_bytes
from dfs.errors import InvalidArgument

BUDGET: Final = "history_budget"  # of a volume: `AUTO`, `NONE` or a number of bytes
AUTO = "auto"  # New volumes get this value.
NONE = "none"  # COMPAT(0.5): a volume without the parameter has no budget either.
# One size holds the state before everything was deleted or overwritten, one the changes until a
# person has noticed that, and one the older restore points.
AUTO_FACTOR = 3
BESIDE_ANCHORS = 2  # the first two of these sizes, which remain if the anchors need more than one
ASSUMED_QUOTA = 1 << 30  # for a volume that has none


class HistoryUsage(NamedTuple):
    """What one volume's history holds after a GC cycle. Later releases may append fields."""

    volume_id: bytes
    name: str
    points: int
    chunk_bytes: int  # that neither a current state nor a snapshot has
    metadata_bytes: int  # likewise
    budget: int  # for the sum of both; 0 if there is none
    auto_budget: int  # what `AUTO` would give
    oldest: int  # the date of the oldest restore point in ns; 0 if there is none
    # The date from which the policy is met. It is 0 unless restore points have expired early that
    # the policy still needs.
    complete_since: int


def storable_budget(value: object) -> str | int:
    """Return a budget in the form in which it is stored; raises `InvalidArgument`."""
    text = str(value).strip()
    if text.lower() in (AUTO, NONE):
        return text.lower()
    try:
        return parse_bytes(text) or NONE
    except InvalidArgument as e:
        raise InvalidArgument(f"{e}; a history budget can also be `{AUTO}`") from None


def auto_budget(quota: int, largest: int, anchor_bytes: int = 0) -> int:
    """Return the budget for a quota (0: none) and the size of the largest retained state.

    The current size must not count, because it is smallest when the history is needed most.
    `anchor_bytes` is what the anchors hold (`dfs.metadata.gc.anchors`).
    """
    usual = AUTO_FACTOR * max(quota or ASSUMED_QUOTA, largest)
    return min(max(usual, anchor_bytes + BESIDE_ANCHORS * largest), MAX_LIMIT)


def budget_of(params: Mapping[str, object], auto: int) -> int:
    """Return a volume's budget, or 0 if it has none; raises `InvalidArgument`."""
    stored = storable_budget(params.get(BUDGET, NONE))
    if isinstance(stored, int):
        return stored
    return auto if stored == AUTO else 0
