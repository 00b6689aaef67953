"""`VolumeRole`: what the worker does for a volume, beginning with what it does for all."""

import json
import logging
from collections.abc import Sequence, Set
from dataclasses import dataclass, field

import trio

from dfs.client.session.requests.checkpoints import ForcedCheckpoint, force_checkpoint
from dfs.client.states import State
from dfs.cluster.eras import era_of
from dfs.geo.fetch import PeerStorage, TreeFetcher
from dfs.geo.losses.renewal import SharedLosses
from dfs.geo.storage import MARKED, ClusterTrees
from dfs.geo.trees import DOUBTED
from dfs.volume.entries import JOURNALED
from dfs.volume.trees.tree import EMPTY
from dfs.wire.geo_report import GeoReport

log = logging.getLogger(__name__)

CHECKPOINT_TIMEOUT, REPLY_TIMEOUT = 600.0, 20.0  # seconds for a checkpoint, and for any reply
MAX_LINEAGE = 200  # workers whose checkpoints a mirror can continue from


@dataclass(slots=True)
class FetchedOffer:
    """A peer's offer that this cluster has completely, under the name `tree`."""

    report: GeoReport
    tree: str
    done: trio.Event = field(default_factory=trio.Event)


class VolumeRole:
    """The role of a source: it offers the volume's newest checkpoint, and fetches nothing."""

    DERIVED: tuple[str, ...] = ()  # the named trees to set aside if commits may have been lost

    def __init__(self, store: ClusterTrees, report: GeoReport, worker_id: bytes) -> None:
        self.problems: list[str] = []  # of single files, in the last cycle
        self.unapplied: frozenset[bytes] = frozenset()  # families that lack merged changes
        self.unreadable: frozenset[bytes] = frozenset()  # chunks that their update needs
        self._store = store
        self._report = report
        self._worker = worker_id.hex()
        self._clock = store.volumes.cluster.clock

    async def start(self) -> None:
        """Report what is stored, before the first cycle."""
        self._report_checkpoint()

    @property
    def may_be_restored(self) -> bool:
        """Whether the first cycle should wait briefly, for `compare_with` on each peer's offer."""
        return False

    async def compare_with(self, offer: GeoReport, peer: PeerStorage) -> None:
        """Learn from a peer whether this cluster was restored from an image."""

    async def fetch(self, offer: GeoReport, peer: PeerStorage, fetcher: TreeFetcher) -> bool:
        """Fetch a peer's offer, or return False if it has nothing new. This runs beside `cycle`."""
        return False

    async def fetch_awaited(self, offer: GeoReport, peer: PeerStorage, *, is_merged: bool) -> None:
        """Fetch the chunks that earlier offers have come without. This runs beside `cycle`."""

    def take_checked(self) -> list[GeoReport]:
        """The offers for which `fetch_awaited` has found out what their sites cannot supply."""
        return []

    async def cycle(self, offers: Sequence[FetchedOffer]) -> None:
        """Take in fetched offers, and offer all that the volume's journal had before the call."""
        await self._mark()

    async def repair(self, inos: Sequence[int], lost: Set[bytes]) -> Set[bytes]:
        """After a cycle, replace lost chunks that no peer has. Returns the chunks that it lacks."""
        return frozenset()

    async def renew(self, losses: SharedLosses) -> None:
        """After a cycle, stop offering the lost chunks that no file needs (`losses/renewal.py`)."""

    async def path_of(self, family_id: bytes) -> str:
        """Describe one of `unapplied` for the operator."""
        return "a file"

    async def _checkpoint(self) -> ForcedCheckpoint:
        cluster = self._store.volumes.cluster
        volume = self._store.info.volume_id
        return await force_checkpoint(
            cluster, volume, JOURNALED, deadline=CHECKPOINT_TIMEOUT, patience=REPLY_TIMEOUT
        )

    async def _mark(self) -> bytes:
        """Retain and offer a current checkpoint. If nothing has changed, nothing is written."""
        store = self._store

        async def find() -> list[State]:
            found = await self._checkpoint()
            old = store.rows.get(MARKED)
            era = era_of(store.volumes.cluster.get_map().epoch)
            rows = []
            old_era, history = json.loads(old.made_by[0]) if old else (era, [])
            lineage = dict(history)
            if found.root == store.root(MARKED):
                if era == old_era:
                    return []
            elif old and (era != old_era or found.seq < old.seq):
                # The volume may have lost commits, which peers must not take for deletions.
                log.warning("volume %s went through a forced recovery", store.info.name)
                lineage = {}
                for name in filter(store.root, self.DERIVED):
                    rows += [store.row(name + DOUBTED, store.root(name)), store.row(name, EMPTY)]
            worker = f"{self._worker}-{era}"
            lineage[worker] = lineage.pop(worker, 0) + 1
            new = store.row(
                MARKED, found.root, json.dumps((era, [*lineage.items()][-MAX_LINEAGE:]))
            )
            return [*rows, new._replace(seq=found.seq, time=found.time_ns)]

        await store.save_found(find)
        self._report_checkpoint()
        return store.root(MARKED)

    def _report_checkpoint(self) -> None:
        if (row := self._store.rows.get(MARKED)) is not None:
            report = self._report
            report.checkpoint, report.checkpoint_time = row.root, row.time
            report.lineage = tuple(map(tuple, json.loads(row.made_by[0])[1]))
