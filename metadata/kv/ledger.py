"""What one replica knows about keyspaces: the catalog, the size of its rows, and the next expiry.

The row of a keyspace's key has the space `SPACE`, the keyspace's ID, and the key without its
prefix. Its partition is that of `Keyspace.placed_by`. A keyspace thus never shares a row with plain
keys, or with an earlier keyspace of the same prefix.
"""

from collections.abc import Iterable
from typing import NamedTuple

from dfs.cluster.keyspaces import ID_SIZE, KeyspaceCatalog
from dfs.metadata.digests import Change
from dfs.metadata.kv.datatypes import NEVER, earliest_expiry
from dfs.metadata.kv.versions import Register

SPACE = 255
ID = slice(4, 4 + ID_SIZE)  # of a row


class RowUsage(NamedTuple):
    """The rows of one keyspace, including tombstones, and their bytes with all overhead."""

    size: int = 0
    rows: int = 0


class KeyspaceLedger:
    """Kept in memory. `sweep.py` counts the rows after a start, and the replica reports changes."""

    def __init__(self) -> None:
        self.catalog = KeyspaceCatalog()
        self.usage: dict[bytes, RowUsage] = {}  # by ID; only the changes until `counted`
        self.counted = False
        self.next_expiry = NEVER  # no later than that of any stored value

    def of(self, keyspace_id: bytes) -> RowUsage:
        """The local usage of a keyspace."""
        return self.usage.get(keyspace_id) or RowUsage()

    def add(self, keyspace_id: bytes, size: int, rows: int) -> None:
        """Change the local usage of a keyspace."""
        before = self.of(keyspace_id)
        self.usage[keyspace_id] = RowUsage(before.size + size, before.rows + rows)

    def stored(self, changes: Iterable[Change]) -> None:
        """Count the changes of a batch that is in the store."""
        for _, _, row, old, new in changes:
            if row[3] == SPACE:
                rows = (new is not None) - (old is not None)
                self.add(row[ID], rows * len(row) + len(new or b"") - len(old or b""), rows)

    def expect_expiry(self, register: Register) -> None:
        """Note the expiries of a register that is being stored."""
        self.next_expiry = min(self.next_expiry, earliest_expiry(register))

    def discards(self, row: bytes) -> bool:
        """Whether the row belongs to a keyspace that is dropped, or is being dropped."""
        return row[3] == SPACE and row[ID] in self.catalog.discarded
