"""Keeping new chunks in memory until the journal references them.

Under a write lease, a commit is local at first, and its data leaves the write buffer. If a network
partition then delays the batch by some GC cycles, the collector may delete the chunks. The batch
therefore *retains* them, and a renewal puts them again. They are freed with the batch, or go to
the reintegration if the session is lost.

Retained chunks count towards the memory allowance of writes (`dfs.client.data.writing.writeback`).

A renewal may use the reserve of full disks.
"""

from collections.abc import Mapping, Sequence

from dfs.base.codec import Buffer
from dfs.volume.localtxn import LocalTxn
from dfs.volume.view import Txn

MAX_RETAINED = 32 << 20  # bytes above which the next commit of chunks waits for the journal
READY_RETAINED = MAX_RETAINED // 4  # bytes at which a batch is due, so that a stream need not wait

Retained = Mapping[bytes, Sequence[Buffer]]  # `PreparedChunk.buffers` by chunk ID


def retain(txn: Txn, chunk_id: bytes, encoded: Sequence[Buffer]) -> None:
    """Attach a new chunk to the operation that references it.

    A validated transaction needs nothing, because its caller has the data until it is committed.
    """
    if isinstance(txn, LocalTxn):
        txn.new_chunks += ((chunk_id, encoded),)
