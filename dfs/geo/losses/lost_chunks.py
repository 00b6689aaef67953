"""Fetches the chunks that this cluster has lost from the peers of their volume.

Chunkservers do not know the volume of a lost chunk, so each linked volume searches its own trees
(`survey.py`). A peer must learn only the IDs of that volume, because an ID is all that it needs to
read a chunk.
"""

import logging
from collections.abc import Awaitable, Callable, Set
from math import inf

import trio

from dfs.base.codec import Buffer
from dfs.base.formatting import count
from dfs.client.backup.sending import chunk_of
from dfs.client.chunks.store import PreparedChunk
from dfs.errors import Corrupt, DfsError, Fenced, NotFound
from dfs.geo.losses.survey import POLL, LostChunkSurvey
from dfs.geo.merge.records import EXTENT_KEYS, FileId
from dfs.geo.merge.replica import SHARED
from dfs.geo.storage import MARKED, ClusterTrees, FreshChunks
from dfs.volume import items
from dfs.volume.fsck.salvage import LOST_CHUNK
from dfs.volume.trees.tree import EMPTY

log = logging.getLogger(__name__)

RETRY = 30.0  # seconds before a peer that lacked a chunk is asked for it again
SEARCH_SHARE = 0.1  # of the time that the searches of one volume may take
SEARCH_AGAIN = 600.0  # seconds, because a rollback or a merge can bring a lost chunk into the trees
LOCATED = 10_000  # references to chunks that are located together
MAX_FOUND = 100_000  # references to lost chunks, after which a search leaves the rest to the next
UNSEARCHED = b""  # the obstacle that stands for what the next search will find


