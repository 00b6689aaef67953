"""Exponential backoff. Callers add their own jitter."""


def backoff(failures: int, first: float, longest: float) -> float:
    """The delay `first`, doubled for each of the earlier `failures`, and at most `longest`."""
    return min(longest, first * 2.0 ** min(failures, 64))  # an unbounded power would overflow
