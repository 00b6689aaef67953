"""The ACLs that programs may copy on a mount that cannot set new ones.

`sed -i`, `cp -p` and `mv` read a file's ACL and set it on the copy. If that fails, they call chmod,
which gives the mask's permissions to the file's group. A refusal would therefore widen the access.
"""

from collections.abc import Callable, Iterable

from dfs.base.hashing import hash64
from dfs.client.posix import acl

MAX_SHOWN = 16_384  # different ACLs


class ShownAcls:
    """The hashes of the ACLs that the kernel has read most recently, with the volume's IDs."""

    def __init__(self, on_change: Callable[[int, bool], None] | None = None) -> None:
        """`on_change` receives a hash, with True when it is added and False when it is dropped."""
        self._hashes: dict[int, None] = {}
        self._on_change = on_change

    def inherit(self, hashes: Iterable[int]) -> None:
        """Add the hashes of a previous process, whose ACLs the kernel may still have cached."""
        self._hashes.update(dict.fromkeys(hashes))

    def add(self, value: bytes) -> None:
        """Remember the value of an ACL."""
        key = _hash(value)
        if key in self._hashes:
            del self._hashes[key]
        elif self._on_change:
            self._on_change(key, True)
        self._hashes[key] = None
        if len(self._hashes) > MAX_SHOWN:
            del self._hashes[oldest := next(iter(self._hashes))]
            if self._on_change:
                self._on_change(oldest, False)

    def __contains__(self, value: bytes) -> bool:
        return _hash(value) in self._hashes


def _hash(value: bytes) -> int:
    """Programs may reorder the entries, and only named entries have an ID."""
    named = acl.USER, acl.GROUP
    entries = {(tag, bits, who if tag in named else 0) for tag, bits, who in acl.decode(value)}
    return hash64(b"", acl.encode(sorted(entries)))
