"""The Prometheus metrics of a chunkserver."""

from dfs.chunkserver.presence import ChunkPresence
from dfs.chunkserver.status import ChunkserverStatus
from dfs.cluster.map import CHUNK
from dfs.daemon.metrics import (
    COUNTER,
    GAUGE,
    MetricsPage,
    MetricSpec,
    measure_disk_level,
    measure_members,
)

STORE = (
    MetricSpec("puts", COUNTER, "chunks_put", "Chunks written"),
    MetricSpec("touches", COUNTER, "chunks_touched", "Chunks whose GC epoch was renewed"),
    MetricSpec("put_bytes", COUNTER, "chunks_put_bytes", "Bytes of encoded chunks written"),
    MetricSpec(
        "moved_bytes", COUNTER, "chunks_moved_bytes", "Bytes rewritten by segment compaction"
    ),
    MetricSpec("syncs", COUNTER, "chunks_syncs", "Syncs of segment files"),
    MetricSpec("segments", GAUGE, "chunks_segments", "Segment files"),
)
GOSSIP = (
    MetricSpec("sent", COUNTER, "gossip_sent", "Gossip messages sent"),
    MetricSpec("received", COUNTER, "gossip_received", "Gossip messages received"),
    MetricSpec("malformed", COUNTER, "gossip_malformed", "Malformed gossip messages received"),
)


def measure(
    page: MetricsPage,
    node: ChunkserverStatus,
    presence: ChunkPresence | None,
    served_bytes: int = 0,
    local_bytes: int = 0,
    lane_reads: int = 0,
) -> None:
    """Write the current metrics of a chunkserver to a page."""
    store = node.store
    m = node.peers.map()
    page.gauge("map_epoch", "Epoch of this daemon's cluster map", m.epoch)
    page.gauge(
        "map_phase", "0 if the map is stable; 1 or 2 while replicas are moving", m.phase(CHUNK)
    )
    page.gauge("chunks", "Chunks stored on this chunkserver", len(store.index))
    page.gauge("chunks_bytes", "Encoded size of the stored chunks", store.index.stored_bytes)
    page.counter("chunks_lane_reads", "Small reads that a lane has answered", lane_reads)
    quarantined = store.quarantine.ids - store.quarantine.torn
    page.gauge("chunks_quarantined", "Corrupt replicas in quarantine", len(quarantined))
    page.gauge(
        "chunks_lost", "Chunks without an intact replica on any server", len(node.repair.lost)
    )
    page.gauge("chunks_repair_queue", "Chunks waiting for repair", node.repair.backlog())
    page.gauge("chunks_to_move", "Chunks that must move to other servers", node.to_move())
    text = "Bytes of encoded chunks sent to readers, without short-circuit reads on this host"
    page.counter("chunks_get_bytes", text, served_bytes)
    text = "Bytes that clients on this host have read directly from the disk"
    page.counter("chunks_local_read_bytes", text, local_bytes)
    page.counter("chunks_repaired", "Chunks repaired", node.repair.repaired)
    page.counter("chunks_pulled", "Chunks fetched from other servers", node.catch_up.pulled)
    page.counter(
        "chunks_pushed", "Chunks sent to the servers that should store them", node.hand_over.pushed
    )
    page.counter(
        "chunks_handed_over", "Chunks removed here after a handover", node.hand_over.handed_over
    )
    page.counter(
        "fragments_rebuilt", "Fragments computed from their siblings", node.rebuilder.rebuilt
    )
    text = "Bytes of sibling fragments read for rebuilds"
    page.counter("fragments_rebuild_read_bytes", text, node.rebuilder.read_bytes)
    text = "Rebuilds that failed because a client wrote wrong parity"
    page.counter("fragments_wrong_parity", text, node.rebuilder.wrong_parity)
    text = (
        "Missing fragments that the last pass could not rebuild, including those of aborted writes"
    )
    page.gauge("fragments_unobtainable", text, node.catch_up.unobtainable)
    page.counter("scrub_bytes", "Bytes verified by the scrubber", node.scrub.verified)
    page.counter("scrub_errors", "Corrupt replicas found by the scrubber", node.scrub.found)
    text = "Time since the last complete scrub ended, or since the first one became due"
    page.gauge("scrub_age_seconds", text, node.scrub.age())
    page.gauge("scrub_period_seconds", "The scrub period; 0 means never", node.scrub.period())
    page.gauge("scrub_done_ratio", "Verified share of the current scrub", node.scrub.share_done())
    text = "Chunk writes refused because the user has too many unreferenced chunks"
    page.counter("chunks_refused_to_users", text, node.accounts.refused)
    page.counter(
        "disk_refused_writes", "Writes refused for lack of space", store.disk_watch.refused
    )
    incomplete = len(node.catch_up.completeness.incomplete(m))
    text = "Partitions that this node is a replica of"
    page.gauge("partitions", text, sum(node.peers.own_partitions()) - incomplete, state="complete")
    page.gauge("partitions", text, incomplete, state="incomplete")
    if presence is not None:
        measure_members(page, m, presence.gossip.status)
        page.table(GOSSIP, presence.gossip.statistics())
    page.table(STORE, store.statistics())
    page.workers(node.workers)
    measure_disk_level(page, store.disk_watch.level().label)
