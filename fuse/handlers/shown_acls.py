"""The ACLs that programs may copy on a mount that cannot set new ones.

`sed -i`, `cp -p` and `mv` read a file's ACL and set it on the copy. If that fails, they call chmod,
which gives the mask's permissions to the file's group. A refusal would therefore widen the access.
"""

from dfs.client.posix import acl

MAX_SHOWN = 16_384  # different ACLs


class ShownAcls:
    """The hashes of the ACLs that the kernel has read most recently, with the volume's IDs."""

    def __init__(self) -> None:
        self._hashes: dict[int, None] = {}

    def add(self, value: bytes) -> None:
        """Remember the value of an ACL."""
        self._hashes.pop(key := _hash(value), None)
        self._hashes[key] = None
        if len(self._hashes) > MAX_SHOWN:
            del self._hashes[next(iter(self._hashes))]

    def __contains__(self, value: bytes) -> bool:
        return _hash(value) in self._hashes


def _hash(value: bytes) -> int:
    """Programs may reorder the entries, and only named entries have an ID."""
    named = acl.USER, acl.GROUP
    return hash(frozenset(e if e[0] in named else e[:2] for e in acl.decode(value)))
