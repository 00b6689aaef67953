"""The repair queue: chunks that should be here in a good copy and are not.

Fed by whoever notices: the start (records whose data is bad), a reader's report, a failed read, the
scrubber.  A chunk stays in the queue, with growing pauses, until a good copy is here, or the
collector condemned it, or every other server answered that it has none: then it is told as lost,
and tried again rarely.

A change of members waits for chunks that are being repaired here (`chunk.fence`), but not for what
nobody can bring: a chunk of which the others have no copy, whatever becomes of it.  A server that
is down and stays a member holds nothing up either, since it hands over what it has when it is back.
One that leaves for ever takes what it has with it: it is waited for, unless it is silent for an
hour.
"""

from dfs.chunkserver.peers import ChunkPeers
from dfs.chunkserver.segments import SegmentStore
from dfs.cluster.lost_nodes import LostNodes
from dfs.cluster.map import CHUNK
from dfs.daemon.workers import Worker
from dfs.env import Env
from dfs.errors import DfsError, DiskFull, NoQuorum, NotFound

MIN_BACKOFF, MAX_BACKOFF = 1.0, 300.0  # seconds between tries
CONFIRMATIONS = 2  # tries with the same outcome: a chunk may have moved past the first question


class Repair(Worker):
    """Fetches chunks from other homes; `queue` is chunk id -> (reason, tries, not before)."""

    name = "repair"

    def __init__(self, env: Env, store: SegmentStore, peers: ChunkPeers) -> None:
        """Repair `store` from `peers`."""
        super().__init__(env, 30.0, first=0.5)
        self._store = store
        self._peers = peers
        self.queue: dict[bytes, tuple[str, int, float]] = {}
        self.lost: set[bytes] = set()  # nobody has a copy
        self.repaired = 0
        self._failed: dict[bytes, int] = {}  # tries in which nobody gave a copy
        self._may_have: dict[bytes, tuple[int, ...]] = {}  # who may have one, by the last try
        self._silence = LostNodes()
        self._doubtful: set[bytes] = set()

    def add(self, chunk_id: bytes, reason: str, *, doubtful: bool = False) -> None:
        """Queue a chunk for repair now; `doubtful`: it may never have been acknowledged."""
        if doubtful:
            self._doubtful.add(chunk_id)
        if chunk_id not in self.queue:
            self.queue[chunk_id] = (reason, 0, 0.0)
        self.wake()

    def pending(self) -> set[bytes]:
        """The chunks here that a change of members has to wait for."""
        m, now = self._peers.map(), self._env.clock.monotonic()
        leaving = set(m.transition.leaving) if m.transition is not None else set()
        leaving -= self._silence.lost(m, CHUNK, now)
        return {
            chunk_id
            for chunk_id in self.queue
            if self._failed.get(chunk_id, 0) < CONFIRMATIONS
            or leaving.intersection(self._may_have[chunk_id])
        }

    def missing(self) -> tuple[int, list[int]]:
        """(chunks that only servers which do not say may have, the numbers of those)."""
        members = set(self._peers.numbers())
        found = [silent for who in self._may_have.values() if (silent := members.intersection(who))]
        return len(found), sorted(set().union(*found))

    def _note(self, chunk_id: bytes, may_have: tuple[int, ...]) -> None:
        """Nobody gave a copy of a chunk."""
        self._failed[chunk_id] = self._failed.get(chunk_id, 0) + 1
        self._may_have[chunk_id] = may_have
        doubt = {number for who in self._may_have.values() for number in who}
        self._silence.note(doubt, self._env.clock.monotonic())

    async def run_once(self) -> int:
        """Try every chunk that is due once; returns how many are whole again."""
        done = 0
        for chunk_id, (reason, tries, not_before) in list(self.queue.items()):
            if not_before > self._env.clock.monotonic():
                continue
            self.progress = f"{len(self.queue)} chunks waiting, {self.repaired} repaired"
            try:
                finished = await self._repair(chunk_id)
            except (NotFound, DiskFull) as e:
                # what a crash tore and nobody else has was never acknowledged by W servers
                finished = isinstance(e, NotFound) and chunk_id in self._doubtful
                if not finished:
                    self.last_error = str(e)
                    if isinstance(e, NotFound):
                        self._note(chunk_id, ())
                        self.lost.add(chunk_id)
            except DfsError as e:
                self.last_error = str(e)
                finished = False
                if isinstance(e, NoQuorum):
                    self._note(chunk_id, e.details)
            if finished:
                self.queue.pop(chunk_id, None)
                self.lost.discard(chunk_id)
                self._doubtful.discard(chunk_id)
                self._failed.pop(chunk_id, None)
                self._may_have.pop(chunk_id, None)
                done += 1
            else:
                pause = min(MAX_BACKOFF, MIN_BACKOFF * 2.0**tries)
                due = self._env.clock.monotonic() + pause
                self.queue[chunk_id] = (reason, tries + 1, due)
        self.progress = f"{len(self.queue)} chunks waiting, {self.repaired} repaired"
        if self.queue:
            soonest = min(due for _, _, due in self.queue.values())
            self._interval = max(0.1, min(30.0, soonest - self._env.clock.monotonic()))
        else:
            self._interval = 30.0
        return done

    async def _repair(self, chunk_id: bytes) -> bool:
        store = self._store
        if not store.has(chunk_id) and not store.condemned(chunk_id, 0):
            copy = await self._peers.fetch(chunk_id)
            size = len(copy.data)
            place = (chunk_id, [copy.data], size, copy.plain, copy.stamp)
            self.repaired += await store.put(*place, copy=True)
            await store.sync()
        await store.release_quarantine(chunk_id)
        return True
