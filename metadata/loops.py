"""Status reports, for `dfs node workers`, of the background loops that are not a `Worker`.

These loops run on demand and cannot be paused, because that would only fill the disk.
"""

from dfs.base.clock import Clock
from dfs.daemon.workers import ListedWorker, LoopObservation, ObservedLoop
from dfs.metadata.journal.host import JournalHost
from dfs.metadata.leader.routing import VolumeDispatcher
from dfs.metadata.maps.membership import NodeMembership
from dfs.metadata.store.engine import Store


def loops(
    clock: Clock, store: Store, journals: JournalHost, homes: VolumeDispatcher
) -> tuple[ListedWorker, ...]:
    """The loops of the store, the journal log and the checkpoints."""

    def flush() -> LoopObservation:
        s = store.statistics()
        return {
            "state": "running" if s["frozen"] else "waiting",
            "items": s["flushes"],
            "progress": f"{s['frozen']} full memtables, {s['memtable_bytes']} bytes in memory",
        }

    def merge() -> LoopObservation:
        s = store.statistics()
        return {
            "items": s["merges"],
            "progress": f"{s['runs']} runs in {s['levels']} levels, {s['tables']} tables",
            "last_error": store.errors[-1] if store.errors else "",
        }

    def tidy() -> LoopObservation:
        s = journals.statistics()
        return {
            "items": s.get("batches", 0),
            "progress": f"{s.get('live', 0)} of {s.get('bytes', 0)} bytes in "
            f"{s.get('segments', 0)} segments are live",
        }

    def checkpoint() -> LoopObservation:
        s = homes.statistics()
        return {"progress": f"this node leads {s['owned']} of {s['volumes']} volumes"}

    return (
        ObservedLoop("store-flush", clock, flush),
        ObservedLoop("store-merge", clock, merge),
        ObservedLoop("journal-log", clock, tidy),
        ObservedLoop("checkpoint", clock, checkpoint),
    )


def life_loops(clock: Clock, life: NodeMembership) -> tuple[ListedWorker, ...]:
    """The loops that follow the cluster map."""

    def rebalance() -> LoopObservation:
        s = life.rebalance.statistics()
        return {
            "progress": f"{s['left']} partitions to push, {s['sent']} bytes sent",
            "bytes": s["sent"],
            "last_error": "; ".join(map(str, s["failing"])),
        }

    def moves() -> LoopObservation:
        s = life.moves.statistics()
        return {"items": s["moved"], "progress": f"{s['moving']} moving, {s['waiting']} waiting"}

    def driver() -> LoopObservation:
        return {"progress": "; ".join(life.driver.waiting)}

    return (
        ObservedLoop("rebalance", clock, rebalance),
        ObservedLoop("journal-moves", clock, moves),
        ObservedLoop("map-driver", clock, driver),
    )
