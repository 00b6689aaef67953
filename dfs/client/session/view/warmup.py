"""Prefetching tree nodes, so that readers do not wait for them one at a time.

A new view has an empty cache, so its tree is fetched from the root down, newest leaves first.
A checkpoint moves items from the view's memory into a new tree. The view keeps its old tree until
the volume is briefly idle and those items' nodes are cached, or until a timeout. Only speed
depends on either. Inodes that other sessions have changed count only if this one has used them.

A volume with mirrors or sites has a checkpoint every few seconds. A busy client would never find a
pause between them, so it fetches the few new nodes of such checkpoints at once.
"""

import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Sequence

import trio

from dfs.errors import DfsError
from dfs.volume.effects import Effect
from dfs.volume.items import ADMIN_INO
from dfs.volume.trees import tree
from dfs.volume.trees.node import Missing, TreeNode
from dfs.volume.view import View

log = logging.getLogger(__name__)

BATCH = 64  # nodes per fetch: about 0.5 MiB, which blocks the event loop for 2 ms
CACHE_DIVISOR = 2  # one warm-up may fill at most half of the cache
SLICE = 1000  # keys looked up between yields to other tasks
IDLE_SECONDS = 0.5  # without a new entry, after which the volume counts as idle
FREQUENT, FEW_ITEMS = 3.0, 2000  # seconds between such checkpoints, and items that they change
DROP_UNUSED_AFTER = 300.0  # seconds after which unused prefetched nodes are dropped
WARMUP_TIMEOUT = 10.0  # seconds that a prefetch may take, or delay a switch of trees


