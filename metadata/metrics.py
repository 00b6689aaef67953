"""The Prometheus metrics of a metadata node.

The values come from each part's `statistics()`. A part that is not running has no metrics.
"""

from collections.abc import Iterable, Mapping

from dfs.cluster.map import METADATA, ROLES, ClusterMap
from dfs.daemon.metrics import COUNTER, GAUGE, MetricsPage, MetricSpec
from dfs.wire.reports.node_status import KeyspaceEstimate

STORE = (
    MetricSpec("bytes", GAUGE, "lsm_bytes", "Size of the metadata store's tables"),
    MetricSpec("plain_bytes", GAUGE, "lsm_plain_bytes", "Size of the tables before compression"),
    MetricSpec("entries", GAUGE, "lsm_entries", "Entries in tables, older versions included"),
    MetricSpec("tombstones", GAUGE, "lsm_tombstones", "Deletion markers in tables"),
    MetricSpec("tables", GAUGE, "lsm_tables", "Table files of the metadata store"),
    MetricSpec("runs", GAUGE, "lsm_runs", "Sorted runs that a read may have to search"),
    MetricSpec("levels", GAUGE, "lsm_levels", "Levels of the LSM tree"),
    MetricSpec(
        "memtable_bytes",
        GAUGE,
        "lsm_memtable_bytes",
        "Bytes in memtables, not yet written to tables",
    ),
    MetricSpec("frozen", GAUGE, "lsm_frozen_memtables", "Memtables waiting to be written"),
    MetricSpec(
        "snapshot_bytes",
        GAUGE,
        "lsm_snapshot_bytes",
        "Bytes kept only for read snapshots of the store",
    ),
    MetricSpec("index_needed", GAUGE, "lsm_index_needed_bytes", "Memory that all indexes need"),
    MetricSpec("index_budget", GAUGE, "lsm_index_budget_bytes", "The option index-memory"),
    MetricSpec("index_evictions", COUNTER, "lsm_index_evictions", "Indexes and filters evicted"),
    MetricSpec("cache_bytes", GAUGE, "lsm_cache_bytes", "Bytes of the block cache"),
    MetricSpec("cache_hits", COUNTER, "lsm_cache_hits", "Blocks found in the cache"),
    MetricSpec("cache_misses", COUNTER, "lsm_cache_misses", "Blocks read from disk"),
    MetricSpec(
        "filtered", COUNTER, "lsm_filtered", "Searches of a run that a Bloom filter avoided"
    ),
    MetricSpec("searched", COUNTER, "lsm_searched", "Sorted runs searched by reads"),
    MetricSpec("puts", COUNTER, "lsm_puts", "Operations written to the metadata store"),
    MetricSpec("user_bytes", COUNTER, "lsm_user_bytes", "Bytes of keys and values written"),
    MetricSpec("flushes", COUNTER, "lsm_flushes", "Memtables written to tables"),
    MetricSpec("merges", COUNTER, "lsm_merges", "Compactions finished"),
    MetricSpec(
        "write_amplification",
        GAUGE,
        "lsm_write_amplification",
        "Bytes written to disk per byte of keys and values",
    ),
    MetricSpec("syncs", COUNTER, "wal_syncs", "Syncs of the store's write-ahead log"),
    MetricSpec(
        "sync_calls",
        COUNTER,
        "wal_sync_calls",
        "Writers that waited for a sync of the write-ahead log",
    ),
    MetricSpec("lost_ranges", GAUGE, "lsm_lost_ranges", "Ranges lost with damaged tables"),
    MetricSpec("quarantined", GAUGE, "lsm_quarantined_tables", "Damaged tables in quarantine"),
)
JOURNALS = (
    MetricSpec("journals", GAUGE, "journal_volumes", "Volume journals on this node"),
    MetricSpec("active", GAUGE, "journal_active", "Journals with pending work"),
    MetricSpec("segments", GAUGE, "journal_segments", "Segment files of the journal log"),
    MetricSpec("bytes", GAUGE, "journal_bytes", "Size of the journal log"),
    MetricSpec(
        "live", GAUGE, "journal_live_bytes", "Bytes of journal entries that are still needed"
    ),
    MetricSpec("batches", COUNTER, "journal_batches", "Batches written to the journal log"),
    MetricSpec(
        "ended", GAUGE, "journal_ended", "Deleted volumes whose journals have been discarded"
    ),
)
VOLUME_METRICS = (
    MetricSpec("volumes", GAUGE, "volumes", "Volumes that have a replica on this node"),
    MetricSpec("owned", GAUGE, "volumes_owned", "Volumes that this node is the leader of"),
    MetricSpec(
        "take_overs",
        COUNTER,
        "volume_take_overs",
        "Times that this node became the leader of a volume",
    ),
    MetricSpec("forwarded", COUNTER, "volume_forwarded", "Requests forwarded to a volume's leader"),
)
INTENTS = (
    MetricSpec("taken", COUNTER, "intents", "Syncs recorded in this node's intent log"),
    MetricSpec(
        "bytes", GAUGE, "intent_bytes", "Bytes of intents that are not yet known to be in a journal"
    ),
)
COLLECTOR = (
    MetricSpec(
        "round", GAUGE, "gc_round", "Number of the last GC cycle; only on the node that runs the GC"
    ),
    MetricSpec(
        "chunk_bytes", GAUGE, "gc_used_bytes", "Bytes of file data in use, including history"
    ),
    MetricSpec(
        "waiting_bytes",
        GAUGE,
        "gc_garbage_bytes",
        "Bytes of unreferenced file data that await deletion",
    ),
    MetricSpec(
        "deleted", GAUGE, "gc_deleted", "Chunks and tree nodes that the last GC cycle deleted"
    ),
    MetricSpec(
        "deleted_bytes",
        GAUGE,
        "gc_deleted_bytes",
        "Bytes of file data that the last GC cycle deleted",
    ),
    MetricSpec("states", GAUGE, "gc_history_states", "Restore points that retention policies keep"),
    MetricSpec("held", GAUGE, "gc_held_up", "Number of conditions that block garbage collection"),
    MetricSpec("took", GAUGE, "gc_round_seconds", "Duration of the last GC cycle"),
)
KV = (
    MetricSpec("gets", COUNTER, "kv_gets", "Key-value reads that this node coordinated"),
    MetricSpec("puts", COUNTER, "kv_puts", "Key-value writes that this node coordinated"),
    MetricSpec("repairs", COUNTER, "kv_read_repairs", "Replicas repaired by reads"),
    MetricSpec(
        "hedges", COUNTER, "kv_hedges", "Reads that sent a hedged request to one more replica"
    ),
    MetricSpec("replans", COUNTER, "kv_replans", "Operations restarted with a newer cluster map"),
    MetricSpec(
        "failures", COUNTER, "quorum_failures", "Key-value operations that reached no quorum"
    ),
    MetricSpec(
        "stale", COUNTER, "stale_epoch", "Requests refused because of an outdated cluster map"
    ),
    MetricSpec("under_way", GAUGE, "kv_under_way", "Key-value operations in progress"),
    MetricSpec(
        "siblings_max",
        GAUGE,
        "siblings_max",
        "Largest number of concurrent values seen for one key",
    ),
    MetricSpec(
        "requests", COUNTER, "kv_replica_requests", "Key-value requests served as a replica"
    ),
    MetricSpec(
        "passes",
        COUNTER,
        "kv_replica_batches",
        "Store batches that those requests were combined into",
    ),
    MetricSpec("merges", COUNTER, "kv_merges", "Key-value entries merged"),
    MetricSpec("hints_bytes", GAUGE, "hints_bytes", "Bytes of hints stored for unreachable nodes"),
    MetricSpec("blob_hints", GAUGE, "blob_hints", "Tree nodes that wait for their handoff"),
    MetricSpec("hints_age", GAUGE, "hints_age_seconds", "Age of the oldest hint"),
    MetricSpec(
        "hints_dropped",
        COUNTER,
        "hints_dropped",
        "Hints that were refused for lack of space, or left to other replicas",
    ),
    MetricSpec(
        "merkle_drift", COUNTER, "merkle_drift", "Merkle digests that did not match their rows"
    ),
    MetricSpec("inflight_bytes", GAUGE, "inflight_bytes", "Bytes of replica writes in progress"),
)


