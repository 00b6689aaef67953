"""The changes that a session had acknowledged under write leases when it was lost."""

from typing import NamedTuple

from dfs.volume.localtxn import LocalTxn
from dfs.volume.view import View


class StrandedOperation(NamedTuple):
    """An acknowledged operation that was not known to be durable."""

    number: int
    txn: LocalTxn
    size: int  # estimated bytes
    locked: bool  # The session held a file lock at the time.


class StrandedChanges(NamedTuple):
    """The input of `dfs.client.reintegration`."""

    sid: int
    view: View  # a copy of the session's last view, which includes the operations
    operations: list[StrandedOperation]
    last_sent: int  # Operations with higher numbers never left the client.
    since: int  # The journal up to this entry has none of the operations.
    locked: bool  # The session held a file lock when it was lost.
