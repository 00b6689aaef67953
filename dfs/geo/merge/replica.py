"""One site's replica of a volume, and its three steps: capture, merge and apply."""

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence, Set
from functools import partial

from dfs.errors import NotFound
from dfs.geo.merge import rules
from dfs.geo.merge.applier import ChangeApplier, LiveVolume
from dfs.geo.merge.awaited import StalledFiles, find_stalled
from dfs.geo.merge.bindings import BindingTable
from dfs.geo.merge.capture import LocalCapture, RenewingCapture, RollbackCheck, assume_rollback
from dfs.geo.merge.content import AwaitedCheck, PlainChunks, StoredContent
from dfs.geo.merge.discarded import DiscardedVersions
from dfs.geo.merge.early_deletions import PeerDeletions, drop_deleted
from dfs.geo.merge.merger import FindFamily, StateMerger
from dfs.geo.merge.receipts import RECEIPT_KEYS
from dfs.geo.merge.reconcile import Reconciler
from dfs.geo.merge.records import (
    ENTRY_KEYS,
    EXTENT_KEYS,
    FAMILY_KEYS,
    FileFamily,
    FileId,
    VersionVector,
)
from dfs.geo.merge.recovery import RecoveryCapture
from dfs.geo.merge.restored import FirstCapture
from dfs.geo.merge.settle import settle_families
from dfs.geo.merge.state import SharedState, SiteActor
from dfs.geo.policy import ConflictPolicy
from dfs.geo.trees import DOUBTED, TreeDraft, TreeStore
from dfs.volume.trees.tree import EMPTY

log = logging.getLogger(__name__)

# The names of the replica's trees.
SHARED, BINDINGS, CAPTURED = ".shared", ".bindings", ".captured"


