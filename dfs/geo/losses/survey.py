"""Asks the chunkservers of a cluster which chunks are lost.

A server reports a loss only if it knows of the chunk. If all copies are gone with their disks, only
a search that starts from a volume's tree finds that. Such a search stays valid while the *basis* is
the same: the map, and the chunkserver processes that answer.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from functools import partial
from math import inf
from typing import NamedTuple

import trio

from dfs.base.ids import stored_ids
from dfs.client.capacity import TIMEOUT, chunkservers
from dfs.client.chunks.replica_check import LOCATE_BATCH, held_by, is_missing, parts_needed
from dfs.client.connect import Cluster
from dfs.cluster.chunk_replicas import replicas_of
from dfs.cluster.map import CHUNK
from dfs.errors import DfsError, Outdated
from dfs.rpc.hedging import all_answers

POLL = 5.0  # seconds for which the chunkservers' reports count as current


class SurveyBasis(NamedTuple):
    """What changes whenever all copies of a chunk can vanish unnoticed."""

    epoch: int
    runs: dict[int, int]  # node number -> the random ID of its chunkserver process
    unlisted: int = 0  # lost chunks beyond the limit of the servers' reports


class LostChunkSurvey:
    """The lost chunks of a cluster. All volumes of a worker share one survey."""

    def __init__(self, cluster: Cluster) -> None:
        self.basis = SurveyBasis(0, {})
        self.reported: frozenset[bytes] = frozenset()  # by the responsive chunkservers
        self._cluster = cluster
        self._lock = trio.Lock()
        self._asked_at = -inf
        self._verified: dict[bytes, SurveyBasis] = {}  # by volume ID

    async def refresh(self) -> None:
        """Update `basis` and `reported`, unless they are current."""
        async with self._lock:
            known = self._cluster.get_map()
            now = trio.current_time()
            if now < self._asked_at + POLL and known.epoch == self.basis.epoch:
                return
            statuses = await chunkservers(self._cluster)
            answered = (node for node in known.nodes if node.name in statuses)
            runs = {node.number: statuses[node.name].get("run", 0) for node in answered}
            unlisted = sum(s.get("lost", 0) - len(s.get("lost_ids", ())) for s in statuses.values())
            self.basis = SurveyBasis(known.epoch, runs, unlisted)
            self.reported = frozenset(i for s in statuses.values() for i in s.get("lost_ids", ()))
            self._asked_at = now

    def note_verified(self, volume_id: bytes, basis: SurveyBasis) -> None:
        """Note that a search which began with `basis` has found all chunks of a volume."""
        self._verified[volume_id] = basis

    def forget(self, volume_id: bytes) -> None:
        """Note that a volume needs another search."""
        self._verified.pop(volume_id, None)

    def is_verified(self, volume_id: bytes) -> bool:
        """Whether the last such search is still valid."""
        is_current = self.basis.epoch == self._cluster.get_map().epoch
        return is_current and self._verified.get(volume_id) == self.basis

    async def missing(self, ids: Collection[bytes]) -> set[bytes]:
        """Return those of the chunks that the responsive servers cannot supply."""
        known = self._cluster.get_map()
        held: set[bytes] = set()
        # The last pass finds the chunks that have moved to their homes during the second.
        for everywhere in False, True, False:
            parts = (part for chunk_id in ids for part in stored_ids(chunk_id) if part not in held)
            held |= await self._held(
                parts, (lambda _: self.basis.runs) if everywhere else partial(replicas_of, known)
            )
            ids = [
                i for i in ids if is_missing(map(held.__contains__, stored_ids(i)), parts_needed(i))
            ]
        return {*ids}

    async def _held(
        self, parts: Iterable[bytes], servers_of: Callable[[bytes], Iterable[int]]
    ) -> set[bytes]:
        known = self._cluster.get_map()
        asked = defaultdict(list)
        for part in parts:
            for node in servers_of(part):
                if node in self.basis.runs:
                    asked[node].append(part)
        held: set[bytes] = set()

        async def ask(node: int) -> None:
            address = known.address(CHUNK, node)
            for first in range(0, len(asked[node]), LOCATE_BATCH):
                batch = asked[node][first : first + LOCATE_BATCH]
                held.update(await held_by(self._cluster, address, batch, TIMEOUT))

        if self.basis.epoch != known.epoch:
            raise Outdated("the cluster map has changed")
        for answer in (await all_answers(asked, ask, enough=len(asked))).values():
            if isinstance(answer, DfsError):
                raise answer
        return held
