"""Builders of transactions, of their effects, and of the bodies of journal entries.

`dfs.volume.effects` and `dfs.volume.entries` define the formats. The results are plain tuples,
because the validation of effects refuses any other type.
"""

from dfs.volume.effects import CHARGE, PATCH, PUT
from dfs.volume.items import DIR, Inode, inode_key


def txn(*effects, keys=(), groups=()):
    """A transaction that has read these keys and groups."""
    return (tuple(keys), tuple(groups), effects)


def inode_item(ino, mode=0):
    """The key and value that `put` stores."""
    return (inode_key(ino), Inode(DIR, mode).encode())


def put(ino, mode=0):
    """An effect that creates or replaces an inode."""
    return (PUT, *inode_item(ino, mode))


def patch(key, *changes):
    """An effect that changes fields. Each change is (field, operator, operand)."""
    return (PATCH, key, changes)


def charge(key, *operations):
    """A lease holder's effect on a sum. The leader turns it into a `patch`."""
    return (CHARGE, key, operations)


def usage_operation(*, number, size, inodes):
    """What one operation adds to the volume's usage."""
    return (number, size, inodes)


def directory_operation(*, number, names, time):
    """How many names one operation adds to a shared directory, and when."""
    return (number, names, time)


def data_part(*effects, sid, no, verdicts=(True,)):
    """One session's commit in a DATA entry."""
    return (sid, no, verdicts, effects)


# The bodies of DELEGATION entries. All but the last concern the write lease on `/`.


def lease_granted(*, epoch, to):
    return (epoch, to)


def lease_returned(*, epoch):
    return (epoch, 0)


def lease_revoked(*, epoch, closed, successor=0):
    return (epoch, successor, closed)


def subtree_lease(step, *, epoch, sid, root, predecessor=0):
    return (epoch, 0, predecessor, (sid, step, (root,)))
