"""The format levels of a cluster, which `metadata/kv/format_switch.py` stores and raises."""

from dfs.errors import ConfigError

PLAIN = 1
RECEIPTS = 2  # Registers have receipts, and keyspaces exist.
ORDERED = 3  # Keyspaces can be ordered, and counters have marks (`keyspaces/counters.py`).
PAGED = 4  # Volumes can have *format 6*, that of release 0.6: paged chunks and patch nodes.
NEWEST = PAGED

# A map keeps the level of its cluster's creation in `banned`, under an unused node number, so that
# every release can read the map and passes the entry on. The entry's ID is a tag and a u32.
_FOUNDING = -4
_FOUNDING_TAG = b"founded at: "


def founding_entry(level: int) -> tuple[int, bytes]:
    """The entry of `ClusterMap.banned` that says at which level a cluster was created."""
    return _FOUNDING, _FOUNDING_TAG + level.to_bytes(4, "big")


def founding_level(banned: tuple[tuple[int, bytes], ...]) -> int:
    """The level of a map's `founding_entry`. Releases before 0.7 wrote none."""
    levels = (int.from_bytes(id_[-4:], "big") for number, id_ in banned if number == _FOUNDING)
    return next(levels, PLAIN)


def require_known(number: int) -> None:
    """Raise `ConfigError` if a daemon of this release must not run in a cluster of that format."""
    if number > NEWEST:
        raise ConfigError(
            f"the key-value store has format {number}, but this release knows only formats up to"
            f" {NEWEST}: upgrade this node"
        )
