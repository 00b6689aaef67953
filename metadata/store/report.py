"""The statistics of a store, as shown to operators.

*Plain* bytes are those of keys and values before compression. A *frozen* memtable awaits its flush.
A *retired* table has been removed, but takes disk space while a reader holds it. A *negative* is a
lookup that a table's Bloom filter has answered with "absent".
"""

from typing import TypedDict

from dfs.metadata.store.maintenance import Maintenance
from dfs.metadata.store.state import StoreState
from dfs.metadata.store.tables.bloom import BLOCK_BITS
from dfs.metadata.store.tables.sorted_run import SortedRun
from dfs.metadata.store.tables.table import FilterReads
from dfs.wire.methods.lsm_rpc import LsmLevelReport, LsmReport


class StoreCounters:
    """The engine's own counters since the store was opened."""

    __slots__ = ("ops", "tail_cut", "user_bytes")

    def __init__(self, tail_cut: int) -> None:
        """`tail_cut` is the number of unacknowledged bytes that recovery dropped."""
        self.ops = 0
        self.user_bytes = 0  # of keys and values
        self.tail_cut = tail_cut


class StoreStatistics(TypedDict):
    """The result of `statistics`."""

    bytes: int
    plain_bytes: int
    entries: int
    tombstones: int
    tables: int
    runs: int
    levels: int
    memtable_bytes: int
    frozen: int
    snapshot_bytes: int
    index_bytes: int
    index_needed: int
    index_budget: int
    index_evictions: int
    cache_bytes: int
    cache_hits: int
    cache_misses: int
    filtered: int
    searched: int
    puts: int
    user_bytes: int
    flushes: int
    merges: int
    write_amplification: float
    syncs: int
    sync_calls: int
    tail_cut: int
    lost_ranges: int
    quarantined: int


def statistics(s: StoreState, maintenance: Maintenance, counts: StoreCounters) -> StoreStatistics:
    """Sizes in bytes and counts since the store was opened."""
    tables = [t for r in s.runs for t in r.tables]
    cache = s.cache.statistics()
    syncs = s.log.statistics()
    return {
        "bytes": sum(t.meta.size for t in tables),
        "plain_bytes": sum(t.meta.plain for t in tables),
        "entries": sum(t.meta.entries for t in tables),
        "tombstones": sum(t.meta.tombstones for t in tables),
        "tables": len(tables),
        "runs": len(s.runs),
        "levels": 1 + max((r.level for r in s.runs), default=-1),
        "memtable_bytes": s.memtable.bytes + sum(m.bytes for m in s.frozen),
        "frozen": len(s.frozen),
        "snapshot_bytes": s.snapshot_bytes(),
        "index_bytes": s.indexes.bytes,
        "index_needed": sum(t.memory_needed(s.options.block_bytes) for t in tables),
        "index_budget": s.options.index_bytes,
        "index_evictions": s.indexes.evictions,
        "cache_bytes": cache["bytes"],
        "cache_hits": cache["hits"],
        "cache_misses": cache["misses"],
        "filtered": sum(r.negatives for r in s.reads.values()),
        "searched": sum(r.hits + r.false_positives for r in s.reads.values()),
        "puts": counts.ops,
        "user_bytes": counts.user_bytes,
        "flushes": maintenance.flushes,
        "merges": maintenance.merges,
        "write_amplification": _write_amplification(s, counts),
        "syncs": syncs["syncs"],
        "sync_calls": syncs["calls"],
        "tail_cut": counts.tail_cut,
        "lost_ranges": sum(len(r.lost) for r in s.runs),
        "quarantined": len(s.quarantined),
    }


def lsm(s: StoreState, maintenance: Maintenance, counts: StoreCounters) -> LsmReport:
    """The tree: its levels, youngest first, and what it costs; sizes in bytes.

    `write_amplification` is bytes written, log and tables, per byte of keys and values since the
    store was opened.  `space_amplification` estimates bytes of entries in all tables per byte that
    a full merge would leave: at least the largest run, at most everything.
    """
    levels: dict[int, list[SortedRun]] = {}
    for run in s.runs:
        levels.setdefault(run.level, []).append(run)
    plain = [sum(t.meta.plain for t in r.tables) for r in s.runs]
    cache = s.cache.statistics()
    cache_lookups = cache["hits"] + cache["misses"]
    pending = maintenance.pending()
    memtables = s.memtable.bytes + sum(m.bytes for m in s.frozen)
    snapshots = s.snapshot_bytes()
    return {
        "levels": [_level(n, runs, s.reads[n]) for n, runs in sorted(levels.items())],
        "write_amplification": round(_write_amplification(s, counts), 2),
        "space_amplification": round(sum(plain) / max(1, *plain, 1), 2) if plain else 1.0,
        "cache_hit_rate": round(cache["hits"] / cache_lookups, 4) if cache_lookups else 0.0,
        "memory": {
            "memtables": memtables,
            "snapshots": snapshots,
            "cache": cache["bytes"],
            "indexes": s.indexes.bytes,
            "total": memtables + snapshots + cache["bytes"] + s.indexes.bytes,
            "budget": s.options.memory_bytes,
        },
        "frozen_memtables": len(s.frozen),
        "pending_merge": 0 if pending is None else pending.end - pending.start,
        "flushes": maintenance.flushes,
        "merges": maintenance.merges,
        "log": {
            "segments": s.log.number - s.first_segment + 1,
            "bytes": s.log.written - s.first_base,
            "unsynced_bytes": s.log.written - s.log.durable,
        },
        "retired_bytes": sum(t.meta.size for t in list(s.retired)),
        "reserve": {"bytes": s.options.reserve_bytes, "missing": s.reserve.missing},
        "quarantined": list(s.quarantined),
        "lost": [list(x) for r in s.runs for x in r.lost],
    }


def _write_amplification(s: StoreState, counts: StoreCounters) -> float:
    return (counts.user_bytes + s.table_bytes_written) / max(1, counts.user_bytes)


def _level(number: int, runs: list[SortedRun], reads: FilterReads) -> LsmLevelReport:
    metas = [t.meta for r in runs for t in r.tables]
    loaded = [t for r in runs for t in r.tables if t.filter is not None]
    bits = BLOCK_BITS * sum(len(t.filter or ()) for t in loaded)
    asked = reads.negatives + reads.false_positives  # the lookups of keys that a table lacked
    return {
        "level": number,
        "runs": len(runs),
        "tables": len(metas),
        "bytes": sum(m.size for m in metas),
        "plain_bytes": sum(m.plain for m in metas),
        "entries": sum(m.entries for m in metas),
        "tombstones": sum(m.tombstones for m in metas),
        "expiring": sum(m.expiring for m in metas),
        "filter_bits_per_key": round(bits / max(1, sum(t.meta.entries for t in loaded)), 1),
        "filter_hits": reads.hits,
        "filter_negatives": reads.negatives,
        "filter_false_positives": reads.false_positives,
        "filter_false_positive_rate": round(reads.false_positives / asked, 5) if asked else 0.0,
    }
