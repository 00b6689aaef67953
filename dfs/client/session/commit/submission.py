"""Transactions that wait for validation by the leader, and their grouping into requests."""

from collections import deque
from collections.abc import Iterable

from dfs.client.session.commit.commit_trace import CommitTrace
from dfs.client.session.leases.own_oplocks import HeldOplocks
from dfs.system.scheduling.future import ResultWaiter
from dfs.volume import commitsize
from dfs.volume import effects as fx
from dfs.volume.view import Txn, View

MAX_BATCH = 256  # transactions per request
MAX_BATCH_BYTES = 1 << 20  # estimated bytes of effects and reads per request
PER_READ = 20  # estimated bytes per key read


class Submission(ResultWaiter[bool]):
    """A transaction that waits for its result: True if committed, False after a conflict."""

    __slots__ = ("after_op", "groups", "kept", "keys", "oldest", "oplocks", "size", "trace", "txn")

    def __init__(
        self,
        txn: Txn,
        oldest: int,
        *,
        kept: bool = False,
        trace: CommitTrace | None = None,
        oplocks: HeldOplocks | None = None,
    ) -> None:
        """See `Session.transact` for the arguments. Raises `TooLarge` if no commit can hold it."""
        super().__init__()
        self.after_op = 0  # the last local operation before it; set by `Committer.submit`
        self.oplocks = oplocks or {}  # what it needs in shared directories
        self.kept = kept
        self.trace = trace
        self.txn = txn
        self.oldest = oldest
        self.keys, self.groups = fx.writes(txn.effects)
        reads = max(len(txn.keys), len(txn.groups))
        self.size = commitsize.check(txn.effects, reads) + PER_READ * reads


def select_for_request(
    queue: Iterable[Submission], view: View, number: int
) -> tuple[list[Submission], deque[Submission], list[Submission]]:
    """Split the queue into (the next request, still queued, already known to conflict).

    A transaction stays queued if it touches what an earlier one in the request writes. It is
    checked again when the view contains the earlier one's entry. It also stays if it came after a
    local operation that follows the request `number`.
    """
    group: list[Submission] = []
    deferred: deque[Submission] = deque()
    conflicting: list[Submission] = []
    keys: set[bytes] = set()
    groups: set[bytes] = set()
    size = 0
    for s in queue:
        txn = s.txn
        if s.abandoned:
            continue
        if view.changed_since(txn.base, txn.keys, txn.groups):
            conflicting.append(s)
        elif (
            len(group) >= MAX_BATCH
            or s.after_op > number
            or (group and size + s.size > MAX_BATCH_BYTES)
            or not keys.isdisjoint(txn.keys)
            or not groups.isdisjoint(txn.groups)
            or not keys.isdisjoint(s.keys)
        ):
            deferred.append(s)
        else:
            keys.update(s.keys)
            groups.update(s.groups)
            size += s.size
            group.append(s)
    return group, deferred, conflicting
