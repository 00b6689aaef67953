"""The state of a running chunkserver, as `node.status` and the metrics report it."""

from collections import Counter
from dataclasses import astuple, dataclass

from dfs.base.ids import whole_id
from dfs.chunkserver.accounts import UserAccounts
from dfs.chunkserver.replication.catchup import CatchUp
from dfs.chunkserver.replication.handover import HandOver
from dfs.chunkserver.replication.peers import ChunkPeers
from dfs.chunkserver.replication.rebuild import FragmentRebuilder
from dfs.chunkserver.replication.repair import Repair
from dfs.chunkserver.replication.scrub import Scrub
from dfs.chunkserver.store.compaction import Compaction
from dfs.chunkserver.store.segments import SegmentStore
from dfs.daemon import credential_rollout
from dfs.daemon.health import Health
from dfs.daemon.workers import Worker, lines
from dfs.env import Env
from dfs.system.git_commit import COMMIT
from dfs.version import VERSION
from dfs.wire.reports.node_status import NodeSpace, NodeStatus

ROLE = "chunkserver"
MAX_LOST_IDS = 1000  # in one status


@dataclass(frozen=True, slots=True)
class ChunkserverStatus:
    """A read-only view of the parts of a chunkserver."""

    env: Env
    started: float  # monotonic seconds
    health: Health
    peers: ChunkPeers
    store: SegmentStore
    accounts: UserAccounts
    repair: Repair
    catch_up: CatchUp
    hand_over: HandOver
    scrub: Scrub
    rebuilder: FragmentRebuilder
    workers: tuple[Worker, ...]

    def to_move(self) -> int:
        """Count the chunks that this server has yet to hand over or to pull."""
        corrupt = len(self.repair.salvager.unsaved())
        return self.hand_over.foreign() + corrupt + self.catch_up.waiting

    def space(self) -> NodeSpace:
        """Return the fields of `node.space`."""
        total, free = self.env.disk.usage()
        return {
            "disk_total": total,
            "disk_free": free,
            "disk_level": self.store.disk_watch.level().label,
            "disk_room": self.store.disk_watch.room(),
            "disk_path": self.env.disk.path(),
            "disk_limits": astuple(self.store.disk_watch.limits),
            "used": self.store.index.stored_bytes,
            "compacting": any(isinstance(w, Compaction) and w.is_reclaiming for w in self.workers),
        }

    def fields(self, metrics_address: str) -> NodeStatus:
        """Return the fields of `node.status`."""
        node_map = self.peers.map()
        store = self.store
        errors = [*(Counter(store.recovery.errors) + self.repair.errors).items()]
        if self.health.exit_reason:
            errors.append((self.health.exit_reason, 1))
        # A client may have written a lost chunk again, or GC deleted it, since the last attempt.
        lost = {
            whole_id(i) for i in self.repair.lost if not (store.has(i) or store.condemned(i, 0))
        }
        if wrong := self.rebuilder.wrong_parity:
            errors.append(
                ("fragments that cannot be rebuilt, because a client wrote wrong parity", wrong)
            )
        if lost:
            errors.append(("chunks with no good replica on any chunkserver", len(lost)))
        quarantined = store.quarantine.ids - store.quarantine.torn
        unsaved = self.repair.salvager.unsaved()
        if obstacles := [*filter(None, map(self.repair.salvager.obstacles.get, unsaved))]:
            text = f"corrupt replicas whose intact parts cannot be handed over ({obstacles[0]})"
            errors.append((text, len(obstacles)))
        number, unresponsive = self.repair.missing()
        if number:
            names = ", ".join(node_map.node(n).name for n in unresponsive)
            text = f"chunks with no good replica, unless {names} has one: bring {names} back"
            errors.append((text, number))
        return {
            "role": ROLE,
            "number": self.peers.number,
            "name": node_map.node(self.peers.number).name,
            "map_epoch": node_map.epoch,
            "version": VERSION,
            "commit": COMMIT,
            "uptime": self.env.clock.monotonic() - self.started,
            **self.space(),
            "disk_move_room": store.disk_watch.move_room(),
            "lenient": credential_rollout.is_lenient(self.env.rpc),
            "errors": tuple(errors),
            **self.health.fields(),
            "metrics": metrics_address,
            "workers": lines(self.workers),
            "chunks": len(store.index),
            "copies": store.index.classes(),
            "seals": True,  # accepts encrypted chunks
            "chunk_bytes": store.index.stored_bytes,
            "to_move": self.to_move(),
            "single": self.hand_over.foreign_single_copies() + len(unsaved),
            "incomplete": self.catch_up.incomplete(),
            "quarantined": len(quarantined),
            "corrupt": sum(i not in self.repair.lost and not store.has(i) for i in quarantined),
            "unavailable": (number, tuple(unresponsive)),
            "fragments_foreign": self.hand_over.foreign_fragments(),
            "fragments_waiting": self.catch_up.fragments_waiting,
            "fragments_unobtainable": self.catch_up.unobtainable,
            "repair_queue": self.repair.backlog(),
            "lost": len(lost),
            "lost_ids": tuple(sorted(lost)[:MAX_LOST_IDS]),
            "scrub": self.scrub.fields(),
            "store": store.statistics(),
        }
