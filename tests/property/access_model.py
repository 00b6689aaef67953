"""Who can read what, as Linux decides it, and random permissions to try that with."""

import itertools
import os
import stat
from typing import NamedTuple

from dfs.client.posix import acl
from dfs.client.posix.attributes import get_inode, list_xattrs
from dfs.client.posix.permissions import FilePermissions
from dfs.volume import items

NO_ID = 2**32 - 1
UIDS, GIDS = (11, 12, 13), (0, 21, 22)


class User(NamedTuple):
    uid: int
    groups: tuple


_GROUP_SETS = [each for size in range(4) for each in itertools.combinations(GIDS, size)]
USERS = frozenset(User(uid, groups) for uid in (*UIDS, 99) for groups in _GROUP_SETS)


def may(user, permissions, right):
    """The check of `acl_permission_check` in Linux. An owner can give itself every right."""
    uid, gid, mode, listed = permissions
    if user.uid == uid:
        return True
    if not (listed and mode & 0o070):
        return bool((mode >> 3 if gid in user.groups else mode) & right)
    entries = acl.decode(listed)
    matching = [bits for tag, bits, name in entries if (tag, name) == (acl.USER, user.uid)]
    matching = matching or [
        bits
        for tag, bits, name in entries
        if tag in (acl.GROUP, acl.GROUP_OBJ) and (name if tag == acl.GROUP else gid) in user.groups
    ]
    if matching:
        return any(bits & mode >> 3 & right for bits in matching)
    return bool(mode & right)


def who_may(permissions, right):
    return {user for user in USERS if may(user, permissions, right)}


def random_acl(random, rights):
    named = [(acl.USER, uid) for uid in UIDS] + [(acl.GROUP, gid) for gid in GIDS[1:]]
    chosen = sorted(random.sample(named, random.randint(1, 3)))
    plain = [(tag, NO_ID) for tag in (acl.GROUP_OBJ, acl.MASK, acl.OTHER)]
    entries = [(tag, random.choice(rights), name) for tag, name in sorted(chosen + plain)]
    return acl.encode([(acl.USER_OBJ, rights[-1], NO_ID), *entries])


def random_permissions(random, *, is_dir):
    rights = (0, 1, 5, 5, 7) if is_dir else (0, 4, 4, 6)
    owner = random.choice((0, 0, *UIDS)), random.choice(GIDS)
    if random.random() < 0.35:
        listed = random_acl(random, rights)
        return FilePermissions(*owner, acl.mode_bits(acl.decode(listed)), listed)
    modes = (0o755, 0o755, 0o700, 0o750, 0o770, 0o711) if is_dir else (0o644, 0o644, 0o600, 0o660)
    return FilePermissions(*owner, random.choice(modes), None)


class Seen(NamedTuple):
    """One name of a tree."""

    is_dir: bool
    permissions: FilePermissions
    size: int  # which identifies the content of a file
    xattrs: dict
    special_bits: int
    mtime: int


def look_locally(top):
    """Return everything at and below a directory, by relative path."""
    found = {}
    for path in top, *top.rglob("*"):
        status = path.lstat()
        xattrs = {os.fsencode(name): os.getxattr(path, name) for name in os.listxattr(path)}
        owner, mode = (status.st_uid, status.st_gid), status.st_mode
        seen = _seen(mode, owner, status.st_size, xattrs, status.st_mtime_ns)
        found[path.relative_to(top).parts] = seen
    return found


def look_in_volume(txn, ino, path=()):
    """Like `look_locally`, in one transaction."""
    inode = get_inode(txn, ino)
    names = [name for name in list_xattrs(txn, ino) if not name.startswith(b"user.dfs.s3")]
    xattrs = {name: items.decode_xattr(txn.get(items.xattr_key(ino, name))) for name in names}
    mode = inode.kind << 12 | inode.mode
    found = {path: _seen(mode, (inode.uid, inode.gid), inode.size, xattrs, inode.mtime)}
    for _, value in txn.scan(items.group(ino, items.ENTRY)):
        for name, child, _ in items.decode_entries(value):
            found |= look_in_volume(txn, child, (*path, name.decode()))
    return found


def _seen(mode, owner, size, xattrs, mtime):
    is_dir = stat.S_ISDIR(mode)
    permissions = FilePermissions(*owner, mode & 0o777, xattrs.get(acl.ACCESS))
    return Seen(is_dir, permissions, 0 if is_dir else size, xattrs, mode & 0o7000, mtime)


def readers(tree, path):
    """Return the users who can enter every directory on the way to a file, and read it."""
    users = who_may(tree[path].permissions, 4)
    for depth in range(len(path)):
        users &= who_may(tree[path[:depth]].permissions, 1)
    return users
