"""Compares two trees of a volume, and steps over the nodes that the cluster has lost."""

from collections.abc import Sequence
from typing import NamedTuple

from dfs.client.session.view.fixed import FixedSession
from dfs.errors import Corrupt, FsError, NotFound
from dfs.volume.trees.node import Missing, TreeNode
from dfs.volume.trees.paged_diff import changes
from dfs.volume.trees.tree import Difference


class SkippedKeys(NamedTuple):
    """The differences up to and including the key `last` are unknown."""

    last: bytes


class SurvivingDiff:
    """The differences between two trees, as far as their nodes exist."""

    def __init__(self, there: FixedSession, old: bytes, new: bytes) -> None:
        self._there = there
        self._roots = old, new
        self._lost: set[bytes] = set()
        self._last_keys: dict[bytes, bytes] = {}  # by node; filled once a node is lost

    async def next(self, after: bytes, limit: int) -> list[Difference] | SkippedKeys:
        """Return what follows a key, or an empty list at the end.

        Raises `FsError` if a root is lost, or if the metadata nodes do not answer.
        """
        while True:
            try:
                return changes(self._get, *self._roots, after, limit)
            except Missing as e:
                if absent := [name for name in e.hashes if name not in self._lost]:
                    await self._fetch(absent)
                elif limit > 1:
                    limit //= 2  # Some differences may precede the lost node.
                else:
                    return SkippedKeys(min(self._last_keys[name] for name in e.hashes))

    def _get(self, name: bytes) -> TreeNode:
        node = self._there.nodes.get(name)
        if self._lost and node.level:
            self._last_keys.update(zip(node.values, node.keys, strict=True))
        return node

    async def _fetch(self, names: Sequence[bytes]) -> None:
        try:
            await self._there.fetch(names)
        except FsError as e:
            if not isinstance(e.__cause__, NotFound | Corrupt):
                raise
            if len(names) > 1:
                for name in names:
                    await self._fetch([name])
            elif names[0] in self._roots:
                raise
            else:
                self._lost.add(names[0])
