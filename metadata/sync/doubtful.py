"""Values that may have been deleted, which a node keeps for the operator.

A value is *doubtful* if no replica knows it, and the purge horizon (`kv/horizon.py`) covers it.
Merging it could revive a deleted key, and dropping it could lose an acknowledged write.

Each value is the row `D` ID -> format:u8 and the codec tuple (row, actor, hlc, value). The ID is
derived from the row and the dot, so a value that is found twice is kept once.
"""

from collections.abc import Iterable
from typing import NamedTuple

from dfs.base import codec
from dfs.base.hashing import digest
from dfs.errors import Corrupt, RemoteProtocolError
from dfs.metadata.digests import Op
from dfs.metadata.kv import versions
from dfs.metadata.kv.keyspaces import ledger
from dfs.metadata.kv.keyspaces.datatypes import earliest_expiry
from dfs.metadata.kv.receipts import Sibling
from dfs.metadata.sync.antientropy import MAX_CLOCK_SKEW

PREFIX = b"D"
ID_SIZE = 12
_FORMAT = b"\x01"


class DoubtfulValue(NamedTuple):
    """One sibling of the register in `row`."""

    row: bytes
    actor: bytes
    hlc: int
    value: bytes

    @property
    def id(self) -> bytes:
        """The same on every node that keeps this value."""
        return digest(self.row + self.actor + self.hlc.to_bytes(8))[:ID_SIZE]

    def encode(self) -> bytes:
        """The value of its row in the store."""
        return _FORMAT + codec.pack(tuple(self))

    @classmethod
    def decode(cls, data: bytes) -> DoubtfulValue:
        """Raises `Corrupt`."""
        if data[:1] != _FORMAT:
            raise Corrupt(f"a doubtful value has format {data[:1].hex()}: upgrade dfs")
        try:
            return cls(*codec.unpack(memoryview(data)[1:]))
        except (ValueError, TypeError, RemoteProtocolError) as e:
            raise Corrupt(f"a doubtful value is damaged: {e}") from e

    def rewritten(self, hlc: int) -> versions.Register:
        """The value as a new write that has seen nothing.

        Its actor follows from the ID. If two nodes restore one value, one dot supersedes the other.
        """
        actor = digest(self.id)[: versions.ACTOR_SIZE]
        return ((actor, hlc),), ((actor, hlc, self.value),)


def keep_ops(row: bytes, siblings: Iterable[Sibling], now: int) -> list[Op]:
    """The operations that keep doubtful siblings, except those that have expired."""
    values = [
        DoubtfulValue(row, *sibling)
        for sibling in siblings
        if row[3] != ledger.SPACE or earliest_expiry(((), (sibling,))) > now - MAX_CLOCK_SKEW
    ]
    return [(PREFIX + value.id, value.encode()) for value in values]
