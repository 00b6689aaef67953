"""Deciding whether a bucket is empty enough to be deleted."""

from functools import partial

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.posix import listing
from dfs.s3.store import records
from dfs.s3.store.keys import STAGING
from dfs.s3.store.tree import ObjectTree
from dfs.volume.items import DIR
from dfs.volume.view import Txn

PAGE = 256  # directory entries that are read together


async def find_content(tree: ObjectTree) -> bytes | None:
    """Return the path of a file of any type, or of a directory that was stored as a key.

    Other directories do not count. They outlive their keys if they were created without S3, so a
    client that has deleted every key of a listing would still be unable to delete the bucket.
    """
    await tree.refresh()
    pending = [(b"", ROOT_INO, 0)]
    while pending:
        path, ino, cookie = pending.pop()
        is_key, entries = await tree.fs.session.read(partial(_read_page, ino, cookie))
        if path and is_key:
            return path
        if len(entries) >= PAGE:
            pending.append((path, ino, entries[-1][1]))
        for name, _, child, kind in entries:
            if kind != DIR:
                return path + name
            if path + name != STAGING:
                pending.append((path + name + b"/", child, 0))
        await trio.lowlevel.checkpoint()
    return None


def _read_page(ino: int, cookie: int, txn: Txn) -> tuple[bool, list[listing.Name]]:
    return records.has_record(txn, ino), [*listing.names(txn, ino, cookie, PAGE, ())]
