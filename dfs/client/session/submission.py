"""Transactions on their way to the home, and which of them may share a request."""

from collections import deque
from collections.abc import Iterable

from dfs.client.session.commit_trace import CommitTrace
from dfs.client.session.waiter import ResultWaiter
from dfs.volume import commitsize
from dfs.volume import effects as fx
from dfs.volume.view import Txn, View

MAX_BATCH = 256  # transactions a request
MAX_BATCH_BYTES = 1 << 20  # effects and reads a request, roughly
PER_READ = 20  # bytes of a key that was read, roughly


class Submission(ResultWaiter):
    """A transaction that waits for its verdict: True = committed, False = conflict."""

    __slots__ = ("groups", "kept", "keys", "oldest", "sent", "size", "txn")

    def __init__(
        self, txn: Txn, oldest: int, *, kept: bool = False, sent: CommitTrace | None = None
    ) -> None:
        """`oldest`: as of `Session.transact`.

        `kept`: what it commits is kept until that succeeds, and committed again if need be.
        `sent`: is told how it goes to the home.  Raises `TooLarge` if no commit can hold it.
        """
        super().__init__()
        self.kept = kept
        self.sent = sent
        self.txn = txn
        self.oldest = oldest
        self.keys, self.groups = fx.writes(txn.effects)
        reads = max(len(txn.keys), len(txn.groups))
        self.size = commitsize.check(txn.effects, reads) + PER_READ * reads


def select_for_request(
    queue: Iterable[Submission], view: View
) -> tuple[list[Submission], deque[Submission], list[Submission]]:
    """(what goes into one request, what stays queued, what lost to an entry the view knows).

    A transaction that reads or writes what an earlier one of the batch writes stays behind: its
    turn comes with the earlier one's entry in the view, where it will be found to conflict.
    """
    batch: list[Submission] = []
    left: deque[Submission] = deque()
    lost: list[Submission] = []
    keys: set[bytes] = set()
    groups: set[bytes] = set()
    size = 0
    for s in queue:
        txn = s.txn
        if s.abandoned:
            continue
        if view.changed_since(txn.base, txn.keys, txn.groups):
            lost.append(s)
        elif (
            len(batch) >= MAX_BATCH
            or (batch and size + s.size > MAX_BATCH_BYTES)
            or not keys.isdisjoint(txn.keys)
            or not groups.isdisjoint(txn.groups)
            or not keys.isdisjoint(s.keys)
        ):
            left.append(s)
        else:
            keys.update(s.keys)
            groups.update(s.groups)
            size += s.size
            batch.append(s)
    return batch, left, lost
