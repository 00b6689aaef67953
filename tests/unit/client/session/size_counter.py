"""Operations that use the size of an inode as a counter."""

from dfs.volume import items


def increment(ino):
    """Read-modify-write of one item: every pair of these conflicts."""

    def op(txn):
        old = txn.get(items.inode_key(ino))
        size = 0 if old is None else items.Inode.decode(old).size
        txn.put(items.inode_key(ino), items.Inode(8, 0o644, size=size + 1).encode())
        return size + 1

    return op


def size_of(ino):
    def op(txn):
        value = txn.get(items.inode_key(ino))
        return None if value is None else items.Inode.decode(value).size

    return op
