"""Cluster-wide settings, stored in the KV entry `map/settings` of the cluster's own namespace.

The value is the `dfs.base.codec` tuple (format, {name: value}). Without the entry, the defaults
apply. A writer preserves names that it does not know. The settings are not in the cluster map,
because older nodes and mounts must be able to read every map.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from dfs.base import codec
from dfs.cluster.changes.mark_out import OUT_AFTER
from dfs.errors import Corrupt, RemoteProtocolError, WrongVersion

KEY = b"map/settings"
FORMAT = 1
_OUT_AFTER, _GC_RATE = "out_after", "gc_rate"
_REPAIR_RATE = "repair_rate"
_SCRUB_PERIOD = "scrub_period"
SCRUB_PERIOD = 7 * 86400.0  # seconds, by default


@dataclass(frozen=True, slots=True)
class ClusterSettings:
    """The current values of the cluster-wide settings."""

    out_after: float = OUT_AFTER  # seconds of downtime before a node is marked out; 0: never
    others: dict[str, object] = field(default_factory=dict)  # of newer versions
    gc_rate: float = 0.0  # the most objects that GC deletes per second; 0: no limit
    repair_rate: float = 0.0  # bytes per second that each chunkserver may move; 0: automatic
    scrub_period: float = SCRUB_PERIOD  # seconds from one scrub of a disk to the next; 0: never

    def encode(self) -> bytes:
        """Encode the value of the KV entry."""
        values = {**self.others, _OUT_AFTER: self.out_after}
        if self.gc_rate:
            values[_GC_RATE] = self.gc_rate
        if self.repair_rate:
            values[_REPAIR_RATE] = self.repair_rate
        if self.scrub_period != SCRUB_PERIOD:
            values[_SCRUB_PERIOD] = self.scrub_period
        return codec.pack((FORMAT, values))


def decode(values: Sequence[bytes]) -> ClusterSettings:
    """Decode the newest of the entry's siblings; raises `Corrupt` or `WrongVersion`."""
    if not values:
        return ClusterSettings()
    try:
        version, found = codec.unpack(values[0])
        if version != FORMAT:
            raise WrongVersion(f"the settings of the cluster have format {version}: upgrade dfs")
        others = dict(found)
        seconds = float(others.pop(_OUT_AFTER, OUT_AFTER))
        rate = float(others.pop(_GC_RATE, 0.0))
        repair_rate = float(others.pop(_REPAIR_RATE, 0.0))
        scrub_period = float(others.pop(_SCRUB_PERIOD, SCRUB_PERIOD))
    except (RemoteProtocolError, TypeError, ValueError) as e:
        raise Corrupt(
            f"the settings of the cluster cannot be read ({e}): set them again with `dfs cluster"
            " set --out-after`"
        ) from e
    if not 0 <= seconds < float("inf"):
        raise Corrupt(
            f"the settings of the cluster have an invalid out-after time of {seconds} s: set it"
            " again with `dfs cluster set --out-after`"
        )
    if not 0 <= rate < float("inf"):
        raise Corrupt(
            f"the settings of the cluster have an invalid deletion rate of {rate} per second: set"
            " it again with `dfs gc rate`"
        )
    if not 0 <= repair_rate < float("inf"):
        raise Corrupt(
            f"the settings of the cluster have an invalid repair rate of {repair_rate} bytes per"
            " second: set it again with `dfs cluster set --repair-rate`"
        )
    if not 0 <= scrub_period < float("inf"):
        raise Corrupt(
            f"the settings of the cluster have an invalid scrub period of {scrub_period} s: set it"
            " again with `dfs cluster set --scrub-period`"
        )
    return ClusterSettings(seconds, others, rate, repair_rate, scrub_period)
