"""The dates of restore points and backups, which stay safe to select by although clocks jump.

A date is an upper bound: the state contains no change from a later time. A date that is too late
only makes `--at` select an older state, whereas one that is too early hides the right state behind
a newer one. While the cluster's clocks are behind a time that they have shown before, new dates
are therefore `MARGIN` later than the best estimate. They are lowered when the time is known again.

All times are ns since 1970, and all lists are in the order of creation.
"""

from collections.abc import Sequence

TOLERANCE = 5 * 10**9  # by which clocks that agree may differ
MARGIN = 24 * 3600 * 10**9  # for the time that passed unseen while the clocks went back


def next_date(dates: Sequence[int], latest: int) -> int:
    """The date of a new state that exists at `latest`, and follows those with `dates`."""
    if dates and latest <= dates[-1] <= latest + MARGIN:
        return dates[-1] + 1
    return latest


def lowered(dates: Sequence[int], latest: int, trusted: int) -> list[int]:
    """Correct the dates after `trusted` of states that all exist at `latest`.

    The newest ones keep their distances, because retention thins states by their dates.
    """
    found = list(dates)
    first = len(found)  # of the newest states, which one wrong clock has dated
    while first and found[first - 1] > trusted:
        if first < len(found) and found[first - 1] > found[first]:
            break
        first -= 1
    for index in reversed(range(len(found))):
        if index >= first:
            found[index] -= dates[-1] - latest
        elif found[index] > trusted:
            found[index] = found[index + 1] - 1
    for index in range(1, len(found)):
        if found[index] != dates[index]:
            found[index] = max(found[index], found[index - 1] + 1)
    return found


def contradicts_earlier(dates: Sequence[int], index: int, now: int) -> bool:
    """Whether a state is dated before an older one, so that either date is wrong.

    COMPAT(0.4): that release stored the time of one machine, whatever it was.
    """
    return any(dates[index] + TOLERANCE < date <= now for date in dates[:index])
