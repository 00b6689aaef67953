"""Rejects the changes in a commit that only operators may make, such as a volume's limits.

The replica to which the user is connected runs this check, because only it knows the user. The
leader checks later whether the effects are well-formed. Errors carry the errno for the program.
"""

import errno
from typing import Any

from dfs.errors import InvalidArgument
from dfs.volume import items
from dfs.volume.effects import CHARGE, PATCH, PUT

REMOVALS = 100_000  # files that users may remove from a delete-only volume, per cycle and replica
_ADMIN = items.ADMIN_INO.to_bytes(8, "big")
_NAMES = {
    items.DIRECTORY_QUOTAS: "directory quotas",
    items.QUOTA: "quota",
    items.COPIES: "replication factor",
    items.SECRET: "encryption",
}


class DeleteOnlyVolume:
    """A volume to which users may add nothing until the next GC cycle, because it is over quota."""

    __slots__ = ("removals", "why")

    def __init__(self, why: str) -> None:
        """`why` is the error message."""
        self.why = why
        self.removals = REMOVALS  # each adds an orphan marker until the file is purged

    def check(self, key: bytes, op: int) -> None:
        """Raise `InvalidArgument` for an effect that adds an item."""
        if op != PUT:
            return
        if key[:8] != _ADMIN or key[8] != items.ORPHAN or not self.removals:
            raise InvalidArgument(self.why, errno.EDQUOT)
        self.removals -= 1


def check_user(txns: tuple[Any, ...], closed: DeleteOnlyVolume | None = None) -> None:
    """Raise `InvalidArgument` if unchecked transactions contain changes that users may not make."""
    try:
        for _, _, effects in txns:
            for effect in effects:
                key = effect[1]
                if key[:8] == _ADMIN:
                    _check_setting(key[8], effect[0])
                if closed is not None:
                    closed.check(key, effect[0])
    except (TypeError, ValueError, IndexError, KeyError) as e:
        raise InvalidArgument(f"a transaction is malformed: {e}") from e


def _check_setting(kind: int, op: int) -> None:
    if kind == items.ORPHAN or (kind in (items.USAGE, items.SECRET) and op in (PUT, PATCH, CHARGE)):
        return  # a lease holder puts whole values instead of adding to them
    raise InvalidArgument(
        f"only operators can set the {_NAMES.get(kind, 'administration')} of a volume", errno.EACCES
    )
