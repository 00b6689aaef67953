"""Obtains one fragment: by copying it if any server has it, and otherwise from k of its siblings.

Either way the result gets the newest stamp in its stripe. A touch need not reach every fragment, so
with an older stamp the collector could take a live stripe below k fragments. The current stamp
would keep a dead stripe alive. A collected fragment is rebuilt only if a sibling was touched after
its tombstone.

If the listings show fewer than k siblings, nothing is read. The stripe is an aborted write, partly
deleted, unavailable or lost, and only `dfs fsck` can tell whether a file needs it. An aborted write
that reached k servers is completed, and later collected.

If verified siblings yield a wrong fragment, the writer has stored wrong parity. The server reports
that, and does not try again until it restarts.
"""

import logging

from dfs.base.ids import Scheme, fragment_id, index_of, whole_id
from dfs.chunks import fragments
from dfs.chunkserver.replication.peers import ChunkPeers, FetchedChunk, ListedChunk
from dfs.chunkserver.replication.transfers import for_each
from dfs.cluster.chunk_replicas import old_replicas_of, replicas_of
from dfs.env import Buffer, Env
from dfs.errors import Corrupt, DfsError, NoQuorum, NotFound

log = logging.getLogger(__name__)

MAX_INCONSISTENT = 50_000  # remembered fragments, at about 150 bytes each


class StripeSurvey:
    """Which servers have which fragments of one stripe."""

    __slots__ = ("holders", "plain", "scheme", "stamp", "stored", "unresponsive")

    def __init__(self, scheme: Scheme) -> None:
        self.scheme = scheme
        self.holders: dict[int, list[int]] = {}  # by fragment index; no list is empty
        self.unresponsive: set[int] = set()  # servers that may have further fragments
        self.plain = 0
        self.stored = 0  # bytes of the longest fragment
        self.stamp = 0  # the newest

    def add(self, number: int, fragment: ListedChunk) -> None:
        """Record that a server has listed a fragment."""
        holders = self.holders.setdefault(index_of(fragment.chunk_id), [])
        if number not in holders:
            holders.append(number)
        self.plain = fragment.plain
        self.stored = max(self.stored, fragment.stored)
        self.stamp = max(self.stamp, fragment.stamp)

    def yields(self, index: int) -> bool:
        """Whether a fragment can be copied or rebuilt."""
        return index in self.holders or len(self.holders) >= self.scheme.k

    def cost(self, index: int) -> int:
        """The bytes that must be read to obtain a fragment."""
        return self.stored * (1 if index in self.holders else self.scheme.k)


class FragmentRebuilder:
    """Fetches and rebuilds fragments for the repair and catch-up workers. It stores nothing."""

    def __init__(self, env: Env, peers: ChunkPeers) -> None:
        self._env = env
        self._peers = peers
        self._inconsistent: dict[bytes, None] = {}  # fragments that their siblings do not yield
        self.rebuilt = 0
        self.read_bytes = 0  # of siblings
        self.wrong_parity = 0

    def can_obtain(self, chunk_id: bytes, stripe: StripeSurvey) -> bool:
        """Whether `obtain` has any chance."""
        index = index_of(chunk_id)
        return index in stripe.holders if chunk_id in self._inconsistent else stripe.yields(index)

    async def survey(self, chunk_id: bytes, scheme: Scheme) -> StripeSurvey:
        """Ask the homes of a fragment's stripe, and all other servers if they have too little."""
        peers = self._peers
        stripe_id = whole_id(chunk_id)
        stripe = StripeSurvey(scheme)

        async def ask(number: int) -> None:
            try:
                for fragment in await peers.list_stripe(number, stripe_id, scheme):
                    stripe.add(number, fragment)
            except DfsError:
                stripe.unresponsive.add(number)

        servers = {*replicas_of(peers.map(), stripe_id), *old_replicas_of(peers.map(), stripe_id)}
        await for_each([n for n in peers.addressable() if n in servers], ask)
        if not self.can_obtain(chunk_id, stripe):
            await for_each([n for n in peers.addressable() if n not in servers], ask)
        if not self.can_obtain(chunk_id, stripe):  # A sibling may have been handed over meanwhile.
            servers -= stripe.unresponsive
            await for_each([n for n in peers.addressable() if n in servers], ask)
        return stripe

    async def obtain(self, chunk_id: bytes, stripe: StripeSurvey) -> FetchedChunk:
        """Return a verified fragment, and correct `stripe` by what the servers reply.

        Raises `NoQuorum` with the unresponsive servers if they could help, and else `NotFound`.
        """
        data = await self._read(chunk_id, stripe) or await self._rebuild(chunk_id, stripe)
        if data is not None:
            return FetchedChunk(data, stripe.plain, stripe.stamp)
        text = f"fragment {index_of(chunk_id)} of chunk {chunk_id.hex()[:16]} cannot be rebuilt"
        if chunk_id in self._inconsistent:
            raise NotFound(f"{text}: its writer stored wrong parity; write the file again")
        text += f": {len(stripe.holders)} fragments are intact, and {stripe.scheme.k} are needed"
        if silent := sorted(stripe.unresponsive):
            names = ", ".join(map(self._peers.map().name_of, silent))
            raise NoQuorum(f"{text}; no answer from {names}", *silent)
        raise NotFound(text)

    async def _rebuild(self, chunk_id: bytes, stripe: StripeSurvey) -> bytes | None:
        siblings: dict[int, Buffer] = {}

        async def read(index: int) -> None:
            if data := await self._read(fragment_id(chunk_id, index), stripe):
                siblings[index] = data
                self.read_bytes += len(data)

        while lacking := stripe.scheme.k - len(siblings):
            if not self.can_obtain(chunk_id, stripe):
                return None
            await for_each(sorted(stripe.holders.keys() - siblings)[:lacking], read, lacking)
        try:
            data = await self._env.disk.run(fragments.rebuild, chunk_id, siblings.values())
        except Corrupt as e:  # each sibling was verified, so another attempt would fail too
            log.warning("chunk %s was written with wrong parity: %s", whole_id(chunk_id).hex(), e)
            self.wrong_parity += 1
            self._inconsistent[chunk_id] = None
            if len(self._inconsistent) > MAX_INCONSISTENT:
                del self._inconsistent[next(iter(self._inconsistent))]
            return None
        self.rebuilt += 1
        return data

    async def _read(self, chunk_id: bytes, stripe: StripeSurvey) -> Buffer | None:
        """Read a fragment from one of its holders, or else remove it from the survey."""
        index = index_of(chunk_id)
        sources = [*stripe.holders.get(index, ())]
        for number in sources:
            try:
                with self._peers.backoff(number):
                    copy = await self._peers.fetch_from(number, chunk_id)
            except (NotFound, Corrupt) as e:
                log.debug("a listed fragment is gone: %s", e)
                servers = replicas_of(self._peers.map(), chunk_id)  # It may have been handed over.
                sources.extend(server for server in servers if server not in sources)
            except DfsError:
                stripe.unresponsive.add(number)
            else:
                stripe.stamp = max(stripe.stamp, copy.stamp)
                return copy.data
        stripe.holders.pop(index, None)
        return None
