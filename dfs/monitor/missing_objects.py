"""The unreadable objects that a census has found. One dead disk can cause millions of them."""

from collections.abc import Callable, Iterable, Iterator
from itertools import zip_longest
from typing import NamedTuple

import trio

from dfs.cluster.map import METADATA
from dfs.system.scratch import Scratch

_SCHEMA = """
CREATE TABLE missing (id, role, current, node, PRIMARY KEY (id, current, node)) WITHOUT ROWID;
CREATE INDEX by_node ON missing (current, node)
"""


class MissingUse(NamedTuple):
    """A place that needs an unreadable chunk or tree node."""

    id: bytes
    role: str
    current: bool  # in the current state; otherwise in restore points
    node: bytes  # the tree node itself, or the chunk's leaf; empty for a current chunk


class MissingObjects:
    """A set of `MissingUse` in scratch space. It iterates in the order of the IDs."""

    def __init__(self) -> None:
        self._scratch = Scratch(_SCHEMA)
        self._used = False  # An intact volume needs no database.
        self._earlier: MissingObjects | None = None

    def add(self, uses: Iterable[MissingUse]) -> None:
        """Add uses."""
        for use in uses:
            self._used = True
            self._scratch.execute("INSERT OR IGNORE INTO missing VALUES (?, ?, ?, ?)", *use)

    def __iter__(self) -> Iterator[MissingUse]:
        rows = self._scratch.rows("SELECT * FROM missing ORDER BY id") if self._used else ()
        return (MissingUse(*x) for x in rows if self._earlier is None or x[0] in self._earlier)

    def __contains__(self, name: bytes) -> bool:
        return bool(self._scratch.row("SELECT 1 FROM missing WHERE id = ?", name))

    def __bool__(self) -> bool:
        return any(self)

    def has_same_nodes(self, other: MissingObjects) -> bool:
        """Whether both lack the same tree nodes, which hide other objects from a census."""
        sql = "SELECT DISTINCT id FROM missing WHERE role = ? ORDER BY id"
        pairs = zip_longest(self._scratch.rows(sql, METADATA), other._scratch.rows(sql, METADATA))
        return all(ours == theirs for ours, theirs in pairs)

    def confirm(self, earlier: MissingObjects) -> None:
        """From now on, iterate only over the objects that an earlier pass has missed too."""
        self._earlier = earlier

    async def retain(self, needed: Callable[[bytes], bool], *, current: bool) -> None:
        """Drop the uses, of the current state or of restore points, whose node is not needed."""
        node = b""
        sql = "SELECT min(node) FROM missing WHERE current = ? AND node > ?"
        while node := self._scratch.row(sql, current, node)[0]:
            await trio.lowlevel.checkpoint()
            if not needed(node):
                self._scratch.execute(
                    "DELETE FROM missing WHERE current = ? AND node = ?", current, node
                )
