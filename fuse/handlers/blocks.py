"""`st_blocks` of inodes that hold more than their data, so that `du` agrees with the quota."""

from dfs.base.ids import HISTORY_INO
from dfs.client.posix.attributes import BLOCK, Attr
from dfs.client.posix.held_bytes import extra_of
from dfs.client.session.session import Session
from dfs.volume.localtxn import LocalTxn
from dfs.volume.trees.node import Missing


def extra_blocks(session: Session, attr: Attr) -> int | None:
    """The blocks of attributes and of space beyond the end; None if their items are not cached."""
    if attr.ino >= HISTORY_INO:
        return 0
    try:
        return -(-extra_of(LocalTxn(session.view), attr.ino, attr.size) // BLOCK)
    except Missing:
        return None


async def fetch_extra_blocks(session: Session, attr: Attr) -> bool:
    """Fetch the items that `extra_blocks` lacks, and return whether that was necessary."""
    if not attr.has_xattrs or extra_blocks(session, attr) is not None:
        return False
    await session.peek(lambda txn: extra_of(txn, attr.ino, attr.size))
    return True
