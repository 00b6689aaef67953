"""Applying journal entries to a view in order, and fetching the tree nodes that the view lacks."""

import errno
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial

import trio

from dfs.client.connect import BlobSource
from dfs.client.hard.outages import OutageRetrier
from dfs.client.session.view.warmup import Warmup
from dfs.errors import DfsError, FsError, NoQuorum, NotFound
from dfs.volume import effects as fx
from dfs.volume.grants.leases import grants_subtree
from dfs.volume.records.entry_types import (
    CheckpointEntry,
    MarkEntry,
    TypedEntry,
    effects_in,
    unpack_entry,
)
from dfs.volume.trees.tree import Missing
from dfs.volume.view import NodeCache, View

LOOK_AHEAD = 256  # pending entries whose tree nodes are fetched together
# missing nodes that a caller waits for; the rest are fetched in the background
MAX_AWAITED_NODES = 16

Entries = Iterable[tuple[int, bytes]]  # (seq, encoded entry)
OnApplied = Callable[[TypedEntry, list[bytes]], None]
EffectsOf = Callable[[TypedEntry], Sequence[fx.Effect]]


class Gone(FsError):
    """No reachable node has a tree node; the garbage collector may have deleted the tree."""


class JournalFeed:
    """Owns a view and applies entries to it, which several tasks deliver in any order.

    No lock is needed, because an entry leaves `_pending` in the same step that applies it.
    `effects_of(entry)` selects the effects that the view lacks.
    `on_applied(entry, changed keys)` is called after every entry.
    """

    def __init__(
        self,
        blobs: BlobSource,
        volume: bytes,
        nodes: NodeCache,
        timeout: float,
        on_applied: OnApplied,
        effects_of: EffectsOf = effects_in,
        retrier: OutageRetrier | None = None,
    ) -> None:
        """`timeout` is the limit for one attempt to fetch tree nodes, in seconds."""
        self.nodes = nodes
        self.view: View
        self.fetched = 0
        self._blobs = blobs
        self._volume = volume
        self._effects_of = effects_of
        self._on_applied = on_applied
        self._timeout = timeout
        self._retrier = retrier
        # Tries to move the view off a root, before the retrier waits for nodes that may be deleted.
        self.leave_tree: Callable[[bytes], Awaitable[bool]] | None = None
        self._pending: dict[int, bytes] = {}
        self._fetching: dict[bytes, trio.Event] = {}
        self.warmup = Warmup(partial(self.fetch, ahead=True))

    def start(self, root: bytes, seq: int, salt: bytes) -> None:
        """Create the view at a checkpoint, or reset it there for a new session."""
        self._pending.clear()
        if hasattr(self, "view"):
            self.view.reset(root, seq)
        else:
            self.view = View(self.nodes, root, seq, salt)
        self.warmup.begin(self.view)

    def jump(self, root: bytes, seq: int) -> None:
        """Skip ahead to a checkpoint, keeping the local changes that are not in the journal yet."""
        self.view.jump(root, seq)
        self.warmup.begin(self.view)
        self._pending = {at: e for at, e in self._pending.items() if at > seq}

    async def absorb(self, received: Entries) -> bool:
        """Apply all entries that are next in order; returns whether the view advanced."""
        seq = self.view.seq
        for at in [at for at in self._pending if at <= seq]:
            del self._pending[at]
        for at, entry in received:
            if at > seq:
                self._pending[at] = entry
        while (missing := self._apply_pending()) is not None:
            await self.fetch(list(dict.fromkeys((*missing.hashes, *self._missing_later()))))
        return self.view.seq > seq

    def _missing_later(self) -> tuple[bytes, ...]:
        """The nodes that later pending entries need, so that one round trip fetches them all."""
        wanted: list[fx.Effect] = []
        first = self.view.seq + 2
        for seq in range(first, first + LOOK_AHEAD):
            entry = self._pending.get(seq)
            if entry is None:
                break
            wanted += effects_in(unpack_entry(entry))
        return self.view.missing_for(wanted) if wanted else ()

    def _apply_pending(self) -> Missing | None:
        view = self.view
        pending = self._pending
        while (entry := pending.get(view.seq + 1)) is not None:
            seq = view.seq + 1
            decoded = unpack_entry(entry)
            try:
                changed = view.apply_effects(seq, self._effects_of(decoded))
            except Missing as e:
                return e
            if isinstance(decoded, CheckpointEntry):
                if decoded.rolls_back(seq):
                    view.reset(decoded.root, seq)
                    self.warmup.begin(view)
                else:
                    self.warmup.move(view, decoded.root, decoded.covered)
            elif isinstance(decoded, MarkEntry):
                view.mark(seq)
            elif grants_subtree(decoded):
                view.note_lease_granted(seq)
            del pending[seq]
            self._on_applied(decoded, changed)
        return None

    def shrink_nodes(self, size: int) -> None:
        """Shrink the cache, except during a fetch: an operation needs all of its nodes at once."""
        if not self._fetching:
            self.nodes.shrink(size)

    async def fetch(self, hashes: Sequence[bytes], *, ahead: bool = False) -> None:
        """Cache tree nodes, sharing concurrent fetches; `ahead` marks a speculative fetch."""
        if (
            not ahead
            and len(hashes) > MAX_AWAITED_NODES
            and self.warmup.follow(hashes[MAX_AWAITED_NODES:])
        ):
            hashes = hashes[:MAX_AWAITED_NODES]
        wanted = [h for h in hashes if h not in self._fetching]
        others = [self._fetching[h] for h in hashes if h in self._fetching]
        if wanted:
            event = trio.Event()
            self._fetching.update(dict.fromkeys(wanted, event))
            try:
                get = partial(self._get, wanted, self.view.root if self.leave_tree else b"")
                found = await (get() if self._retrier is None else self._retrier.call(get))
                if ahead:
                    self.nodes.keep(found)
                else:
                    self.nodes.add(found)
                self.fetched += len(found)
            except DfsError as e:
                # While nodes are down, a deleted tree looks like an unreachable one.
                kind = Gone if isinstance(e, NotFound | NoQuorum) else FsError
                raise kind(f"tree of volume {self._volume.hex()}: {e}", errno.EIO) from e
            finally:
                for h in wanted:
                    del self._fetching[h]
                event.set()
        for event in others:
            await event.wait()

    async def _get(self, names: Sequence[bytes], root: bytes) -> dict[bytes, bytes]:
        """Make one attempt; return nothing if it fails and the view no longer needs `root`."""
        try:
            return await self._blobs.get_many(names, timeout=self._timeout)
        except NoQuorum:
            if self.leave_tree is not None and await self.leave_tree(root):
                return {}
            raise
