"""The access to a batch that is needed to replace its staged file data by chunks."""

import logging
from collections.abc import Callable, Collection

from dfs.base.clock import Clock
from dfs.client.session.commit.write_lease import LeaseBatch, WriteLease
from dfs.volume.localtxn import LocalTxn
from dfs.volume.trees.node import Missing
from dfs.volume.view import Txn, View

log = logging.getLogger(__name__)


class StagedBatch:
    """A batch that is due, and waits for `dfs.client.data.writing.spill`."""

    def __init__(self, pending: WriteLease, batch: LeaseBatch, view: View, clock: Clock) -> None:
        self.keys: Collection[bytes] = batch.keys  # They change with further operations.
        self._pending = pending
        self._batch = batch
        self._view = view
        self._clock = clock

    @property
    def is_open(self) -> bool:
        """Whether the batch still waits. A leader may replay it, or the session may be lost."""
        return self._pending.staged is self._batch

    def amend(self, op: Callable[[Txn], None], oldest: int) -> None:
        """Add an operation that rearranges extents of the batch, if the batch `is_open`.

        It needs no usable lease, and a recall has often stopped the lease by now. The batch writes
        these extents in any case, and no lease or oplock is returned before it is in the journal.
        """
        if not self.is_open:
            return
        txn = LocalTxn(self._view)
        try:
            op(txn)
            if txn.changes:
                self._pending.apply(self._view, txn, oldest, self._clock.monotonic())
        except Missing:
            log.debug("a batch is not amended, because the view lacks some of its items")