class Warmup:
    """Prefetches the tree of one view. Unless `run` is running, the view switches trees at once."""

    def __init__(self, fetch: Callable[[Sequence[bytes]], Awaitable[None]]) -> None:
        """`fetch` loads nodes into the view's cache, or raises `DfsError`."""
        self.fetched = 0
        self._fetch = fetch
        self._view: View | None = None
        self._cold = False
        self._next: tuple[bytes, int] | None = None  # the root and `seq` of the tree to switch to
        self._moved_at = -math.inf
        self._frequent = False
        self._foreign: dict[int, bool] = {}  # inodes that others changed -> whether it is used here
        self._running = False
        self._nursery: trio.Nursery | None = None
        self._budget = 0  # bytes that may still be fetched
        self._wakeup = trio.lowlevel.ParkingLot()
        self._warm = trio.Event()

    def begin(self, view: View) -> None:
        """Start over, because the view was reset to a checkpoint."""
        self._view = view
        self._cold = True
        self._next = None
        self._wakeup.unpark_all()

    def move(self, view: View, root: bytes, seq: int) -> None:
        """Switch the view soon to the checkpoint `root`, which covers entry `seq`."""
        if self._running:
            now = trio.current_time()
            frequent = now < self._moved_at + FREQUENT
            # The view may lag by one checkpoint. When small ones begin to be frequent, it skips the
            # one that still waits for a pause, because none of that tree is cached.
            if self._frequent or not frequent or view.statistics()["overlay"] > FEW_ITEMS:
                self.switch_now()
            self._next = (root, seq)
            self._frequent = frequent
            self._moved_at = now
            self._wakeup.unpark_all()
        else:
            view.rebase(root, seq)

    def switch_now(self) -> None:
        """Switch the view to the checkpoint of the last `move`, without a prefetch."""
        if self._view is not None and self._next is not None:
            view = self._view
            target = self._next
            self._next = None
            view.rebase(*target)
            if self._foreign:
                left = {int.from_bytes(key[:8]) for key in view.changed_until(view.seq)}
                self._foreign = {ino: self._foreign[ino] for ino in left & self._foreign.keys()}

    def note_foreign(self, effects: Iterable[Effect]) -> None:
        """Record the changes of another session."""
        if self._running:
            for effect in effects:
                ino = int.from_bytes(effect[1][:8])
                self._foreign.setdefault(ino, ino == ADMIN_INO)

    def note_used(self, inos: Iterable[int]) -> None:
        """Record that a program has looked up or opened these inodes."""
        for ino in inos:
            if ino in self._foreign:
                self._foreign[ino] = True

    def follow(self, names: Sequence[bytes]) -> bool:
        """Fetch nodes in the background; returns False if `run` is not running."""
        nursery = self._nursery
        view = self._view
        if nursery is None or view is None:
            return False
        names = [name for name in names if name not in view.nodes]
        if names:
            nursery.start_soon(self._ignoring_errors, self._fetch(names))
        return True

    async def wait_warm(self) -> None:
        """Wait until the first prefetch of the tree has finished or failed."""
        await self._warm.wait()

    async def run(self) -> None:
        """Prefetch until cancelled."""
        self._running = True
        try:
            async with trio.open_nursery() as self._nursery:
                await self._loop()
        finally:
            self._running = False
            self._nursery = None
            self.switch_now()

    async def _loop(self) -> None:
        prefetched = False
        while True:
            view = self._view
            if view is not None and self._next is not None:
                prefetched = True
                await self._switch_tree(view, self._next)
            elif view is not None and self._cold:
                self._cold = False
                prefetched = True
                with trio.move_on_after(WARMUP_TIMEOUT):
                    await self._ignoring_errors(self._fetch_tree(view, view.root))
                self._warm.set()
            else:
                with trio.move_on_after(DROP_UNUSED_AFTER if prefetched else math.inf) as unused:
                    await self._wakeup.park()
                if unused.cancelled_caught and view is not None:
                    view.nodes.drop_unseen()
                    prefetched = False

    def _needs_new_nodes(self, view: View) -> bool:
        """Whether the session uses all changes, or makes some itself beside a few of others.

        A writer's next operation can need any leaf, such as the one where a new name belongs.
        """
        if not view.gaps and all(self._foreign.values()):
            return True
        inos = (int.from_bytes(key[:8]) for key in view.changed_until(view.seq))
        return len(view.gaps) <= FEW_ITEMS and any(ino not in self._foreign for ino in inos)

    async def _switch_tree(self, view: View, target: tuple[bytes, int]) -> None:
        with trio.move_on_after(WARMUP_TIMEOUT):
            hurried = self._frequent and view.statistics()["overlay"] <= FEW_ITEMS
            if hurried and self._needs_new_nodes(view):
                await self._ignoring_errors(self._fetch_new_nodes(view, target[0]))
            else:
                seq = -1
                while not hurried and seq != view.seq and self._next is target:
                    seq = view.seq
                    await trio.sleep(IDLE_SECONDS)
                await self._ignoring_errors(self._fetch_changed(view, target))
        if self._next is target:  # No later checkpoint or new session has replaced it.
            self.switch_now()
        with trio.move_on_after(WARMUP_TIMEOUT):
            await self._ignoring_errors(self._evict_old_trees(view))

    async def _ignoring_errors(self, fetching: Awaitable[None]) -> None:
        try:
            await fetching
        except DfsError as e:  # A reader that needs the node fetches it and gets the error.
            log.debug("warm-up: %s", e)

    async def _fetch_tree(self, view: View, root: bytes) -> None:
        """Fetch the tree level by level, within the budget."""
        self._budget = view.nodes.budget // CACHE_DIVISOR
        names, level = [root] if root else [], -1  # The level is not known yet.
        while names:
            for start in range(0, len(names), BATCH):
                if view.root != root or self._next is not None:
                    self._cold = True  # Continue with the next tree, which shares most nodes.
                    return
                if not await self._fetch_absent(view, names[start : start + BATCH]):
                    return
            if level == 0:  # Inspecting leaves would decode them.
                return
            nodes = _cached(view, names)
            if not nodes or nodes[0].level == 0:
                return
            level = nodes[0].level - 1
            names = [child for node in nodes for child in node.values]
            if level == 0:  # the root directory's leaf, then from the newest inodes back
                names[1:] = names[:0:-1]

    async def _fetch_changed(self, view: View, target: tuple[bytes, int]) -> None:
        """Fetch the nodes of the new tree that hold the used items in the view's memory."""
        root, covered = target
        self._budget = view.nodes.budget // CACHE_DIVISOR
        keys = view.changed_until(covered)
        if self._foreign:
            keys = [key for key in keys if self._foreign.get(int.from_bytes(key[:8]), True)]
        for start in range(0, len(keys), SLICE):
            part = keys[start : start + SLICE]
            while absent := tree.missing(view.nodes.get, root, part):
                for at in range(0, len(absent), BATCH):
                    if self._next is not target or not await self._fetch_absent(
                        view, absent[at : at + BATCH]
                    ):
                        return
            await trio.lowlevel.checkpoint()

    async def _fetch_new_nodes(self, view: View, root: bytes) -> None:
        """Fetch the nodes that the tree `root` does not share with the view's tree."""
        self._budget = view.nodes.budget // CACHE_DIVISOR
        while True:
            try:  # Each pass finds one more level.
                names: Sequence[bytes] = tree.left_behind(view.nodes.get, root, view.root)
            except Missing as e:
                names = e.hashes
            absent = [name for name in names if name not in view.nodes]
            if not absent or not await self._fetch_absent(view, absent[:BATCH]):
                return

    async def _evict_old_trees(self, view: View) -> None:
        """Evict the nodes that only older trees use, which requires this tree's inner nodes."""
        self._budget = view.nodes.budget // CACHE_DIVISOR
        while True:
            try:
                view.evict_old_trees()
            except Missing as e:
                if not await self._fetch_absent(view, e.hashes):
                    return
            else:
                return

    async def _fetch_absent(self, view: View, names: Sequence[bytes]) -> bool:
        """Fetch the nodes that are not cached; returns whether any budget is left."""
        nodes = view.nodes
        absent = [name for name in names if name not in nodes]
        if absent:
            before = nodes.added
            await self._fetch(absent)
            self.fetched += len(absent)
            self._budget -= nodes.added - before
        return self._budget > 0 and nodes.allowance.allows(nodes.used)


def _cached(view: View, names: Sequence[bytes]) -> list[TreeNode]:
    found: list[TreeNode] = []
    for name in names:
        try:
            found.append(view.nodes.get(name))
        except Missing:
            continue
    return found
