"""Reads one state of a volume in key order, with only a few tree nodes in memory."""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Sequence

import trio

from dfs.client.chunks.replica_check import Progress
from dfs.client.history.tree_walk import ItemPage, LoadNodes
from dfs.client.session.session import Session
from dfs.volume.fsck.check import VolumeChecker
from dfs.volume.fsck.repair import ExcerptRepair, RepairPlan
from dfs.volume.fsck.shape import ShapeCheck
from dfs.volume.overlay import Overlay
from dfs.volume.trees.node import Missing, TreeNode

FETCH = 64  # tree nodes per request
STEP = 4096  # rows that are processed before other tasks, such as heartbeats, get a turn


async def run_steps(
    steps: Iterable[object], progress: Progress | None = None, what: str = "", total: int = 0
) -> None:
    """Exhaust a generator of small steps, so that it shows progress and can be cancelled."""
    for done, _ in enumerate(steps, 1):
        if not done % STEP:
            if progress is not None:
                progress(what, done, max(done, total))
            await trio.lowlevel.checkpoint()


async def take_nodes(session: Session, names: Sequence[bytes]) -> dict[bytes, TreeNode]:
    """Fetch nodes without keeping them in the cache. Raises `Missing` if GC has removed them."""
    cache = session.nodes
    found = {name: cache.get(name) for name in names if name in cache}
    while wanted := [name for name in names if name not in found]:
        await session.fetch(wanted)
        if not (arrived := {name: cache.get(name) for name in wanted if name in cache}):
            raise Missing(*wanted)
        cache.drop(arrived)
        found |= arrived
    return found


class TreeScan:
    """The tree `root` with `changes` on top. Nodes that `load` leaves out count as empty."""

    def __init__(
        self, load: LoadNodes, root: bytes, changes: Overlay, progress: Progress | None = None
    ) -> None:
        self.root = root
        self.changes = changes
        self._load = load
        self._progress = progress

    async def read(
        self,
        visit: Callable[[ItemPage], None],
        *,
        inodes: Iterable[int] | None = None,
        shape: ShapeCheck | None = None,
        unchanged: Callable[[bytes], None] | None = None,
    ) -> None:
        """Pass all items to `visit`, or at least those of `inodes`.

        `shape` sees every node, and `unchanged` the ID of each leaf that `visit` got as it is.
        """
        changes, taken, count = self.changes, 0, 0
        keys = changes.keys(b"", None)
        wanted = None if inodes is None else sorted(ino.to_bytes(8) for ino in inodes)

        def merged(page: ItemPage, end: int) -> ItemPage:
            nonlocal taken
            if changes.ranges:
                page = [item for item in page if not changes.hides(item[0])]
            if end > taken:
                rows = dict(page) | {key: changes.items[key][1] for key in keys[taken:end]}
                page = sorted((k, v) for k, v in rows.items() if v is not None)
                taken = end
            return page

        async def descend(name: bytes, node: TreeNode, low: bytes) -> None:
            nonlocal count
            count += 1
            if shape is not None:
                shape.visit(name, node)
            if not node.level:
                stored = list(zip(node.keys, node.values, strict=True))
                visit(page := merged(stored, bisect_right(keys, node.keys[-1])))
                if unchanged is not None and page == stored:
                    unchanged(name)
                return
            children = [
                (child, after)
                for child, after, last in zip(
                    node.values, (low, *node.keys), node.keys, strict=False
                )
                if wanted is None or bisect_left(wanted, after[:8]) < bisect_right(wanted, last)
            ]
            await descend_all(children)

        async def descend_all(children: list[tuple[bytes, bytes]]) -> None:
            for start in range(0, len(children), FETCH):
                part = children[start : start + FETCH]
                nodes = await self._load([name for name, _ in part])
                for name, low in part:
                    if name in nodes:
                        await descend(name, nodes[name], low)
                if self._progress is not None:
                    self._progress("tree nodes", count, count)

        await descend_all([(self.root, b"")] if self.root else [])
        visit(merged([], len(keys)))

    async def check(
        self,
        checker: VolumeChecker,
        shape: ShapeCheck | None = None,
        unchanged: Callable[[bytes], None] | None = None,
    ) -> None:
        """Run a new checker over all items."""
        await self.read(checker.read, shape=shape, unchanged=unchanged)
        total = checker.found.inodes + checker.found.directories
        await run_steps(checker.finish(), self._progress, "links", total)

    async def plan_repair(
        self, checker: VolumeChecker, now: int, mint: Callable[[], int], *, ordered: bool = True
    ) -> RepairPlan:
        """Plan the repair of what `check` found. A tree that is not `ordered` is read entirely."""
        inodes: set[int] = set()
        await run_steps(checker.involved(inodes), self._progress, "inodes", checker.found.inodes)
        repair = ExcerptRepair(checker, inodes, now, mint)
        await self.read(repair.read_page, inodes=inodes if ordered else None)
        return repair.plan()
