"""Traces chunks back to the files and the restore points that use them.

`TreeWalk` remembers the parents of each node. These links lead from a leaf with a lost chunk up to
the restore points that contain it.
"""

import contextlib
import os
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Sequence
from functools import cache
from typing import NamedTuple

from dfs.base.formatting import count
from dfs.client.history.timespec import utc_name
from dfs.client.history.tree_paths import TreePaths
from dfs.client.history.tree_walk import ItemPage, TreeWalk, chunk_uses
from dfs.client.session.session import Session
from dfs.client.session.view.fixed import FixedSession
from dfs.client.states import State, is_readers
from dfs.errors import Corrupt, FsError
from dfs.volume.fsck.check import Range

SHOWN = 5  # snapshots named in a message

ListRestorePoints = Callable[[], Awaitable[list[State]]]
ChunkUse = tuple[int, int, bytes]  # offset and length in a file, chunk ID


class PastFile(NamedTuple):
    """A file that uses the traced chunks in some restore points."""

    path: str  # as a mount shows it in the newest snapshot among them, or else in the newest
    uses: list[ChunkUse]  # at that path, ascending
    points: list[State]


class PastDamage(NamedTuple):
    """The result of `trace_chunks`."""

    files: dict[int, PastFile]  # by inode
    chunks: dict[bytes, list[State]]  # the restore points that use each chunk
    incomplete: list[State]  # the restore points that lack tree nodes


def snapshot_names(points: Iterable[State]) -> tuple[str, ...]:
    """Return the names of the snapshots among restore points. A reader's pin counts as history."""
    return tuple(state.name for state in points if state.name and not is_readers(state.name))


def mounted_path(state: State) -> str:
    """Return the directory in which a mount shows a restore point."""
    return f"/.snapshots/{state.name or utc_name(state.time)}"


def describe_points(snapshots: Sequence[str], history: int) -> str:
    """Return a phrase such as "snapshots a, b and 3 restore points of the history"."""
    names = ", ".join(snapshots[:SHOWN]) + (", ..." if len(snapshots) > SHOWN else "")
    parts = [f"snapshot{'s' * (len(snapshots) > 1)} {names}"] if snapshots else []
    if history:
        parts.append(f"{count(history, 'restore point')} of the history")
    return " and ".join(parts)


def past_advice(snapshots: Sequence[str]) -> str:
    """Return the next step for data that is lost in restore points only."""
    if snapshots:
        return "take this version from a backup, or give it up with `dfs snapshot delete`"
    return "take this version from a backup, or let the history expire"


def decodable_uses(page: ItemPage) -> Iterator[tuple[bytes, Range]]:
    """Like `chunk_uses`, but skip malformed items: the history keeps them after their repair."""
    for item in page:
        with contextlib.suppress(Corrupt):
            yield from chunk_uses([item])


async def trace_chunks(
    session: Session, restore_points: ListRestorePoints, chunks: Container[bytes]
) -> PastDamage:
    """Find the uses of `chunks` in the restore points of the session's volume.

    A restore point that expires meanwhile is left out, because GC may have removed its data.
    """
    walk = TreeWalk(session.cluster, session.nodes, session.deadline)
    points = await restore_points()
    uses: dict[int, dict[bytes, list[ChunkUse]]] = {}  # by inode and leaf
    leaves: dict[bytes, set[bytes]] = {}  # by chunk
    async for leaf, page in walk.leaves(state.root for state in points):
        for chunk_id, (ino, offset, length) in decodable_uses(page):
            if chunk_id in chunks:
                uses.setdefault(ino, {}).setdefault(leaf, []).append((offset, length, chunk_id))
                leaves.setdefault(chunk_id, set()).add(leaf)
    points = await restore_points()

    @cache
    def having(*nodes: bytes) -> list[State]:
        return walk.containing(nodes, points)

    shown: dict[State, list[int]] = {}
    for ino, by_leaf in uses.items():
        if found := having(*by_leaf):
            best = max(reversed(found), key=lambda state: bool(snapshot_names([state])))
            shown.setdefault(best, []).append(ino)
    files = {}
    reader = FixedSession(
        session.cluster, session.volume, session.params, b"", 0, deadline=session.deadline
    )
    for state, inodes in shown.items():
        paths = await paths_of(TreePaths(reader, state.root, {}), inodes)
        for ino in inodes:
            there = [u for leaf, some in uses[ino].items() if state in having(leaf) for u in some]
            path = f"{mounted_path(state)}/{paths.get(ino, f'inode {ino}')}"
            files[ino] = PastFile(path, sorted(there), having(*uses[ino]))
    used = {chunk_id: found for chunk_id, some in leaves.items() if (found := having(*some))}
    return PastDamage(files, used, having(*walk.lost))


async def paths_of(tree: TreePaths, inodes: Iterable[int]) -> dict[int, str]:
    """Find relative paths, with one search per directory. Unreadable names are left out."""
    by_parent: dict[int, list[int]] = {}
    for ino in inodes:
        with contextlib.suppress(FsError):
            if inode := await tree.inode(ino):
                by_parent.setdefault(inode.parent, []).append(ino)
    found = {}
    for parent, children in by_parent.items():
        with contextlib.suppress(FsError):
            for ino, name in (await tree.names(parent, children)).items():
                if names := await tree.path(parent, name):
                    found[ino] = os.fsdecode(b"/".join(names))
    return found
