"""Finds the newest state of a volume whose data is complete, after a forced recovery.

A commit needs only a majority of the replicas of its chunks. A survivor behind a slow link can
therefore have the journal of writes whose chunks it never got.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import partial
from typing import NamedTuple

from dfs.client.chunks.replica_check import find_missing
from dfs.client.connect import Cluster
from dfs.client.history import pins
from dfs.client.history.damage import decodable_uses, paths_of
from dfs.client.history.restore_points import current_state, read_restore_points
from dfs.client.history.tree_paths import TreePaths
from dfs.client.history.tree_walk import TreeWalk
from dfs.client.registry import Registry, VolumeInfo
from dfs.client.rollback import roll_back
from dfs.client.session.view.fixed import FixedSession
from dfs.client.snapshots import create_snapshot
from dfs.client.states import READING, State, until
from dfs.client.volumes.links import VolumeLinks
from dfs.errors import Unreachable

BATCH = 20_000  # chunks that are looked up together
EXAMPLES = 5  # paths of damaged files
CREATOR = "dfs cluster recover"
# The age in ns of a state to which a volume may return without a question. An older one can mean
# that the volume was damaged long before the recovery.
UNASKED_SPAN = 3600 * 10**9


class IncompleteState(NamedTuple):
    """A state of a volume, and what it lacks."""

    state: State
    files: int  # that lack chunks
    lacks_metadata: bool


class IncompleteVolume(NamedTuple):
    """A volume whose current state is incomplete."""

    info: VolumeInfo
    complete: State | None  # the newest restore point that is
    newer: list[IncompleteState]  # newest first, beginning with the current state
    examples: list[str]  # paths of damaged files in the current state

    @property
    def has_peers(self) -> bool:
        """Whether a mirror, a source or another site may supply the lost chunks."""
        links = VolumeLinks.of(self.info.volume_id, self.info.params)
        return links is not None and bool(links.peers)

    def only_lagged(self, failure: int) -> bool:
        """Whether the survivors lack only writes from shortly before the time of the failure.

        A volume with a redundancy of its own can have lost data of any age, so a rollback could
        remove far more intact files than damaged ones.
        """
        if self.complete is None or self.info.params.get("copies"):
            return False
        return failure - self.complete.time <= UNASKED_SPAN


async def find_incomplete(volumes: Registry, info: VolumeInfo) -> IncompleteVolume | None:
    """Check a volume, and return None if its current state is complete. Raises `DfsError`."""
    cluster = volumes.cluster
    deadline = volumes.session.deadline
    current = await current_state(cluster, info.volume_id, deadline=deadline)
    walk = TreeWalk(cluster, deadline=deadline)
    if not await _damaged_leaves(cluster, walk, [current]) and not walk.lost:
        return None
    # Nothing retains that state. If a client has changed the volume during the check, the collector
    # may have deleted what only that state had, and a rollback would destroy intact work. Damage
    # therefore counts only in a pinned state. The first check has no pin, so that an intact volume
    # passes even if it cannot get another snapshot.
    pinned = (await pins.pin(volumes, info, None, by=CREATOR, use=READING)).state
    async with pins.reading(cluster, info, pinned, by=CREATOR, pinned=True):
        return await _check_pinned(volumes, info, pinned)


async def _check_pinned(
    volumes: Registry, info: VolumeInfo, current: State
) -> IncompleteVolume | None:
    """Like `find_incomplete`, for a current state that the collector retains."""
    cluster = volumes.cluster
    deadline = volumes.session.deadline
    walk = TreeWalk(cluster, deadline=deadline)
    damaged = await _damaged_leaves(cluster, walk, [current])
    if not damaged and not walk.lost:
        return None
    inodes = sorted(set[int]().union(*damaged.values()))
    points = await volumes.read(partial(read_restore_points, info=info))
    older = [x for x in reversed(points.by_time()) if x.root and until(x.name) is None]
    damaged |= await _damaged_leaves(cluster, walk, older)

    states = [current, *older]
    files = defaultdict[bytes, set[int]](set)  # by root
    for leaf, its_inodes in damaged.items():
        for state in walk.containing([leaf], states):
            files[state.root] |= its_inodes
    without_metadata = {state.root for state in walk.containing(walk.lost, states)}
    newer = []
    complete = None
    for state in states:
        lacks = IncompleteState(state, len(files[state.root]), state.root in without_metadata)
        if not lacks.files and not lacks.lacks_metadata:
            complete = state
            break
        newer.append(lacks)

    reader = FixedSession(cluster, info.volume_id, info.params, b"", 0, deadline=deadline)
    paths = await paths_of(TreePaths(reader, current.root, {}), inodes[:EXAMPLES])
    examples = sorted(f"/{path}" for path in paths.values())
    return IncompleteVolume(info, complete, newer, examples)


async def _damaged_leaves(
    cluster: Cluster, walk: TreeWalk, states: Iterable[State]
) -> dict[bytes, set[int]]:
    """Return the inodes that lack chunks, by leaf. Leaves that the walk has seen are left out."""
    damaged = defaultdict[bytes, set[int]](set)
    uses = defaultdict[bytes, list[tuple[bytes, int]]](list)  # chunk -> (leaf, inode)

    async def look_up() -> None:
        for chunk_id, unresponsive in (await find_missing(cluster, uses)).items():
            _require_all_servers(cluster, unresponsive)
            for leaf, ino in uses[chunk_id]:
                damaged[leaf].add(ino)
        uses.clear()

    async for leaf, page in walk.leaves(state.root for state in states):
        for chunk_id, (ino, _, _) in decodable_uses(page):
            uses[chunk_id].append((leaf, ino))
        if len(uses) >= BATCH:
            await look_up()
    await look_up()
    return dict(damaged)


def _require_all_servers(cluster: Cluster, unresponsive: Sequence[int]) -> None:
    if unresponsive:
        names = ", ".join(map(cluster.get_map().name_of, unresponsive))
        raise Unreachable(f"the chunkserver of {names} may have missing data, but does not answer")


async def return_to(volumes: Registry, volume: str, complete: State, *, force: bool) -> State:
    """Roll a volume back, and return the snapshot of its incomplete state. Raises `DfsError`."""
    if not complete.name:
        complete = await create_snapshot(volumes, volume, by=CREATOR, state=complete)
    return await roll_back(volumes, volume, complete.name, by=CREATOR, force=force)
