"""Listing a directory one page at a time, as pure operations on a transaction.

Entries are ordered by the hash of their name, and inodes by creation. A page of names therefore
needs one or two tree leaves, but its attributes may need one leaf per name. A caller that needs
only names should use `names`.
"""

from collections.abc import Collection, Iterator

from dfs.client.posix import attributes
from dfs.client.posix.attributes import Attr
from dfs.volume import items
from dfs.volume.trees import tree
from dfs.volume.trees.node import Missing
from dfs.volume.view import Txn

LARGE = 200_000  # entries; the inodes of a larger directory may not fit into the cache

Name = tuple[bytes, int, int, int]  # (name, cookie, inode, kind)
Entry = tuple[bytes, int, Attr]  # (name, cookie, attributes)


def names(txn: Txn, ino: int, cookie: int, limit: int, taken: Collection[bytes]) -> Iterator[Name]:
    """Yield the names of `limit` buckets after `cookie`; with `taken`, also the others at it."""
    prefix = items.group(ino, items.ENTRY)
    after = cookie - 1 if taken else cookie
    begin = items.entry_key(ino, after) if after > 0 else b""
    suffix = items.suffix_u64
    decode = items.decode_entries
    for key, value in txn.scan(prefix, begin, limit):
        at = suffix(key)
        bucket = decode(value)
        if at != cookie and len(bucket) == 1:
            name, child, kind = bucket[0]
            yield name, at, child, kind
            continue
        for name, child, kind in sorted(bucket):
            if at != cookie or name not in taken:
                yield name, at, child, kind


def entries(txn: Txn, ino: int, cookie: int, limit: int, taken: Collection[bytes]) -> list[Entry]:
    """Like `names`, with attributes. Raises one `Missing` for all tree nodes that they need."""
    found: list[Entry] = []
    absent: list[bytes] = []
    get_attr = attributes.get_attr
    page = [*names(txn, ino, cookie, limit, taken)]
    for name, at, child, _ in page:
        try:
            found.append((name, at, get_attr(txn, child)))
        except Missing as e:
            if not absent and get_attr(txn, ino).size > LARGE:  # Read-ahead would evict as much.
                keys = sorted(items.inode_key(other) for _, _, other, _ in page)
                absent = [e.hashes[0], *tree.missing(txn.view.nodes.get, txn.view.root, keys)]
                break
            absent += e.hashes
    if absent:
        raise Missing(*dict.fromkeys(absent))
    return found