def measure(
    page: MetricsPage,
    m: ClusterMap,
    number: int,
    *,
    store: Mapping[str, object],
    journals: Mapping[str, object],
    homes: Mapping[str, object],
    intents: Mapping[str, object] | None = None,
    kv: Mapping[str, object] | None = None,
    collector: Mapping[str, object] | None = None,
    waits: int = 0,
) -> None:
    """Everything a running metadata node counts."""
    page.gauge("map_epoch", "Epoch of this daemon's cluster map", m.epoch)
    page.gauge(
        "map_phase", "0 if the map is stable; 1 or 2 while replicas are moving", m.phase(METADATA)
    )
    held = sum(number in homes for homes in m.tables[0])
    text = "Partitions that this node is a replica of"
    moving = sum(number in m.replicas(METADATA, p) for p in m.changed(METADATA))
    page.gauge("partitions", text, held - moving, state="stable")
    page.gauge("partitions", text, moving, state="moving")
    for role in ROLES:
        text = "Nodes that are marked out because they were down for too long"
        page.gauge("nodes_out", text, len(m.out(role)), role=role)
    text = "Conditions that keep a down node from being marked out; only on the deciding node"
    page.gauge("redundancy_waits", text, waits)
    page.table(STORE, store)
    page.table(JOURNALS, journals)
    page.table(VOLUME_METRICS, homes)
    page.table(INTENTS, intents or {})
    page.table(KV, kv or {})
    page.table(COLLECTOR, collector or {})


def measure_keyspaces(page: MetricsPage, keyspaces: Iterable[KeyspaceEstimate]) -> None:
    """This node's estimate of the usage of each keyspace that is not strict."""
    for row in keyspaces:
        if "bytes" in row:
            text = "Bytes that count towards a keyspace's quota, as this node estimates them"
            page.gauge("keyspace_bytes", text, row["bytes"], keyspace=row["name"])
            text = "Keys with a value in a keyspace, as this node estimates them"
            page.gauge("keyspace_entries", text, row["entries"], keyspace=row["name"])
            text = "Quota of a keyspace; 0 if unlimited"
            page.gauge("keyspace_quota_bytes", text, row["quota"], keyspace=row["name"])
