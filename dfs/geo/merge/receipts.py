"""*Receipts*: the bindings that the worker commits to the volume together with its changes.

They tell the next capture which changes came from other sites, wherever the worker was killed.
They are extended attributes of inode 2, which is no file, so no lease covers them.

    name                                    value
    dfs.site.turn                           (previous token, token, number of transactions)
    dfs.site.inode | inode u64 | part u16   a part of the binding; empty if the inode was removed

A *turn* is one pass of applying changes. It removes the receipts of the turn before, and each of
its transactions checks and advances the first item. That fences a second worker.
"""

from collections.abc import Iterable
from typing import NamedTuple

from dfs.base.codec import pack, unpack
from dfs.errors import Fenced
from dfs.geo.merge.bindings import InodeBinding
from dfs.geo.trees import TreeDraft, prefix_end
from dfs.system.scratch import Scratch, ScratchSet
from dfs.volume import items
from dfs.volume.view import Txn

TURN_KEY = items.SITE_KEYS + b"turn"
RECEIPT_KEYS = items.SITE_KEYS + b"inode"
PART = 32 << 10  # bytes


class ApplyTurn(NamedTuple):
    """The progress of the last turn."""

    previous: bytes = b""
    token: bytes = b""
    transactions: int = 0

    @classmethod
    def decode(cls, value: bytes | None) -> ApplyTurn:
        """Parse the item, which is absent before the first turn."""
        return cls() if value is None else cls(*unpack(items.decode_xattr(value)))

    def follows(self, other: ApplyTurn) -> bool:
        """Whether this is `other` or the next turn. If not, the volume was rolled back."""
        return other.token in (self.token, self.previous)

    def advance(self, txn: Txn, token: bytes) -> ApplyTurn:
        """Count a transaction of the turn `token`. Raises `Fenced` if `self` is outdated."""
        if ApplyTurn.decode(txn.get(TURN_KEY)) != self:
            raise Fenced("another worker has applied changes to the volume")
        turn = self._replace(transactions=self.transactions + 1)
        if token != self.token:
            turn = ApplyTurn(self.token, token, 1)
            txn.delete_range(RECEIPT_KEYS, prefix_end(RECEIPT_KEYS))
        txn.put(TURN_KEY, items.encode_xattr(pack(tuple(turn))))
        return turn


def write_receipt(txn: Txn, ino: int, binding: InodeBinding | None) -> None:
    """Record an inode's new binding. The first part that is not full is the last."""
    data = b"" if binding is None else binding.encode()
    for part in range(len(data) // PART + 1):
        txn.put(_key(ino, part), items.encode_xattr(data[part * PART : (part + 1) * PART]))


async def read_receipt(volume: TreeDraft, ino: int) -> InodeBinding | None:
    """The binding in an existing receipt."""
    parts: list[bytes] = []
    while not parts or len(parts[-1]) == PART:
        parts.append(items.decode_xattr(await volume.get(_key(ino, len(parts))) or b""))
    return InodeBinding.decode(ino, b"".join(parts)) if parts[0] else None


async def receipts_between(old: TreeDraft, new: TreeDraft) -> Iterable[int]:
    """The inodes that got receipts between two states of the volume, in order."""
    before, now = [ApplyTurn.decode(await volume.get(TURN_KEY)) for volume in (old, new)]
    if now == before or not now.follows(before):
        return []
    found = ScratchSet[int](Scratch())
    async for key, value in new.scan(RECEIPT_KEYS):
        if now.token != before.token or await old.get(key) != value:
            found.add(int.from_bytes(key[-10:-2]))
    return found


def _key(ino: int, part: int) -> bytes:
    return RECEIPT_KEYS + ino.to_bytes(8) + part.to_bytes(2)
