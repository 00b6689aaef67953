"""The Prometheus metrics of a mount; `dfs.daemon.metrics` serves them."""

from dfs.client.diskcache.cache import DiskCache
from dfs.client.filesystem import FileSystem
from dfs.daemon.metrics import COUNTER, GAUGE, MetricsPage, MetricSpec, measure_build
from dfs.fuse.cache.coherence import KernelCache
from dfs.fuse.transport import FuseTransport

SESSION = (
    MetricSpec("commits", COUNTER, "mount_commits", "Commit requests that changed the volume"),
    MetricSpec(
        "transactions",
        COUNTER,
        "mount_transactions",
        "Operations sent to the leader for validation, because no write lease covered them",
    ),
    MetricSpec(
        "subtree_leases",
        GAUGE,
        "mount_subtree_leases",
        "Read and write leases that this mount holds on subtrees",
    ),
    MetricSpec(
        "shared_leases",
        GAUGE,
        "mount_shared_leases",
        "Directories that this mount shares with others under a lease",
    ),
    MetricSpec(
        "oplocks",
        COUNTER,
        "mount_oplocks",
        "Granted requests for names and files in shared directories",
    ),
    # COMPAT(0.4)
    MetricSpec("oplocks", COUNTER, "mount_claims", "An alias of dfs_mount_oplocks_total"),
    MetricSpec(
        "conflicts",
        COUNTER,
        "mount_conflicts",
        "Operations retried after a conflict with another client",
    ),
    MetricSpec(
        "pending", GAUGE, "mount_pending_bytes", "Bytes of metadata changes that are not sent yet"
    ),
    MetricSpec(
        "opens",
        COUNTER,
        "mount_sessions",
        "Sessions opened; more than 1 means that a session was lost",
    ),
    MetricSpec(
        "age", GAUGE, "mount_view_age_seconds", "Time since the last reply from the volume's leader"
    ),
)
FILES = (
    MetricSpec("open", GAUGE, "mount_open_files", "Open files"),
    MetricSpec("short_writes", COUNTER, "mount_short_writes", "Writes that took the short path"),
    MetricSpec("uncommitted", GAUGE, "mount_dirty_bytes", "Bytes written but not yet committed"),
)
CHUNKS = (
    MetricSpec(
        "erasure_fallbacks",
        COUNTER,
        "mount_erasure_fallbacks",
        "Chunks that fell back to replication, because too few servers could store their fragments",
    ),
    MetricSpec(
        "degraded_reads",
        COUNTER,
        "mount_degraded_reads",
        "Reads that were decoded from parity, because a fragment was missing, corrupt or slow",
    ),
    MetricSpec(
        "lane_reads", COUNTER, "mount_lane_reads", "Small reads through a lane to a chunkserver"
    ),
    MetricSpec(
        "lane_local_reads",
        COUNTER,
        "mount_lane_local_reads",
        "Small reads through a lane to a disk of this machine",
    ),
    MetricSpec(
        "lane_failures",
        COUNTER,
        "mount_lane_failures",
        "Reads that a lane has left to the general path, after an error or a timeout",
    ),
)
NOTICES = (
    MetricSpec("sent", COUNTER, "mount_invalidations", "Cache invalidations sent to the kernel"),
)
INODES = (MetricSpec("inodes", GAUGE, "mount_inodes", "Inodes that the kernel has references to"),)
DISK_CACHE = (
    MetricSpec("hit_bytes", COUNTER, "disk_cache_hit_bytes", "Bytes read from the disk cache"),
    MetricSpec(
        "miss_bytes", COUNTER, "disk_cache_miss_bytes", "Bytes that the disk cache did not supply"
    ),
    MetricSpec(
        "dropped_bytes",
        COUNTER,
        "disk_cache_dropped_bytes",
        "Fetched bytes that were not cached, because the cache disk was slow, full or failing",
    ),
    MetricSpec(
        "corrupt",
        COUNTER,
        "disk_cache_corrupt_reads",
        "Lookups that found damaged or half-written data",
    ),
    MetricSpec("errors", COUNTER, "disk_cache_errors", "Errors and timeouts of the cache disk"),
    MetricSpec("evictions", COUNTER, "disk_cache_evictions", "Cache files that this mount evicted"),
    MetricSpec(
        "used",
        GAUGE,
        "disk_cache_used_bytes",
        "Size of the shared disk cache when this mount last wrote to it",
    ),
    MetricSpec(
        "capacity",
        GAUGE,
        "disk_cache_capacity_bytes",
        "Size limit of the disk cache, or less if its disk is short of space",
    ),
)


def measure(
    fs: FileSystem,
    transport: FuseTransport,
    cache: KernelCache,
    page: MetricsPage,
    disk_cache: DiskCache | None = None,
) -> None:
    """Write the mount's current metrics to a page."""
    for kind, count in transport.requests().items():
        page.counter("fuse_requests", "FUSE requests received from the kernel", count, kind=kind)
    for kind, latency in transport.latencies().items():
        text = "Time from reading a FUSE request to its reply, except waits for locks"
        page.histogram("fuse_request_seconds", text, latency, kind=kind)
    measure_build(page)
    session = fs.session.statistics()
    delegated = session["delegation"] > 0
    page.gauge(
        "mount_delegated",
        "1 if this mount holds a write lease, on the volume or on a subtree",
        delegated,
    )
    page.gauge(
        "mount_fenced",
        "1 if every call fails, because the mount has lost changes or locks to another client",
        bool(fs.session.fence_reason),
    )
    page.table(SESSION, session)
    page.table(FILES, fs.files.statistics())
    page.table(CHUNKS, fs.chunk_store.statistics())
    page.table(NOTICES, cache.invalidator.statistics())
    page.table(INODES, cache.inodes.statistics())
    if disk_cache is not None:
        page.table(DISK_CACHE, disk_cache.statistics())
