"""The method that describes a metadata store. `dfs.metadata.store.report` explains the terms."""

from collections.abc import Sequence
from typing import NamedTuple, TypedDict

from dfs.wire.message_format import NO_FIELDS
from dfs.wire.method import ANYBODY, Method


class LsmLevelReport(TypedDict):
    """One level of the tree."""

    level: int
    runs: int
    tables: int
    bytes: int
    plain_bytes: int
    entries: int
    tombstones: int
    expiring: int
    filter_bits_per_key: float
    filter_hits: int
    filter_negatives: int
    filter_false_positives: int
    filter_false_positive_rate: float


class LsmMemoryReport(TypedDict):
    """The memory of a store, in bytes."""

    memtables: int
    snapshots: int
    cache: int
    indexes: int
    total: int
    budget: int


class LsmLogReport(TypedDict):
    """The write-ahead log."""

    segments: int
    bytes: int
    unsynced_bytes: int


class LsmReserveReport(TypedDict):
    """The disk space that a store keeps in reserve."""

    bytes: int
    missing: int


class LsmReport(TypedDict):
    """The tree of a store, and its costs."""

    levels: Sequence[LsmLevelReport]
    write_amplification: float
    space_amplification: float
    cache_hit_rate: float
    memory: LsmMemoryReport
    frozen_memtables: int
    pending_merge: int
    flushes: int
    merges: int
    log: LsmLogReport
    retired_bytes: int
    reserve: LsmReserveReport
    quarantined: Sequence[str]
    lost: Sequence[Sequence[bytes | str]]  # of each lost range of keys: its bounds, and its table


class LsmReply(NamedTuple):
    report: LsmReport


REPORT = Method(
    "node.lsm",
    NO_FIELDS,
    LsmReply,
    senders=ANYBODY,
    repeatable=True,
    about="Describes the levels of the metadata store, for `dfs kv lsm`.",
)
