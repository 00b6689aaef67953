"""The role of a mirror, whose volume moves atomically from one state of its source to the next.

A mirror fetches the source's checkpoint and verifies the root. It then commits the difference as
one transaction, or replaces the whole tree if that is too large. Contents that did not come from
the source are saved as a snapshot first.

The source counts its checkpoints for each of its last 200 workers. A mirror whose last checkpoint
is not in that list is ahead of a restored source, and stops. A forced recovery discards the list,
so it stops the mirrors too.
"""

import json
import logging
from collections.abc import Sequence
from functools import partial

import trio

from dfs.client.backup.format import effect
from dfs.client.session.requests.tree_replacement import replace_tree
from dfs.client.snapshots import free_name
from dfs.errors import Corrupt, InvalidArgument
from dfs.geo.fetch import PeerStorage, TreeFetcher
from dfs.geo.roles import FetchedOffer, VolumeRole
from dfs.geo.space.demand import PlannedFetch
from dfs.geo.storage import MARKED, ClusterTrees
from dfs.geo.trees import TreeDraft
from dfs.geo.worker_session import WorkerSession
from dfs.volume import commitsize, items
from dfs.volume.effects import Effect
from dfs.volume.entries import FOREIGN, TIMELINE
from dfs.volume.trees.tree import EMPTY
from dfs.volume.validation import MAX_EFFECTS
from dfs.wire.geo_report import SESSION_NAME, GeoReport

log = logging.getLogger(__name__)

MIRRORED = ".mirrored"  # the source's state that the volume has, or is about to get
REPLACED = ".replaced"  # the state before it, until the switch is complete
SAVED = "before-mirror-"  # the prefix of snapshots with local changes
MAX_COMMIT = commitsize.MAX_REQUEST // 2
_WAY_OUT = (
    "add capacity there, or delete data at either end. A mirror keeps its present state until the"
    " new one is complete"
)


async def has_files(volume: TreeDraft) -> bool:
    """Whether a state of a volume has more than the root directory."""
    usage = await volume.get(items.USAGE_KEY)
    return usage is not None and items.decode_usage(usage)[1] > 1


class MirrorRole(VolumeRole):
    """Follows the peer `source`. Its exclusive session keeps all writers out of the volume."""

    def __init__(
        self,
        store: ClusterTrees,
        report: GeoReport,
        worker_id: bytes,
        source: str,
        nursery: trio.Nursery,
    ) -> None:
        super().__init__(store, report, worker_id)
        self._source = source
        self._session = WorkerSession(store, "rwx", nursery)

    async def start(self) -> None:
        """See `VolumeRole.start`."""
        await super().start()
        if row := self._store.rows.get(MIRRORED):
            self._report.newest[self._source] = row.time
        await self._session.open()

    async def fetch(self, offer: GeoReport, peer: PeerStorage, fetcher: TreeFetcher) -> bool:
        """See `VolumeRole.fetch`."""
        store = self._store
        if offer.checkpoint == store.root(MIRRORED):
            return False
        self._check_lineage(offer)
        root = offer.checkpoint
        plan = PlannedFetch(peer.trees, peer.chunks, store.root(MARKED), root, root)
        if shortage := await fetcher.space.shortage(plan):
            await fetcher.drop_outdated(peer, root)
            raise shortage.error(shortage.demand.added, _WAY_OUT)
        await fetcher.fetch(peer, root, MARKED)
        if store.root(fetcher.name) != offer.checkpoint:
            raise Corrupt("the copied tree differs from the source's: run `dfs fsck` on the source")
        return True

    def _report_checkpoint(self) -> None:
        """Offer further mirrors only what came from the source."""
        super()._report_checkpoint()
        if self._report.checkpoint != self._store.root(MIRRORED):
            self._report.checkpoint = EMPTY

    def _check_lineage(self, offer: GeoReport) -> None:
        if (row := self._store.rows.get(MIRRORED)) is not None:
            worker, number = json.loads(row.made_by[0])
            if dict(offer.lineage).get(worker, 0) < number:
                volume = self._store.info.name
                raise InvalidArgument(
                    "the mirror has a state that its source does not know, as if the source was"
                    f" restored from an image. At the mirror, `dfs mirror promote --force"
                    f" {volume}` keeps that state, and `dfs mirror demote {volume}` saves it and"
                    " follows the source"
                )

    async def cycle(self, offers: Sequence[FetchedOffer]) -> None:
        """See `VolumeRole.cycle`."""
        store = self._store
        (await self._session.open()).check()
        await self._switch()
        for offer in offers:
            report = offer.report
            new = store.row(MIRRORED, report.checkpoint, json.dumps(report.lineage[-1]))
            rows = [
                new._replace(time=report.checkpoint_time),
                store.row(REPLACED, store.root(MIRRORED)),
                store.row(offer.tree, EMPTY),
            ]
            await store.save_rows(rows.copy)
            await self._switch()
            self._report.newest[self._source] = report.checkpoint_time

    async def _switch(self) -> None:
        """Give the volume the state `MIRRORED`, also after a crash or a stray local change."""
        store = self._store
        target = self._store.root(MIRRORED)
        if target not in (EMPTY, current := await self._mark()):
            if current != store.root(REPLACED) and await has_files(store.open(current)):
                await self._save_local_state()
            session = await self._session.open()
            # Only these parameters make the leader avoid the source's inode numbers.
            avoids_inos = session.params.get(FOREIGN) or session.params.get(TIMELINE)
            if avoids_inos and (effects := await self._effects(current, target)):
                await self._session.transact(lambda txn: txn.extend(effects))
            else:  # Read-only mounts lose their sessions, and open new ones.
                await store.confirm()
                await replace_tree(session, target, force=True)
                await self._session.close()
                await self._session.open()
            await self._mark()
        await store.commit({}, {REPLACED: EMPTY})

    async def _save_local_state(self) -> None:
        store = self._store
        now = self._clock.time_ns()
        find_name = partial(free_name, volume_id=store.info.volume_id, now=now, prefix=SAVED)
        saved = store.rows[MARKED]._replace(
            name=await store.volumes.read(find_name), made_by=(SESSION_NAME,)
        )
        await store.save_rows(lambda: [saved, store.row(REPLACED, saved.root)])
        log.warning("volume %s: saved its own contents as snapshot %s", store.info.name, saved.name)

    async def _effects(self, old: bytes, new: bytes) -> list[Effect]:
        """The difference of two trees; empty if one commit cannot hold it."""
        effects = []
        size = 0
        async for key, _, value in self._store.differences(old, new):
            effects.append(effect(key, value))
            size += commitsize.size_of(effects[-1:])
            if size > MAX_COMMIT or len(effects) > MAX_EFFECTS // 2:
                return []
        return effects
