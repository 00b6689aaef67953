"""Reads the cluster's own records from a single replica if need be, but never goes back in time."""

from typing import NamedTuple

from dfs.base.ids import CLUSTER_SPACE
from dfs.client.connect import Cluster
from dfs.client.kv import KV, Entry, partition_of_key
from dfs.client.kv_contexts import covers, unseal
from dfs.cluster.map import METADATA


class _SeenRecord(NamedTuple):
    """The values of a record, and the contexts of the concurrent reads that they come from."""

    values: tuple[bytes, ...]
    contexts: tuple[bytes, ...]

    def merged(self, values: tuple[bytes, ...], context: bytes) -> _SeenRecord:
        """Add a read that may lack recent writes. In case of doubt, a deletion wins."""
        # A tombstone is purged in the end, so no context proves that a value is newer than it.
        if not self.values or any(covers(seen, context) for seen in self.contexts):
            return self
        concurrent = tuple(seen for seen in self.contexts if not covers(context, seen))
        if concurrent and values:
            values = tuple(dict.fromkeys(values + self.values))
        return _SeenRecord(values, (context, *concurrent))


class NewestRecords:
    """Remembers each record that it has read, also after its deletion.

    A quorum is always right. One replica is believed only where it has writes that are new.
    Names that were never written take no memory.
    """

    def __init__(self, cluster: Cluster, timeout: float) -> None:
        self._cluster = cluster
        self._kv = KV(cluster, space=CLUSTER_SPACE, timeout=timeout)
        self._seen: dict[bytes, _SeenRecord] = {}

    async def get(self, key: bytes) -> Entry:
        """Like `KV.get_or_stale`, with the newest known values. The context is not for writes."""
        before = self._seen.get(key)
        entry = await self._kv.get_or_stale(key)
        seen = self._seen.get(key)
        context = unseal(key, entry.context)
        if seen is None and not context:
            return entry
        read = _SeenRecord(entry.values, (context,))
        # If another read has brought news meanwhile, this one may be older, even by quorum.
        if seen is not None and not (seen is before and self._is_by_quorum(entry)):
            read = seen.merged(entry.values, context)
        if read != seen:
            self._seen[key] = read
        return entry._replace(values=read.values)

    def _is_by_quorum(self, entry: Entry) -> bool:
        """Fallback nodes do not count, because they answer "absent"."""
        known = self._cluster.get_map()
        replicas = known.read_replicas(METADATA, partition_of_key(entry.key, CLUSTER_SPACE))
        answers = sum(node in replicas for node in entry.info["acked"])
        return answers >= min(known.params.r, len(replicas))
