"""Reading the volume as a lost session knew it."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial

from dfs.client.session.commit.stranded import StrandedChanges
from dfs.client.session.router import VolumeRouter
from dfs.client.session.session import DEADLINE, Session
from dfs.client.session.view.omissions import MAX_PARTS, request_parts
from dfs.errors import NoQuorum, NotFound
from dfs.rpc.blobs import BELOW_QUORUM
from dfs.volume.gaps import is_gap
from dfs.volume.localtxn import LocalTxn
from dfs.volume.trees.tree import Missing
from dfs.volume.view import View


async def read_view[T](session: Session, view: View, op: Callable[[LocalTxn], T]) -> T:
    """Run a read on an old view. Raises `NotFound` if its tree or its journal was deleted."""
    while True:
        try:
            return op(LocalTxn(view))
        except Missing as e:
            if any(map(is_gap, e.hashes)):  # never for what it changed; see `View.prepare_local`
                await _fetch_omitted(session, view, e.hashes)
                continue
            view.nodes.add(await session.retrier.call(partial(_fetch, session, view, e.hashes)))


async def _fetch_omitted(session: Session, view: View, groups: Sequence[bytes]) -> None:
    """Supply the oldest parts that the view lacks for these groups."""
    absent = view.gaps.absent(groups)
    router = VolumeRouter(session.cluster, session.volume)
    found = await request_parts(router, session.volume, session.sid, (*sorted(absent)[:MAX_PARTS],))
    if not found:
        raise NotFound("the lost session had not read another session's changes")
    for seq, author, effects in found:
        if (seq, author) in absent:
            absent[seq, author].supply(effects)


async def _fetch(session: Session, view: View, hashes: Sequence[bytes]) -> dict[bytes, bytes]:
    """Fetch tree nodes. A dead node need not confirm that a superseded tree was collected."""
    timeout = DEADLINE if session.hard else session.deadline
    try:
        return await session.cluster.blobs.get_many(hashes, timeout=timeout)
    except NoQuorum as e:
        if BELOW_QUORUM in e.details and view.root != session.view.root:
            raise NotFound(f"the tree of the lost session was collected: {e}") from e
        raise


def items_of(stranded: StrandedChanges) -> Iterator[tuple[bytes, bytes | None]]:
    """The items before and after each operation, oldest first."""
    for op in stranded.operations:
        yield from op.txn.seen.items()
        yield from op.txn.changes.items()
