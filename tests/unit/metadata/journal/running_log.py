"""A running journal log, and sample records for it."""

from dfs.metadata.journal.log import JournalLog
from dfs.metadata.journal.records import NO_HASH, chain
from dfs.testing.journal.simulation import genesis, operation
from tests.support.protocol import paxos

V, W = b"v" * 16, b"w" * 16
FIRST = genesis((0, 1, 2))


def history(count, start=1):
    """ENTRY records 1..count, the first a genesis, each on top of the one before."""
    head, records = NO_HASH, []
    for seq in range(1, count + 1):
        payload = FIRST if seq == 1 else operation(seq) + b"x" * 20
        records.append(
            paxos.entry_record(seq=seq, ballot=(seq, 1), prev=head, payload=payload, chosen=False)
        )
        head = chain(head, seq, payload)
    return records[start - 1 :]


async def running(disk, **options):
    log, states = await JournalLog.open(disk, "journals", **options)
    return log, states
