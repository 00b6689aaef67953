"""Clearing a file's set-ID bits and capabilities, as pure operations on a transaction."""

from collections.abc import Container

from dfs.client.posix.attributes import (
    FLAG_XATTRS,
    S_ISGID,
    S_ISUID,
    get_fields,
    get_inode,
    patch_inode,
    without_privileges,
)
from dfs.volume import effects as fx
from dfs.volume import items
from dfs.volume.view import Txn

CAPABILITY = b"security.capability"


def find(txn: Txn, ino: int) -> tuple[bool, bool]:
    """Return whether an inode has set-ID bits, and whether it has capabilities. Raises ESTALE.

    A directory has neither, because its set-group-ID bit is not a privilege.
    """
    fields = get_fields(txn, ino)
    if fields[items.F_KIND] == items.DIR:
        return False, False
    has_xattrs = fields[items.F_FLAGS] & FLAG_XATTRS != 0
    capable = has_xattrs and txn.get(items.xattr_key(ino, CAPABILITY)) is not None
    return fields[items.F_MODE] & (S_ISUID | S_ISGID) != 0, capable


def drop_capabilities(txn: Txn, ino: int, inode: items.Inode) -> None:
    """Remove a file's capabilities, as a part of a change that sets its ctime."""
    if inode.flags & FLAG_XATTRS and inode.kind != items.DIR:
        key = items.xattr_key(ino, CAPABILITY)
        if txn.get(key) is not None:
            txn.delete(key)


def drop(
    txn: Txn,
    ino: int,
    now: int,
    *,
    set_id: bool,
    capability: bool,
    groups: Container[int] | None,
) -> bool:
    """Clear the set-ID bits, remove the capabilities, or both; returns whether anything changed.

    Set-group-ID of a file that its group may not execute stays if that group is among the caller's
    `groups`, or if `groups` is None: the caller has CAP_FSETID.
    """
    inode = get_inode(txn, ino)
    mode = inode.mode
    if set_id:
        mode = without_privileges(mode)
        if groups is not None and inode.gid not in groups:
            mode &= ~S_ISGID
    key = items.xattr_key(ino, CAPABILITY)
    if capability and txn.get(key) is not None:
        txn.delete(key)
    elif mode == inode.mode:
        return False
    patch_inode(txn, ino, (items.F_MODE, fx.SET, mode), (items.F_CTIME, fx.LAST, now))
    return True
