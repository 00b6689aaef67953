"""Repairs partitions after damage to the store, or after their digests have drifted.

Every repair recomputes the digests from the rows. A partition that may lack acknowledged writes
then waits until it is pulled from its other replicas (`pull.py`).

Between the acceptance of a loss and the rebuild, the digests still count the missing rows, so the
partition looks complete. The list of digests to rebuild is therefore stored before the acceptance,
in the row `nrebuild`: (format, ((table, partition), ...)). The functions yield the effects of
`steps.py`.
"""

from collections.abc import Callable, Iterable, Sequence

from dfs.base import codec
from dfs.base.hashing import PARTITIONS
from dfs.errors import Corrupt
from dfs.metadata.digests import (
    BLOBS,
    REGISTERS,
    TABLES,
    Op,
    OrderedRows,
    PartitionDigests,
    bucket_row,
    recompute,
    row_prefix,
)
from dfs.metadata.store.losses import Loss
from dfs.metadata.sync.antientropy import AntiEntropy
from dfs.metadata.sync.rejoin import PullFirst
from dfs.metadata.sync.steps import AcceptLoss, CorrectDigests, Pause, Steps, WriteLocal

OWN = b"ns"  # first bytes of the rows that have no replica; `LsmOptions.own`
ROW = b"nrebuild"
_FORMAT = 1


def remember(digests: PartitionDigests) -> list[Op]:
    """Return the store operations that record which partitions need their digests rebuilt."""
    damaged = tuple(sorted(digests.damaged))
    return [(ROW, codec.pack((_FORMAT, damaged)) if damaged else None)]


def recall(view: OrderedRows, digests: PartitionDigests) -> None:
    """Mark the partitions that `remember` stored as damaged. Raises `Corrupt` for a bad row."""
    if (raw := view.get(ROW)) is None:
        return
    form, damaged = codec.unpack(raw)
    if form != _FORMAT:
        raise Corrupt(f"the list of digests to rebuild has format {form}: upgrade dfs")
    for table, partition in damaged:
        digests.damaged[table, partition] = None


def rebuild(
    snapshot: Callable[[bool], OrderedRows],
    table: int,
    partition: int,
    *,
    damaged: bool = False,
    prepared: bool = False,
) -> Steps[int]:
    """Recompute and correct the digests of a partition, and return how many were wrong.

    `snapshot(fresh)` returns a view of the store, a new one if `fresh`. `damaged` means that rows
    or sums were lost. `prepared` means that lost sums were made readable before any view was taken.
    Raises `Corrupt` while rows are unreadable.
    """
    errors: dict[int, int] | None = None
    fresh = damaged
    if damaged and not prepared:
        yield CorrectDigests(table, partition, None)
    while errors is None:
        steps = recompute(snapshot(fresh and not prepared), table, partition)
        try:
            while True:
                yield Pause(next(steps))
        except StopIteration as e:
            errors = e.value or {}
        except Corrupt:
            if fresh and not prepared:
                raise
            fresh = True
            prepared = False
            yield CorrectDigests(table, partition, None)
    if errors or fresh:
        yield CorrectDigests(table, partition, errors)
    return len(errors)


def affected(losses: Iterable[Loss], table: int) -> list[int]:
    """Partitions that have rows or sums in any of the ranges; ascending."""
    losses = list(losses)
    return [
        partition
        for partition in range(PARTITIONS)
        if any(
            _overlap(first, last, start, end)
            for first, last, _ in losses
            for start, end in _ranges(table, partition)
        )
    ]


def _ranges(table: int, partition: int) -> Iterable[tuple[bytes, bytes]]:
    if table == REGISTERS:
        head = b"r" + partition.to_bytes(2, "big")
        yield head, head + b"\xff" * 1026
    else:
        yield row_prefix(table, partition)[1:]
    yield bucket_row(table, partition, 0), bucket_row(table, partition, 255) + b"\0"


def _overlap(first: bytes, last: bytes, start: bytes, end: bytes) -> bool:
    return first < end and last > start


def repair_lost(
    node: AntiEntropy,
    pull_first: PullFirst,
    losses: Sequence[Loss],
    *,
    lost_registers: Callable[[], Steps[None]],
) -> Steps[bool]:
    """Begin the repair of the store's lost ranges, and return whether there were any.

    `lost_registers` switches this node to a new KV actor, before any lost row reads as absent. The
    partitions are then durably marked as waiting and as needing new digests, and the loss is
    accepted. The caller must rebuild `PartitionDigests.damaged` and then pull, even after a
    restart.

    A damaged block hides all keys up to the first key of the next block. A loss may thus cover
    unused key prefixes, or the node's own rows, which the store keeps elsewhere (`OWN`). Nothing is
    missing there, so the whole loss is accepted.
    """
    if not losses:
        return False
    registers = affected(losses, REGISTERS)
    if registers:
        yield from lost_registers()
    for table in TABLES:
        for partition in registers if table == REGISTERS else affected(losses, BLOBS):
            node.digests.damaged[table, partition] = None
    begin = pull_first.begin(registers) if registers else []
    yield WriteLocal([*begin, *remember(node.digests)])
    for first, last, _ in losses:
        yield AcceptLoss(first, last)
    return True
