"""Counts what the product keeps in this process, by the class and attribute that keep it."""

import gc
import sys
from collections import Counter, deque
from fnmatch import fnmatchcase
from functools import cache
from itertools import pairwise
from types import MemberDescriptorType

import trio

COLLECTIONS = (dict, list, set, deque)
# Caches and windows that take longer to fill than a test runs, each with what limits it.
BOUNDED = {
    "ChunkCache._parts": "the budget in bytes",
    "ChunkCache._by_place": "ChunkCache._parts",
    "CachedPart": "ChunkCache._parts",
    "PartPins": "ChunkCache._parts",
    "ChunkIndex._*": "the number of partitions",
    "SortedRows*": "the number of partitions, and the stored chunks",
    "ClusterMap._preferences": "the number of partitions",
    "ConflictWindow._*": "WINDOW in a client, and checkpoints in a leader",
    "JournalLog.deleted": "MAX_DELETED",
    "JournalTail._entries": "TAIL_BYTES",
    "KvCoordinator._memory*": "MEMORY_AGE",
    "_Memory": "MEMORY_AGE",
    "KvPutReply": "MEMORY_AGE",
    "Memtable.*": "memtable_bytes",
    "Namespace._cookies": "COOKIES",
    "NodeCache._*": "the budget in bytes",
    "TreeNode": "the budget of NodeCache",
    "OpenOrphanReports._reports": "twice the open sessions, plus SPARE",
    "PageFetcher._routes": "MAX_LOCATIONS",
    "_PageRoute": "PageFetcher._routes",
    "LaneFiles._files": "MAX_OPEN",
    "PartitionDigests._cache": "the budget in bytes",
    "PeerRecord*": "MAX_PEERS",
    "Registry.found": "MAX_FOUND",
    "SegmentLedger.dead": "ChunkStoreOptions.remember",
    "StoredChunkReader._long_reads": "LONG_READS",
    "Vitals": "the cache of decode_vitals",
    "VolumeSchedule._*": "the due time of each entry",
    # These exist only in real processes.
    "ClientTraffic*": "MAX_DEPARTED and MAX_VOLUMES",
    "TrafficTable._*": "MAX_DEPARTED",
    "ShortCircuitReader._locations": "its limit of entries",
    "ChunkLocation": "ShortCircuitReader._locations",
    "ChunkHeader*": "ShortCircuitReader._locations",
    "*Locks._pids": "MAX_PIDS",
    "LockSurvey.pids": "MountLocks._pids",
    "_Grant": "REMEMBERED in GrantPaths",
    "InodeRights": "the cache of _under_lease",
    "StrayExtents._*": "CEILING and MAX_TAILS",
    "KnownPlaces._*": "MAX_DIRECTORIES",
    "ReplacedDirectories._changed": "MAX_CHANGED",
    "KernelWalks._checked": "MAX_CHECKED",
    "OutdatedInodes._reported": "MAX_REPORTED",
    "PagePrefill._known": "MAX_FILES",
    "InodeTable._*": "the budget in bytes",
    "HistoryInode*": "the inodes of snapshots in InodeTable",
    "State": "HistoryInode",
    "InodeRecords._numbers": "the inodes of snapshots in InodeTable",
    "HandoffLog._index": "SPACE_SIZE; it has a record for each of InodeRecords._numbers",
    "LoadSample": "the longest span of the charts",
    "MountLogRelay._offsets": "KEPT_LOGS",
}


def take_census():
    """Return the reachable instances of each `Class`, and the items in each `Class.attribute`.

    Global collections count as `module.name`. Trio's tasks count as `Task`.
    """
    gc.collect()
    counts = Counter()
    for thing in gc.get_objects():
        if (slots := _slots(type(thing))) is not None:
            values = {name: getattr(thing, name, None) for name in slots}
            counts[type(thing).__name__] += 1
            _add(counts, type(thing).__name__, values | getattr(thing, "__dict__", {}))
    for name, module in list(sys.modules.items()):
        if _is_counted(name):
            _add(counts, name, vars(module))
    return counts


def leaked_objects(censuses):
    """Return the counts that grew between all censuses, except `BOUNDED`."""
    series = {name: [census[name] for census in censuses] for name in censuses[-1]}
    return {
        name: counts
        for name, counts in series.items()
        if all(b > a for a, b in pairwise(counts))
        and not any(fnmatchcase(name, pattern) for pattern in BOUNDED)
    }


def _is_counted(module):
    return module.startswith("dfs.") and not module.startswith("dfs.testing")


@cache
def _slots(kind):
    """The names of a class's slots, or None if the class is not counted."""
    if kind is not trio.lowlevel.Task and not _is_counted(str(kind.__module__)):
        return None
    members = (item for base in kind.__mro__ for item in vars(base).items())
    return [name for name, member in members if isinstance(member, MemberDescriptorType)]


def _add(counts, owner, values):
    for name, value in list(values.items()):  # Other threads may be running.
        if isinstance(value, deque) and value.maxlen:
            continue
        if isinstance(value, COLLECTIONS) and not name.startswith("__"):
            inner = list(value.values() if isinstance(value, dict) else value)
            nested = sum(len(item) for item in inner if isinstance(item, COLLECTIONS))
            counts[f"{owner}.{name}"] += len(value) + nested
