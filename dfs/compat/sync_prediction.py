"""COMPAT(0.6): the released `SyncPredictor`. dfs no longer uses it, and it predicts nothing."""

from collections import deque

from dfs.client.data.openfile import OpenFile

MIN_STREAK = 3
FIRST_SYNCS = 2
MAX_DUE = 16


class SyncPredictor:
    """Accepts the events of files. `due`, the files whose fsync is expected, stays empty."""

    def __init__(self, *, times_follow: bool = False) -> None:
        del times_follow
        self.due: deque[OpenFile] = deque()

    def _ignore(self, file: OpenFile) -> None:
        """Do nothing."""

    opened = wrote = times_set = synced = closed = _ignore
