"""Attributes of removed inodes that the kernel still requests.

`add` takes the attributes from before the removal of a name, and the time of that removal.
"""

import errno

import pytest

from dfs.client.posix.attributes import Attr, fs_error
from dfs.errors import FsError
from dfs.fuse.cache.removed import RemovedInodes
from dfs.volume.items import DIR, FIFO, Inode


def attr(ino, kind, nlink):
    return Attr(ino, Inode(kind, 0o644, nlink=nlink, ctime=5))


def test_only_inodes_that_lost_their_last_name_are_remembered():
    removed = RemovedInodes()
    removed.add(attr(10, FIFO, 2), 7)
    assert 10 not in removed
    removed.add(attr(10, FIFO, 1), 7)
    removed.add(attr(11, DIR, 2), 3)
    assert len(removed) == 2
    stale = fs_error(errno.ESTALE)
    got = removed.attributes_or_raise(stale, 10)
    assert (got.nlink, got.ctime) == (0, 7)
    assert removed.attributes_or_raise(stale, 11).ctime == 5  # The ctime never decreases.
    removed.forget(10)
    with pytest.raises(FsError):
        removed.attributes_or_raise(stale, 10)


def test_only_a_missing_inode_is_answered_from_memory():
    removed = RemovedInodes()
    removed.add(attr(10, FIFO, 1), 7)
    with pytest.raises(FsError) as caught:
        removed.attributes_or_raise(fs_error(errno.EIO), 10)
    assert caught.value.errno == errno.EIO


def test_attribute_changes_are_kept_while_the_inode_is_referenced():
    removed = RemovedInodes()
    removed.add(attr(10, FIFO, 1), 7)
    held = removed.attributes_or_raise(fs_error(errno.ESTALE), 10)
    removed.change(held, {"mode": 0o600, "uid": None, "mtime": 9}, 8)
    assert (held.mode, held.uid, held.mtime, held.ctime) == (0o600, 0, 9, 8)
