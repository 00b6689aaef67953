"""Builds POSIX ACLs as the kernel stores them in extended attributes."""

import struct

from dfs.client.posix.acl import GROUP, GROUP_OBJ, MASK, OTHER, USER, USER_OBJ

NOBODY = 2**32 - 1


def acl(*entries):
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *e) for e in entries)


def listed(owner, group, other, *named, mask=None):
    """Build an ACL from permissions; `named` holds (tag, permissions, id) entries."""
    entries = [
        (USER_OBJ, owner, NOBODY),
        *(n for n in named if n[0] == USER),
        (GROUP_OBJ, group, NOBODY),
    ]
    entries += [n for n in named if n[0] == GROUP]
    if mask is not None:
        entries.append((MASK, mask, NOBODY))
    return acl(*entries, (OTHER, other, NOBODY))
