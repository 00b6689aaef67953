"""Rejects the changes in a commit that only operators may make, such as a volume's limits.

The replica to which the user is connected runs this check, because only it knows the user. The
leader checks later whether the effects are well-formed. Errors carry the errno for the program.
"""

import errno
import logging

from dfs.errors import InvalidArgument
from dfs.volume import items
from dfs.volume.effects import CHARGE, PATCH, PUT
from dfs.wire.methods.session_rpc import WireTxn

log = logging.getLogger(__name__)

REMOVALS = 100_000  # files that users may remove from a delete-only volume, per cycle and replica
_INO_SIZE = 8  # A key begins with the inode number. The next byte is the kind of the item.
_ADMIN = items.ADMIN_INO.to_bytes(_INO_SIZE, "big")  # the inode of the volume's settings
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
        is_orphan_marker = key[:_INO_SIZE] == _ADMIN and key[_INO_SIZE] == items.ORPHAN
        if not is_orphan_marker or not self.removals:
            raise InvalidArgument(self.why, errno.EDQUOT)
        self.removals -= 1


class UserRestrictions:
    """What users may change through this node, which depends on the delete-only volumes."""

    def __init__(self) -> None:
        self._closed: dict[bytes, DeleteOnlyVolume] = {}

    def set_delete_only(self, reasons: dict[bytes, str]) -> None:
        """Replace the delete-only volumes by these, each with its error message."""
        for volume in reasons.keys() - self._closed.keys():
            log.warning("users can now only delete from this volume: %s", reasons[volume])
        self._closed = {volume: DeleteOnlyVolume(why) for volume, why in reasons.items()}

    def is_delete_only(self, volume: bytes) -> bool:
        """Whether users may add nothing to the volume."""
        return volume in self._closed

    def check(self, volume: bytes, txns: tuple[WireTxn, ...]) -> None:
        """Apply `check_user` to transactions for this volume."""
        check_user(txns, self._closed.get(volume))


def check_user(txns: tuple[WireTxn, ...], closed: DeleteOnlyVolume | None = None) -> None:
    """Raise `InvalidArgument` if unchecked transactions contain changes that users may not make."""
    try:
        for _, _, effects in txns:
            for effect in effects:
                key = effect[1]
                if key[:_INO_SIZE] == _ADMIN:
                    _check_setting(key[_INO_SIZE], effect[0])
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
