"""What one replica knows about keyspaces: the catalog, the size of its rows, and the next expiry.

The row of a keyspace's key has the space `SPACE`, the keyspace's ID, and the key without its
prefix. Its partition is that of `Keyspace.placed_by`. A keyspace thus never shares a row with plain
keys, or with an earlier keyspace of the same prefix.

The ledger has two *accounts* for a keyspace: its ID for the rows with values, and `tombstones_of`
the ID for the others.
"""

from collections.abc import Iterable
from typing import NamedTuple

from dfs.cluster.keyspaces import ID_SIZE, KeyspaceCatalog
from dfs.metadata.digests import Change
from dfs.metadata.kv.datatypes import NEVER, earliest_expiry
from dfs.metadata.kv.versions import Register, is_encoded_tombstone

SPACE = 255
ID = slice(4, 4 + ID_SIZE)  # of a row


class RowUsage(NamedTuple):
    """The rows of one account, and their bytes with all overhead."""

    size: int = 0
    rows: int = 0


def tombstones_of(keyspace_id: bytes) -> bytes:
    """The account of a keyspace's deleted and expired keys."""
    return keyspace_id + b"-"


def account_of(row: bytes, data: bytes) -> bytes:
    """The account of a stored row."""
    return tombstones_of(row[ID]) if is_encoded_tombstone(data) else row[ID]


class KeyspaceLedger:
    """Kept in memory. `sweep.py` counts the rows after a start, and the replica reports changes."""

    def __init__(self) -> None:
        self.catalog = KeyspaceCatalog()
        self.usage: dict[bytes, RowUsage] = {}  # by account; only the changes until `counted`
        self.counted = False
        self.next_expiry = NEVER  # no later than that of any stored value

    def accounts(self) -> list[bytes]:
        """The accounts of all keyspaces in the catalog."""
        return [account for key in self.catalog.by_id for account in (key, tombstones_of(key))]

    def of(self, account: bytes) -> RowUsage:
        """The local usage of an account."""
        return self.usage.get(account) or RowUsage()

    def has_rows(self, keyspace_id: bytes) -> bool:
        """Whether this replica stores anything of a keyspace."""
        return bool(self.of(keyspace_id).rows or self.of(tombstones_of(keyspace_id)).rows)

    def add(self, account: bytes, size: int, rows: int) -> None:
        """Change the local usage of an account."""
        before = self.of(account)
        self.usage[account] = RowUsage(before.size + size, before.rows + rows)

    def stored(self, changes: Iterable[Change]) -> None:
        """Count the changes of a batch that is in the store."""
        for _, _, row, old, new in changes:
            if row[3] == SPACE:
                if old is not None:
                    self.add(account_of(row, old), -len(row) - len(old), -1)
                if new is not None:
                    self.add(account_of(row, new), len(row) + len(new), 1)

    def expect_expiry(self, register: Register) -> None:
        """Note the expiries of a register that is being stored."""
        self.next_expiry = min(self.next_expiry, earliest_expiry(register))

    def discards(self, row: bytes) -> bool:
        """Whether the row belongs to a keyspace that is dropped, or is being dropped."""
        return row[3] == SPACE and row[ID] in self.catalog.discarded
