"""What one replica knows about keyspaces: the catalog, the size of its rows, and the next expiry.

The row of a keyspace's key has the space `SPACE`, the keyspace's ID, and the key without its
prefix. Its partition is that of `Keyspace.placed_by`. A keyspace thus never shares a row with plain
keys, or with an earlier keyspace of the same prefix.

The ledger has two *accounts* for a keyspace: its ID for the rows with values, and `tombstones_of`
the ID for the others. `foreign_of` an account is the part of it outside the node's own partitions:
writes that the node took alone, and rows that it has yet to hand over.

A request ID takes 24 bytes. Each overwrite adds 16 bytes to a row, up to 1 KiB for each node that
writes the key, or 17 KiB with resent calls.
"""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from dfs.cluster.keyspaces import COUNTER, ID_SIZE, KeyspaceCatalog
from dfs.errors import WrongKeyspace
from dfs.metadata.digests import Change
from dfs.metadata.kv.keyspaces.datatypes import NEVER, earliest_expiry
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


def foreign_of(account: bytes) -> bytes:
    """The account that repeats the rows of another one that are outside the node's partitions."""
    return account + b"?"


def account_of(row: bytes, data: bytes) -> bytes:
    """The account of a stored row."""
    return tombstones_of(row[ID]) if is_encoded_tombstone(data) else row[ID]


def is_counter(catalog: Callable[[], KeyspaceCatalog], row: bytes) -> bool:
    """Whether a row holds a counter. Only the row of a keyspace needs the catalog."""
    keyspace = catalog().by_id.get(row[ID]) if row[3] == SPACE else None
    return keyspace is not None and keyspace.type == COUNTER


class KeyspaceLedger:
    """Kept in memory. `sweep.py` counts the rows after a start, and the replica reports changes."""

    def __init__(self) -> None:
        self.catalog = KeyspaceCatalog()
        self.usage: dict[bytes, RowUsage] = {}  # by account; only the changes until `counted`
        self.counted = False
        self.partitions: frozenset[int] = frozenset()  # the node's own, when the last count began
        self.next_expiry = NEVER  # no later than that of any stored value

    def whole_accounts(self) -> list[bytes]:
        """The two accounts of each keyspace in the catalog."""
        return [account for key in self.catalog.by_id for account in (key, tombstones_of(key))]

    def accounts(self) -> list[bytes]:
        """The `whole_accounts`, and their foreign parts that have rows."""
        whole = self.whole_accounts()
        return whole + [part for part in map(foreign_of, whole) if self.of(part).rows]

    def accounts_of(self, row: bytes, data: bytes) -> tuple[bytes, ...]:
        """The accounts in which a stored row counts."""
        account = account_of(row, data)
        is_own = int.from_bytes(row[1:3]) in self.partitions
        return (account,) if is_own else (account, foreign_of(account))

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
                    for account in self.accounts_of(row, old):
                        self.add(account, -len(row) - len(old), -1)
                if new is not None:
                    for account in self.accounts_of(row, new):
                        self.add(account, len(row) + len(new), 1)

    def expect_expiry(self, register: Register) -> None:
        """Note the expiries of a register that is being stored."""
        self.next_expiry = min(self.next_expiry, earliest_expiry(register))

    def require_kept(self, keyspace_id: bytes) -> None:
        """Raise `WrongKeyspace` if the keyspace's rows are being removed. A scan asks afterwards.

        They go without tombstones, so the rest would pass for all of them. Replicas ask too,
        because the coordinator may not have heard of the drop.
        """
        if keyspace_id in self.catalog.discarded:
            raise WrongKeyspace("the keyspace was dropped during the scan: see `dfs kv list`")

    def discards(self, row: bytes) -> bool:
        """Whether the row belongs to a keyspace that is dropped, or is being dropped."""
        return row[3] == SPACE and row[ID] in self.catalog.discarded
