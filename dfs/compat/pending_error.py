"""COMPAT(0.4): the released `dfs.client.data.openfile.PendingError`; dfs no longer uses it."""

from typing import NamedTuple

from dfs.errors import FsError


class PendingError(NamedTuple):
    """A write-back error that has not been raised yet."""

    error: FsError
    data_lost: bool