class SiteReplica:
    """The steps run one at a time. `capture` and `merge` are atomic and only read the volume.

    `capture` comes first, and again after each `apply`, whether that succeeded or not.
    """

    def __init__(
        self,
        store: TreeStore,
        actor: SiteActor,
        policy: ConflictPolicy,
        chunks: PlainChunks | None,
    ) -> None:
        """`chunks` is None if the volume is encrypted."""
        self._store = store
        self._actor = actor
        self._policy = policy
        self._chunks = chunks
        self.is_awaited: AwaitedCheck | None = None  # set while versions may lack chunks
        self._before_merges = EMPTY  # the shared state, if a merge has followed the last capture

    @property
    def state(self) -> SharedState:
        """The saved shared state."""
        return SharedState(self._store.open(self._store.root(SHARED)))

    @property
    def bindings(self) -> BindingTable:
        """The saved bindings."""
        return BindingTable(self._store.open(self._store.root(BINDINGS)))

    async def capture(
        self,
        checkpoint: bytes,
        now: int,
        check_rollback: RollbackCheck = assume_rollback,
        seen_by_peers: VersionVector | None = None,
    ) -> None:
        """Record the local changes up to a checkpoint of the volume, which must be retained.

        `seen_by_peers` may be given until the actor has made a dot; see `restored.py`.
        """
        store = self._store
        self._before_merges = EMPTY
        if checkpoint == store.root(CAPTURED):
            return
        if store.root(CAPTURED + DOUBTED) and not store.root(CAPTURED):
            try:
                await self._capture(RecoveryCapture, DOUBTED, checkpoint, now, assume_rollback)
            except NotFound as e:
                log.warning("all files count as new, because their bindings are lost: %s", e)
            else:
                return
        kind: Callable[..., LocalCapture] = LocalCapture
        if seen_by_peers is not None and store.root(CAPTURED):
            kind = partial(FirstCapture, seen_by_peers, now)
        await self._capture(kind, "", checkpoint, now, check_rollback)

    async def _capture(
        self,
        kind: Callable[..., LocalCapture],
        suffix: str,
        checkpoint: bytes,
        now: int,
        check_rollback: RollbackCheck,
    ) -> None:
        store = self._store
        bindings = BindingTable(store.edit(BINDINGS, base=BINDINGS + suffix))
        last = store.root(CAPTURED + suffix)
        capture = kind(store, last, checkpoint, bindings, self._actor, self._chunks, check_rollback)
        roots = {CAPTURED: checkpoint, CAPTURED + DOUBTED: EMPTY, BINDINGS + DOUBTED: EMPTY}
        run = partial(capture.run, self.state)
        await self._change(run, capture.directory, bindings, roots, now)

    async def may_need(self, seen: VersionVector, offer: TreeDraft, key: bytes) -> bool:
        """Whether a later `merge` may read an item of an offer. `seen` is any earlier own vector.

        The indexes are derived. A version that was seen is here or is obsolete, unless a KEPT fact
        brings it back.
        """
        if not key.startswith(EXTENT_KEYS):
            return key < ENTRY_KEYS
        file_id = key[len(EXTENT_KEYS) : -8]
        file = await SharedState(offer).find(file_id)
        if file is None or file.version is None:
            return False
        if not all(map(seen.covers, (file.version.dot, *(fact.dot for fact in file.keeps)))):
            return True
        own = await self.state.find(file_id) if file.keeps else None
        return bool(own and own.keeps & file.keeps)

    async def merge(self, name: str, now: int) -> None:
        """Merge another site's shared state, which was fetched under this name, and drop it."""
        store = self._store
        actor = self._actor
        self._before_merges = self._before_merges or store.root(SHARED)
        theirs = SharedState(store.open(store.root(name)))

        async def join(merger: StateMerger) -> None:
            vectors = VersionVector(actor.seen), await theirs.vector()
            actor.seen.update(
                {a: max(row, actor.seen.get(a, row)) for a, row in vectors[1].items()}
            )
            rows = store.differences(store.root(SHARED), store.root(name), FAMILY_KEYS)
            async for key, our_value, their_value in rows:
                if not key.startswith(FAMILY_KEYS):
                    break
                old = FileFamily.decode(our_value)
                arriving = FileFamily.decode(their_value)
                joined = rules.join(old, arriving, *vectors)
                await merger.add(key[len(FAMILY_KEYS) :], joined, old, arriving, theirs.content)

        bindings = BindingTable(store.edit(BINDINGS))
        await self._change(join, theirs.family, bindings, {name: EMPTY}, now)

    async def merge_deletions(self, deletions: PeerDeletions, now: int) -> None:
        """Merge only some deletions of another site. See `early_deletions.py`."""
        store = self._store
        self._before_merges = self._before_merges or store.root(SHARED)
        bindings = BindingTable(store.edit(BINDINGS))
        await self._change(partial(drop_deleted, deletions), self.state.family, bindings, {}, now)

    async def renew(self, inos: Sequence[int], now: int) -> None:
        """Give inodes a new version with their captured content, as if they had been written."""
        store = self._store
        bindings = BindingTable(store.edit(BINDINGS))
        captured = store.root(CAPTURED)
        capture = RenewingCapture(store, captured, captured, bindings, self._actor, self._chunks)
        await self._change(partial(capture.renew, inos), capture.directory, bindings, {}, now)

    async def _change(
        self,
        add: Callable[[StateMerger], Awaitable[None]],
        source: FindFamily,
        bindings: BindingTable,
        roots: Mapping[str, bytes],
        now: int,
    ) -> None:
        store = self._store
        actor = self._actor
        state = SharedState(store.edit(SHARED))
        actor.begin(await state.vector(), now)
        discarded = DiscardedVersions(
            store, store.open(roots.get(CAPTURED) or store.root(CAPTURED)), now
        )
        reconciler = Reconciler(actor, self._policy, self._chunks, discarded, now, self.is_awaited)
        merger = StateMerger(state, actor, reconciler, (self.state.family, source))
        await add(merger)
        await merger.repair()
        await state.put_vector(actor.seen)
        await settle_families(state, bindings, merger.changed)
        drafts = {SHARED: state.tree, BINDINGS: bindings.tree, discarded.name: discarded.tree}
        await store.commit(drafts, roots)

    async def has_work(self) -> bool:
        """Whether `apply` would change the volume."""
        receipts = self._store.open(self._store.root(CAPTURED)).scan(RECEIPT_KEYS)
        return bool(await anext(receipts, None) or await self.bindings.count_pending())

    async def apply(self, volume: LiveVolume, token: bytes) -> list[str]:
        """Update the volume, and describe the files that do not fit. `token` must be unique."""
        applier = self._applier(volume, token, self.is_awaited)
        await applier.run()
        return applier.problems

    async def stalled(self, volume: LiveVolume, unsupplied: Set[FileId]) -> StalledFiles:
        """What `apply` leaves undone while the versions of these files lack their chunks."""
        if not unsupplied:
            return StalledFiles()

        async def is_unsupplied(content: StoredContent) -> bool:
            return content.prefix[len(EXTENT_KEYS) :] in unsupplied

        applier = self._applier(volume, b"", is_unsupplied)
        return await find_stalled(self.state, self.bindings, unsupplied, applier.is_held_back)

    def _applier(
        self, volume: LiveVolume, token: bytes, is_awaited: AwaitedCheck | None
    ) -> ChangeApplier:
        return ChangeApplier(
            self.state,
            self.bindings,
            self._store.root(CAPTURED),
            volume,
            token,
            self._policy,
            self._before_merges,
            is_awaited,
        )
