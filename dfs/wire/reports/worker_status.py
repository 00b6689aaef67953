"""The report of `node.workers` and `node.steer`."""

from typing import TypedDict


class WorkerStatus(TypedDict):
    """The state of a daemon's background loop."""

    name: str
    state: str  # "waiting", "running", "failed" or "paused"
    progress: str  # a line for the operator
    fraction: float | None  # of the round, from 0 to 1; None if unknown
    items: int  # since the start
    bytes: int
    items_per_s: float  # over the last two minutes
    bytes_per_s: float
    rounds: int
    last_error: str  # "" if there was none
    last_error_at: int  # ns of wall time, or 0
    next_in: float | None  # seconds until the next round; None if unknown
    steerable: bool  # whether an operator can run, pause and resume it
