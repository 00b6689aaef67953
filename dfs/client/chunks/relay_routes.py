"""What a client knows about the chunkservers that could pass its chunks on.

All of it only saves time and bytes. A wrong entry costs a direct put, and never a copy.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from enum import Enum, auto
from math import inf
from random import Random

import trio

from dfs.base.hashing import DIGEST_SIZE
from dfs.cluster.address import is_local
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.env import Buffer, Rpc
from dfs.errors import DfsError, UnknownMethod
from dfs.rpc import calls
from dfs.rpc.peers import PeerRecords
from dfs.wire.methods import chunk_rpc
from dfs.wire.methods.chunk_rpc import ChunkOfferReply, ChunkOfferRequest

MEMORY = 30.0  # seconds for which a slow source, a broken route or an old release is remembered
PROBE_TIMEOUT = 20.0
PROBE_WAIT = 4.0  # seconds after the start of a probe during which puts may wait for it
PROBE_PAUSE = 2.0  # seconds after a failed probe
TRIAL_PAUSE = 10.0  # seconds between two comparisons of a moving source with other servers
TRIAL_SHARE = 0.01  # of the time; it makes that pause longer on a slow link

OfferAnswer = tuple[ChunkOfferReply, Buffer] | DfsError


class _Reach(Enum):
    UNKNOWN = auto()  # It gets pulls, which cost nothing, but no offers.
    REMOTE = auto()
    LOCAL = auto()  # A put to it crosses no link, but what it passes on would cross the client's.
    OLD = auto()  # COMPAT(0.5): it knows neither offers nor pulls.


@dataclass(slots=True)
class _RelayServer:
    reach: _Reach
    offered: int = 0  # bytes that are on their way to it
    turn: int = 0  # the lowest goes next, so that the servers forward equally much
    next_probe: float = -inf
    awaited_until: float = -inf  # while a probe is under way
    next_trial: float = -inf
    demoted_until: float = -inf
    cut_until: dict[int, float] = field(default_factory=dict)  # by the source that it cannot use


class RelayRoutes:
    """Chooses the *source* of each chunk: the replica from which the other replicas pull it."""

    def __init__(
        self,
        rpc: Rpc,
        get_map: Callable[[], ClusterMap],
        host: str,
        stack: bytes,
        random: Random,
        *,
        peers: PeerRecords,
    ) -> None:
        """A server is local if it has this `host` in the map, or this network `stack`."""
        self.probe = ChunkOfferRequest(bytes(DIGEST_SIZE), ticket=0, takers=0, stack=stack)
        self.peers = peers
        self._rpc = rpc
        self._get_map = get_map
        self._host = host
        self._random = random
        self._turn = 0
        self._servers: dict[int, _RelayServer] = {}
        self._probed = trio.Event()

    async def explore(self, nodes: Collection[int]) -> None:
        """Probe the unknown servers. Wait for them only if none of `nodes` can be a source."""
        for node in nodes:
            self._probe(node)
        while self.choose(nodes) is None:
            unknown = [s for s in map(self._server, nodes) if s.reach is _Reach.UNKNOWN]
            until = max((server.awaited_until for server in unknown), default=-inf)
            if len(unknown) <= 1 or until <= trio.current_time():
                return
            with trio.move_on_at(until):
                await self._probed.wait()

    def choose(self, nodes: Collection[int], tried: Collection[int] = ()) -> int | None:
        """Return the best source for these replicas, or None if no source would save bytes."""

        def cost(node: int) -> tuple[int, bool, int, int]:
            server = self._server(node)
            is_silent = self.peers.avoids(CHUNK, node)
            return -len(self.takers(node, nodes)), is_silent, server.offered, server.turn

        willing = [n for n in nodes if n not in tried and not self.is_demoted(n)]
        remote = [n for n in willing if self._server(n).reach is _Reach.REMOTE]
        return min((n for n in remote if len(self.takers(n, nodes)) > 1), key=cost, default=None)

    def takers(self, source: int, nodes: Collection[int]) -> list[int]:
        """Return those of `nodes` that should pull from the source. It may be one of them."""
        return [node for node in nodes if self.can_pull(source, node)]

    def can_pull(self, source: int, node: int) -> bool:
        """Whether a server should pull from the source, instead of getting a put."""
        server = self._server(node)
        is_cut = trio.current_time() < server.cut_until.get(source, -inf)
        return server.reach in (_Reach.REMOTE, _Reach.UNKNOWN) and not is_cut

    def new_ticket(self) -> int:
        """Return the number that keeps an offer apart from all others of its chunk."""
        return self._random.getrandbits(62)

    def note_use(self, source: int, size: int) -> None:
        """Postpone a server's next turn as a source. It saves up no turns while it is not used."""
        server = self._server(source)
        self._turn = max(self._turn, server.turn)
        server.turn = self._turn + size

    def add_load(self, source: int, size: int) -> None:
        """Count the bytes of an offer against its source. `size` is negative when it ends."""
        self._server(source).offered += size

    def is_demoted(self, source: int) -> bool:
        """Whether another server was clearly faster a short time ago."""
        return trio.current_time() < self._server(source).demoted_until

    def demote(self, source: int, winner: int) -> None:
        """Record that `winner` is clearly faster than the source."""
        self._server(source).demoted_until = trio.current_time() + MEMORY
        self._server(winner).demoted_until = -inf
        self.forget(source)

    def forget(self, source: int) -> None:
        """Offer nothing more to a server until it has answered a new probe."""
        self._server(source).reach = _Reach.UNKNOWN

    def cut(self, source: int, node: int) -> None:
        """Record that a server could not pull from the source."""
        self._server(node).cut_until[source] = trio.current_time() + MEMORY

    def claim_faster(self, rivals: Collection[int], rate: float) -> int | None:
        """Return a server whose last offer has exceeded this rate. All their rates count once."""
        faster = [node for node in rivals if self.peers.chunk[node].offer_rate > rate]
        for node in faster:
            self.peers.chunk[node].offer_rate = 0.0
        return faster[0] if faster else None

    def claim_trial(self, source: int) -> bool:
        """Whether the caller may compare the source with other servers now."""
        server = self._server(source)
        if trio.current_time() < server.next_trial:
            return False
        server.next_trial = trio.current_time() + TRIAL_PAUSE
        return True

    def confirm(self, source: int, seconds: float) -> None:
        """Record that a trial has taken so long, and has not beaten the source."""
        server = self._server(source)
        server.next_trial = max(server.next_trial, trio.current_time() + seconds / TRIAL_SHARE)

    def _server(self, node: int) -> _RelayServer:
        server = self._servers.get(node)
        if server is None:
            cluster = self._get_map()
            on_this_host = bool(self._host) and cluster.host_of(node) == self._host
            local = on_this_host or is_local(cluster.address(CHUNK, node))
            server = self._servers[node] = _RelayServer(_Reach.LOCAL if local else _Reach.UNKNOWN)
        return server

    def _probe(self, node: int) -> None:
        server = self._server(node)
        if server.reach in (_Reach.REMOTE, _Reach.LOCAL) or trio.current_time() < server.next_probe:
            return

        def answered(answer: OfferAnswer) -> None:
            server.awaited_until = server.next_probe = -inf
            if isinstance(answer, UnknownMethod):
                server.reach = _Reach.OLD
                server.next_probe = trio.current_time() + MEMORY
            elif isinstance(answer, DfsError):
                server.next_probe = trio.current_time() + PROBE_PAUSE
            else:
                reply, _ = answer
                server.reach = _Reach.LOCAL if reply.is_local else _Reach.REMOTE
            self._probed.set()
            self._probed = trio.Event()

        calls.call_with_callback(
            self._rpc,
            self._get_map().address(CHUNK, node),
            chunk_rpc.OFFER,
            self.probe,
            timeout=PROBE_TIMEOUT,
            on_reply=answered,
        )
        server.next_probe = inf
        server.awaited_until = trio.current_time() + PROBE_WAIT
