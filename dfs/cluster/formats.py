"""The steps of a cluster's format switch, which `metadata/kv/format_switch.py` takes."""

from dfs.errors import ConfigError

PLAIN = 1
RECEIPTS = 2  # Registers have receipts, and keyspaces exist.
ORDERED = 3  # Keyspaces can be ordered, and counters have marks (`keyspaces/counters.py`).
PAGED = 4  # Volumes can have *format 6*, that of release 0.6: paged chunks and patch nodes.
NEWEST = PAGED


def require_known(number: int) -> None:
    """Raise `ConfigError` if a daemon of this release must not run in a cluster of that format."""
    if number > NEWEST:
        raise ConfigError(
            f"the key-value store has format {number}, but this release knows only formats up to"
            f" {NEWEST}: upgrade this node"
        )
