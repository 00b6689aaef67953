"""Reads from a transaction what an inode holds; `dfs.volume.held` has the definition."""

from dfs.client.posix.attributes import FLAG_XATTRS
from dfs.volume import held, items
from dfs.volume.items import Inode
from dfs.volume.view import Txn

# Attributes that one operation reads, because they must fit into the node cache. The sums of the
# metadata nodes count all of them, and correct a client's estimate before it refuses a write.
MAX_READ = 512


def held_by(txn: Txn, ino: int, inode: Inode) -> int:
    """All bytes that an inode holds."""
    if not inode.flags & FLAG_XATTRS:
        return held.data_bytes(inode)
    return held.data_bytes(inode) + extra_of(txn, ino, inode.size)


def extra_of(txn: Txn, ino: int, size: int) -> int:
    """What an inode of this size holds in attributes and beyond its end."""
    end = held.decode_reserved(txn.get(items.xattr_key(ino, held.RESERVED)))
    return held.extra_bytes(size, attributes_of(txn, ino), end)


def attributes_of(txn: Txn, ino: int) -> int:
    """The bytes of an inode's extended attributes, including those that are free."""
    found = txn.scan(items.group(ino, items.XATTR), limit=MAX_READ)
    return sum([held.attribute_bytes(key, value) for key, value in found])


def reserved_end(txn: Txn, ino: int, inode: Inode) -> int:
    """The offset up to which a file has reserved space beyond its end; 0 if it has none."""
    if not inode.flags & FLAG_XATTRS:
        return 0
    return held.decode_reserved(txn.get(items.xattr_key(ino, held.RESERVED)))


def home_of(ino: int, inode: Inode) -> int:
    """The directory in which the bytes of an inode count; 0 for an orphan."""
    if inode.kind == items.DIR:  # Otherwise the attributes of a directory would escape its quota.
        return ino
    return inode.parent if inode.nlink else 0
