"""Reading the volume as a lost session knew it."""

from collections.abc import Callable, Iterator
from typing import TypeVar

from dfs.client.session.session import Session
from dfs.client.session.stranded import StrandedChanges
from dfs.volume.localtxn import LocalTxn
from dfs.volume.tree import Missing
from dfs.volume.view import Txn, View

T = TypeVar("T")


async def read_view(session: Session, view: View, op: Callable[[Txn], T]) -> T:
    """Run a read on an old view. Raises `NotFound` if its tree was deleted."""
    while True:
        try:
            return op(LocalTxn(view))
        except Missing as e:
            found = await session.cluster.blobs.get_many(e.hashes, timeout=session.deadline)
            view.nodes.add(found)


def items_of(stranded: StrandedChanges) -> Iterator[tuple[bytes, bytes | None]]:
    """The items before and after each operation, oldest first."""
    for op in stranded.operations:
        yield from op.txn.seen.items()
        yield from op.txn.changes.items()