class LostChunkFetcher:
    """Finds the lost chunks of one volume, and stores them again."""

    def __init__(self, store: ClusterTrees, survey: LostChunkSurvey) -> None:
        self.in_files: set[bytes] = set()  # lost chunks that the volume's files need
        self._in_shared_state: set[bytes] = set()  # those that a site offers to other sites
        self._store = store
        self._survey = survey
        self._searched: frozenset[bytes] = frozenset()  # lost chunks that the trees lack
        self._searched_at = -inf  # when all lost chunks were last searched for
        self._damaged: set[int] = set()  # the inodes that the last search has found
        self._damaged_shared: dict[FileId, set[bytes]] = {}  # likewise, with the lost chunks
        self._denied: dict[str, Set[bytes]] = {}  # by peer, in its last complete answer
        self._for_repairs: set[bytes] = set()  # see `want`
        self._doubts = 0  # calls of `doubt`
        self._next_attempt: dict[str, float] = {}  # by peer

    @property
    def obstacles(self) -> Set[bytes]:
        """What keeps the volume's files from being readable. See `dfs.geo.arrivals`."""
        is_verified = self._survey.is_verified(self._store.info.volume_id)
        return self.in_files if is_verified else self.in_files | {UNSEARCHED}

    @property
    def problems(self) -> list[str]:
        """A message for the operator, if files are damaged."""
        if not self.in_files:
            return []
        return [
            f"this cluster has lost {count(len(self.in_files), 'chunk')} of the volume, which no"
            " peer has supplied yet; if this error stays, restore or delete the files that `dfs"
            f" fsck --lost {self._store.info.name}` lists"
        ]

    def doubt(self) -> None:
        """Note that the volume has gained chunks which were stored before a possible loss."""
        self._doubts += 1
        self._survey.forget(self._store.info.volume_id)

    def take_damaged(self) -> list[int]:
        """The inodes with lost chunks. Each search yields them once."""
        inos = sorted(self._damaged)
        self._damaged = set()
        return inos

    def take_damaged_shared(self) -> dict[FileId, set[bytes]]:
        """The lost chunks of each file of the shared state. Each search yields them once."""
        found = self._damaged_shared
        self._damaged_shared = {}
        return found

    def denied_by(self, peer: str) -> Set[bytes]:
        """The chunks that a peer could not supply when it was last asked."""
        return self._denied.get(peer, frozenset())

    def want(self, ids: Set[bytes]) -> None:
        """Also fetch these chunks of the shared state, from which files can be repaired."""
        if ids - self._for_repairs:
            self._next_attempt.clear()
        self._for_repairs = {*ids}

    async def run(self) -> None:
        """Keep the lists up to date. The trees are read only if data may have been lost."""
        while True:
            await self._survey.refresh()
            began = trio.current_time()
            try:
                await self._search(self._survey.reported)
            except DfsError as e:  # The tree may have been replaced and collected meanwhile.
                log.info("volume %s: no search for lost chunks: %s", self._store.info.name, e)
            await trio.sleep(max(POLL, (trio.current_time() - began) / SEARCH_SHARE))

    async def _search(self, lost: frozenset[bytes]) -> None:
        survey = self._survey
        volume_id = self._store.info.volume_id
        if trio.current_time() >= self._searched_at + SEARCH_AGAIN:
            self._searched = frozenset()
            self._searched_at = trio.current_time()
        wanted = lost - self._searched
        basis = survey.basis
        doubts = self._doubts
        locates = not survey.is_verified(volume_id)
        uses = await self._lost_uses(MARKED, wanted, locates=locates)
        if locates and not uses and doubts == self._doubts:
            survey.note_verified(volume_id, basis)
        self.in_files = {chunk_id for _, chunk_id in uses}
        self._damaged = {int.from_bytes(prefix[:8]) for prefix, _ in uses}
        if not uses:
            self._for_repairs = set()
        shared_uses = await self._lost_uses(SHARED, wanted, locates=False)
        self._in_shared_state = {chunk_id for _, chunk_id in shared_uses}
        self._damaged_shared = {}
        for prefix, chunk_id in shared_uses:
            self._damaged_shared.setdefault(prefix[len(EXTENT_KEYS) :], set()).add(chunk_id)
        if max(len(uses), len(shared_uses)) < MAX_FOUND:
            self._searched = lost - {chunk_id for _, chunk_id in uses | shared_uses}

    async def _lost_uses(
        self, tree: str, reported: Set[bytes], *, locates: bool
    ) -> set[tuple[bytes, bytes]]:
        """The (key prefix of the file, chunk ID) of a tree's reported or missing chunks."""
        found: set[tuple[bytes, bytes]] = set()
        batch: set[tuple[bytes, bytes]] = set()

        async def check_batch() -> None:
            ids = {chunk_id for _, chunk_id in batch} - {LOST_CHUNK}
            lost = ids & reported
            if locates:
                lost |= await self._survey.missing(ids)
            found.update((prefix, chunk_id) for prefix, chunk_id in batch if chunk_id in lost)
            batch.clear()

        if reported or locates:
            async for key, _, value in self._store.differences(EMPTY, self._store.root(tree)):
                # Byte 8 of a key is the type of its item, and the last 8 are an extent's offset.
                if value is not None and key[8] == items.EXTENT and (chunk := chunk_of(value)):
                    batch.add((key[:-8], chunk[0]))
                if len(batch) >= LOCATED:
                    await check_batch()
                    if len(found) >= MAX_FOUND:
                        break
            await check_batch()
        return found

    async def fetch(
        self, peer: str, read_at_peer: Callable[[bytes], Awaitable[Buffer]], also: Set[bytes]
    ) -> None:
        """Store the lost chunks that a peer has, and those of `also`. The trees retain them."""
        wanted = self.in_files | self._in_shared_state | self._for_repairs | also
        if not wanted or trio.current_time() < self._next_attempt.get(peer, -inf):
            return
        try:
            await self._fetch(peer, read_at_peer, wanted)
        except Fenced:
            raise
        except DfsError as e:  # The link goes on, because its next offer may delete those files.
            log.info("volume %s: no lost chunks from %s: %s", self._store.info.name, peer, e)
            self._next_attempt[peer] = trio.current_time() + RETRY

    async def _fetch(
        self, peer: str, read_at_peer: Callable[[bytes], Awaitable[Buffer]], wanted: set[bytes]
    ) -> None:
        # The servers' reports may be outdated. `fresh` must not know the chunks that stay lost.
        lacking = await FreshChunks(self._store.volumes, self._store.chunks).lacking(sorted(wanted))
        fresh = FreshChunks(self._store.volumes, self._store.chunks)
        stored = set()
        for chunk_id in lacking:
            try:
                encoded = await read_at_peer(chunk_id)
            except NotFound, Corrupt:  # Another peer may have it.
                self._next_attempt[peer] = trio.current_time() + RETRY
            else:
                await fresh.put(PreparedChunk(chunk_id, (encoded,), ()))
                stored.add(chunk_id)
        await fresh.secure()
        if stored:
            what = count(len(stored), "lost chunk")
            log.warning("volume %s: fetched %s from %s", self._store.info.name, what, peer)
        found = wanted.difference(lacking) | stored
        self._denied[peer] = wanted - found
        self.in_files -= found
        self._in_shared_state -= found
        self._for_repairs -= found
