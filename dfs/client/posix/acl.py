"""POSIX access control lists (IEEE 1003.1e draft 17), as pure functions on their encoded value.

An ACL is stored as an extended attribute in the kernel's format (linux/posix_acl_xattr.h), and the
kernel enforces it on mounts that enable ACLs. The file system only keeps ACLs and permission bits
consistent: setting an ACL sets the bits, chmod changes the ACL, and new inodes inherit the default
ACL of their directory.
"""

import errno
import struct
from collections.abc import Callable

from dfs.errors import FsError

ACCESS, DEFAULT = b"system.posix_acl_access", b"system.posix_acl_default"
WINDOWS = b"security.NTACL"  # Samba stores a Windows ACL here, and only Samba reads it.
USER_OBJ, USER, GROUP_OBJ, GROUP, MASK, OTHER = 1, 2, 4, 8, 16, 32
VERSION = struct.pack("<I", 2)
_entry = struct.Struct("<HHI")

Entry = tuple[int, int, int]  # (tag, permissions 0..7, uid or gid)
Owner = tuple[int, int]  # (uid, gid)


def decode(value: bytes) -> list[Entry]:
    """Parse an ACL. Raises EINVAL for a value that the kernel would not have written."""
    body = value[len(VERSION) :]
    if value[: len(VERSION)] != VERSION or len(body) % _entry.size:
        raise FsError("not an access control list", errno.EINVAL)
    entries = list(_entry.iter_unpack(body))
    tags = [tag for tag, _, _ in entries]
    if any(tags.count(tag) != 1 for tag in (USER_OBJ, GROUP_OBJ, OTHER)) or tags.count(MASK) > 1:
        raise FsError("not an access control list", errno.EINVAL)
    if MASK not in tags and (USER in tags or GROUP in tags):
        raise FsError("access control list without a mask", errno.EINVAL)
    return entries


def encode(entries: list[Entry]) -> bytes:
    """Return the value of the extended attribute."""
    return VERSION + b"".join(_entry.pack(*e) for e in entries)


def with_ids(value: bytes, uid: Callable[[int], int], gid: Callable[[int], int]) -> bytes:
    """Return an ACL with the IDs of its named users and groups translated."""
    numbers = {USER: uid, GROUP: gid}
    return encode(
        [
            (tag, permissions, numbers[tag](who) if tag in numbers else who)
            for tag, permissions, who in decode(value)
        ]
    )


def is_minimal(entries: list[Entry]) -> bool:
    """Whether the permission bits alone express the ACL, so that it need not be stored."""
    return len(entries) == 3


def mode_bits(entries: list[Entry]) -> int:
    """Return the nine permission bits of an ACL. The group bits are the mask, if there is one."""
    found = {tag: permissions for tag, permissions, _ in entries if tag not in (USER, GROUP)}
    return found[USER_OBJ] << 6 | found.get(MASK, found[GROUP_OBJ]) << 3 | found[OTHER]


def mode_without(mode: int, value: bytes | None) -> int:
    """Return a mode that grants no user more than `mode` does together with the ACL `value`.

    The group bits are only the ACL's mask, and a named entry can deny what others may do.
    """
    mask = mode >> 3 & 7
    for tag, permissions, _ in decode(value) if value else ():
        denied = 7 & ~(permissions & mask)
        mode &= ~{USER: denied << 3 | denied, GROUP_OBJ: denied << 3, GROUP: denied}.get(tag, 0)
    return mode


def from_mode(mode: int) -> list[Entry]:
    """Return the ACL that is equivalent to the permission bits."""
    return [(USER_OBJ, mode >> 6 & 7, 0), (GROUP_OBJ, mode >> 3 & 7, 0), (OTHER, mode & 7, 0)]


def grants(entries: list[Entry], owner: Owner, caller: Owner, wanted: int) -> bool:
    """Whether a caller with one group has all `wanted` permissions: 4 read, 2 write, 1 search.

    The first class of entries that matches the caller decides. The mask limits all entries except
    those for the owner and for others.
    """
    uid, gid = caller
    found = {tag: permissions for tag, permissions, _ in entries if tag not in (USER, GROUP)}
    if uid == owner[0]:
        return not wanted & ~found[USER_OBJ]
    matching = [permissions for tag, permissions, ident in entries if tag == USER and ident == uid]
    if not matching:
        matching = [
            permissions for tag, permissions, ident in entries if tag == GROUP and ident == gid
        ]
        matching += [found[GROUP_OBJ]] * (gid == owner[1])
    if not matching:
        return not wanted & ~found[OTHER]
    mask = found.get(MASK, 7)
    return any(not wanted & ~(permissions & mask) for permissions in matching)


def apply_mode(entries: list[Entry], mode: int, *, keep: bool) -> list[Entry]:
    """Return the ACL with its owner, group and other entries taken from permission bits.

    With `keep` the bits can only remove permissions, as on creation. Without it they replace them,
    as in chmod.
    """
    group = MASK if any(tag == MASK for tag, _, _ in entries) else GROUP_OBJ
    wanted = {USER_OBJ: mode >> 6 & 7, group: mode >> 3 & 7, OTHER: mode & 7}
    changed: list[Entry] = []
    for tag, permissions, ident in entries:
        if tag in wanted:
            permissions = wanted[tag] & permissions if keep else wanted[tag]
        changed.append((tag, permissions, ident))
    return changed
