"""What of a commit is not for users: the limits of a volume are its operator's.

The home that a user is connected to looks at this, see `README.md`; whether effects make sense is
judged later, by the owner of the ballot.  The errors tell the errno that a program is to see.
"""

import errno
from typing import Any

from dfs.errors import InvalidArgument
from dfs.volume import items
from dfs.volume.effects import PATCH, PUT

REMOVALS = (
    100_000  # files that users may remove in a closed volume between two rounds, at each home
)
_ADMIN = items.ADMIN_INO.to_bytes(8, "big")
_NAMES = {items.QUOTA: "quota", items.COPIES: "replication factor", items.SECRET: "encryption"}


class DeleteOnlyVolume:
    """A volume that takes nothing new from users until the next round of the collector."""

    __slots__ = ("removals", "why")

    def __init__(self, why: str) -> None:
        """`why`: for people."""
        self.why = why
        self.removals = REMOVALS  # each leaves a mark until the file is purged

    def check(self, key: bytes, op: int) -> None:
        """Raise `InvalidArgument` for an effect that adds an item."""
        if op != PUT:
            return
        if key[:8] != _ADMIN or key[8] != items.ORPHAN or not self.removals:
            raise InvalidArgument(self.why, errno.EDQUOT)
        self.removals -= 1


def check_user(txns: tuple[Any, ...], closed: DeleteOnlyVolume | None = None) -> None:
    """Raise `InvalidArgument` if transactions from the wire hold what is not for users."""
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
    if kind == items.ORPHAN or (kind in (items.USAGE, items.SECRET) and op in (PUT, PATCH)):
        return  # who holds the delegation puts values instead of adding to them
    raise InvalidArgument(
        f"only operators can set the {_NAMES.get(kind, 'administration')} of a volume", errno.EACCES
    )
