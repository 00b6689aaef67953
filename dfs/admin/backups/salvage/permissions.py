"""The one rule for permissions after damage: what is not proven current is private to root.

An inode keeps its owner, mode and ACLs only if the chain proves its record, its ACLs and each of
its names. A path on which nothing is private therefore grants exactly what it granted at the time
of the backup. Closing only the volume's root would not do, because a mount can begin below it.
"""

import shlex
from typing import NamedTuple

from dfs.client.posix import acl
from dfs.volume import items


class LastPermissions(NamedTuple):
    """The newest owner and mode that a chain has for an inode."""

    uid: int
    gid: int
    mode: int

    def command(self, path: str) -> str:
        """The shell command that sets them, in the root of a mount."""
        target = shlex.quote(f".{path}")
        return f"chown {self.uid}:{self.gid} {target} && chmod {self.mode:o} {target}"


def is_acl(key: bytes) -> bool:
    """Whether an item is an access ACL or a default ACL."""
    return key[8] == items.XATTR and key[items.GROUP_SIZE :] in (acl.ACCESS, acl.DEFAULT)


def private_to_root(key: bytes, value: bytes) -> bytes | None:
    """Return what an item of a private inode becomes, or None if it is dropped."""
    if key[8] != items.INODE:
        return None if is_acl(key) else value
    inode = items.Inode.decode(value)
    inode.uid = inode.gid = 0
    if inode.kind != items.LNK:  # The mode of a symbolic link has no meaning.
        inode.mode &= 0o700
    return inode.encode()
