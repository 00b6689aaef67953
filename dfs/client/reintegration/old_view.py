"""Reading the volume as a lost session knew it."""

from collections.abc import Callable, Iterator
from functools import partial
from typing import TypeVar

from dfs.client.session.session import DEADLINE, Session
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
            timeout = DEADLINE if session.hard else session.deadline
            get = partial(session.cluster.blobs.get_many, e.hashes, timeout=timeout)
            view.nodes.add(await session.retrier.call(get))


def items_of(stranded: StrandedChanges) -> Iterator[tuple[bytes, bytes | None]]:
    """The items before and after each operation, oldest first."""
    for op in stranded.operations:
        yield from op.txn.seen.items()
        yield from op.txn.changes.items()
