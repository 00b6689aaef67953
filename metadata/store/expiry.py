"""The expiry times of values, in wall-clock seconds.

A value reads as absent from its expiry on, by the local clock. A merge may destroy it only
`LsmOptions.expiry_grace` seconds later. If the clock is ahead by less than that, values are hidden
early but reappear when the clock is corrected.
"""

from math import ceil

from dfs.base.clock import Clock
from dfs.errors import InvalidArgument

MAX_EXPIRY = (1 << 63) - 1  # seconds since the epoch


def seconds(clock: Clock) -> int:
    """Whole seconds since the epoch."""
    return clock.time_ns() // 1_000_000_000


def after(clock: Clock, ttl: float) -> int:
    """Return the first whole second at least `ttl` seconds ahead. Raises `InvalidArgument`."""
    if not 0 < ttl < 1 << 40:
        raise InvalidArgument(f"a time to live of {ttl!r} seconds; give a positive number")
    return ceil(clock.time_ns() / 1e9 + ttl)


def check(expires: object, key: bytes) -> None:
    """Raise `InvalidArgument` unless this is an expiry."""
    if type(expires) is not int or not 0 < expires <= MAX_EXPIRY:
        raise InvalidArgument(
            f"expiry of {key[:40]!r}: {expires!r:.40} is not a number of seconds since the epoch"
        )
