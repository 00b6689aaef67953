"""The state machine that sends one chunk to its replicas.

Each replica acknowledges a request of the client itself. That is a put with the bytes, a pull of
the bytes from another replica (`dfs.client.chunks.relay`), or a sync of a copy that it already has.
A task drives the put until it has its quorum, and callbacks complete the remaining copies.

If a replica cannot take the chunk, the next node of the preference list stands in and hands the
chunk over later. The acknowledging servers must be on different hosts
(`chunk_replicas.host_quorum`). A silent server never gets the bytes a second time.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Protocol

import trio

from dfs.base.clock import Clock
from dfs.base.gc_epochs import gc_epoch_of
from dfs.client.chunks.quorum_watch import QuorumWatch
from dfs.client.chunks.reader import learn_map
from dfs.client.chunks.relay import MAX_DIRECT, RELAY_ERRORS, ChunkRelay
from dfs.client.chunks.relay_routes import RelayRoutes
from dfs.client.scheduler.demand import SMALL, Urgency, current_demand
from dfs.client.scheduler.transfer import ScheduledTransfer, TransferLeg
from dfs.cluster import chunk_replicas
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.env import Buffer, Priority, Rpc
from dfs.errors import Busy, DfsError, DiskFull, NoQuorum, Outdated, StaleEpoch, Unreachable
from dfs.rpc.client import was_interrupted
from dfs.wire.methods import chunk_rpc
from dfs.wire.methods.chunk_rpc import (
    ChunkPullReply,
    ChunkPutReply,
    ChunkPutRequest,
    ChunkSyncReply,
)

BUSY_DISKS = 12.0  # seconds of silence that are tolerated if no server replies promptly
RETRIES = 10  # after a map change, a connection reset, or a refusal by a busy server


class PutSender(Protocol):
    """The parts of `dfs.client.chunks.client.ChunkClient` that a put uses."""

    rpc: Rpc
    get_map: Callable[[], ClusterMap]
    clock: Clock
    quorum_watch: QuorumWatch

    def quorum(self, cluster: ClusterMap, chunk_id: bytes) -> int: ...  # noqa: D102 - see the implementation
    def has_room(self, node: int) -> bool: ...  # noqa: D102 - see the implementation
    @property
    def put_flags(self) -> tuple[bool, int] | tuple[()]:
        """The optional arguments of `chunk.put`."""

    def sent(self, node: int, size: int) -> None: ...  # noqa: D102 - see the implementation
    def put_ended(self, put: ChunkPut) -> None: ...  # noqa: D102 - see the implementation


class ChunkPut:
    """One put of a chunk: which servers have acknowledged it, which have failed, which is next."""

    __slots__ = (
        "_has_prompt_reply", "_held", "_interrupted", "_is_running", "_relay", "_skipped",
        "_transfer", "_untried", "_waited", "acks", "buffers", "chunk_id", "client", "copies",
        "durable", "errors", "gc_cycles", "hosts", "is_synced", "least", "map", "map_changed",
        "pending", "preference", "quorum", "size", "time_ns",
    )  # fmt: skip

    def __init__(
        self,
        client: PutSender,
        chunk_id: bytes,
        buffers: Sequence[Buffer],
        *,
        durable: bool,
        least: int = 0,
        held: Mapping[int, int] | None = None,
        waited: float = 0.0,
    ) -> None:
        """`held` has the run IDs of servers with an unsynced copy of GC cycle `least` or later.

        A barrier has already `waited` so many seconds for them.
        """
        self.client = client
        self.chunk_id = chunk_id
        self.buffers = buffers
        self.size = sum(memoryview(b).nbytes for b in buffers)
        self.durable = durable
        self.is_synced = False  # whether a barrier has made it durable
        self.time_ns = client.clock.time_ns()
        self.acks: dict[int, int] = {}  # node -> run_id
        self.gc_cycles: dict[int, int] = {}  # node -> the GC cycle that it recorded for its copy
        self.least = least  # copies from earlier GC cycles do not count: they may be deleted
        self.errors: dict[int, DfsError] = {}
        self.pending: dict[int, TransferLeg] = {}  # servers that have not replied yet
        self.map: ClusterMap  # this and the next four are set by `choose_servers`
        self.preference: tuple[int, ...] = ()
        self.copies = self.quorum = 0  # servers to send to, and servers that must acknowledge
        self.hosts = 0  # distinct hosts that must acknowledge
        self.map_changed = False  # a server has refused and supplied a newer map
        self._held = dict(held or ())
        self._waited = waited
        self._untried: list[int] = []  # the rest of the preference list
        self._skipped: list[int] = []  # servers that had too large a backlog
        self._interrupted: set[int] = set()  # servers whose request was repeated after a reset
        self._has_prompt_reply = False
        self._is_running = False
        self._relay: ChunkRelay | None = None
        self._transfer: ScheduledTransfer  # set by `run`

    def choose_servers(self) -> None:
        """Choose the servers and the quorum from the newest map."""
        self.map = cluster = self.client.get_map()
        replicas, others = chunk_replicas.preference(cluster, self.chunk_id)
        self.preference = (*replicas, *others)
        self.copies, self.quorum = len(replicas), self.client.quorum(cluster, self.chunk_id)
        self.hosts = chunk_replicas.host_quorum(cluster, replicas, self.quorum)

    async def run(self, transfer: ScheduledTransfer, routes: RelayRoutes) -> None:
        """Send until W servers have the chunk, or raise. Call `choose_servers` first.

        `PutSender.put_ended` is called once, when this has returned and no request is left.
        """
        self._transfer = transfer
        self._is_running = True
        measures_link = not self._held
        try:
            retries = 0
            while True:
                if self.size > MAX_DIRECT:
                    await self._offer(routes)
                self._start()
                if await self._wait():
                    break
                retries += 1
                await self._prepare_retry(retries)
        except BaseException:
            self._cancel([*self.pending])
            raise
        else:
            if measures_link:
                transfer.succeed()
            if len(self.acks) + len(self.pending) > self.copies:  # These hedges have lost.
                self._cancel([n for n in self.preference[self.copies :] if n in self.pending])
        finally:
            self._is_running = False
            self._report_end()

    async def _offer(self, routes: RelayRoutes) -> None:
        """Bring the bytes to a source, unless the direct way is better."""
        self._relay = None
        # Only a task that declares its urgency is syncing. Others may be copying many small files.
        demand = current_demand()
        is_synced_write = demand is not None and demand.urgency is Urgency.URGENT
        if self._held or (is_synced_write and self.size <= SMALL):
            return
        servers = [*filter(self.client.has_room, self.preference)][: self.copies]
        lacking = [node for node in servers if node not in self.acks]
        _, reserve = self.client.put_flags or (False, 0)
        relay = ChunkRelay(routes, self._transfer, self.map, reserve)
        if await relay.offer(self.chunk_id, self.buffers, lacking):
            self._relay = relay
        self.choose_servers()  # On a slow link, the map may have changed in the meantime.

    def _start(self) -> None:
        """Send to all replicas that have not acknowledged yet."""
        if self.acks:  # Stand-ins for the old replicas do not count for the new ones.
            replicas = self.preference[: self.copies]
            self.acks = {node: run_id for node, run_id in self.acks.items() if node in replicas}
        self._untried = [node for node in self.preference if node not in self.acks]
        self._skipped = []
        self._use_stand_ins()

    async def _wait(self) -> bool:
        """Return whether the quorum is reached before the servers or the map run out."""
        transfer = self._transfer
        has_hedged = False
        while not self.has_quorum():
            if not self.pending or self.map_changed:
                return False
            if transfer.expired or (has_hedged and self._is_hopeless()):
                raise self.error("timed out")
            if self._relay is not None:
                for node in self._relay.held_up():
                    self._put_instead(node)
            if self._untried or self._skipped:
                has_hedged |= self._hedge()
            await transfer.wait()
        return True

    def _hedge(self) -> bool:
        """Add a stand-in if the quorum depends on a silent server, and return whether it did.

        If several servers are silent and none has replied promptly, all disks are probably busy.
        Further copies would only add to their work.
        """
        limit = BUSY_DISKS if len(self.pending) > 1 and not self._has_prompt_reply else 0.0
        live = [node for node, leg in self.pending.items() if not leg.stalled or leg.idle < limit]
        if self.is_quorum([*self.acks, *live]) or not self._transfer.may_hedge():
            return False
        return self._send_next(needed=True)

    def _is_hopeless(self) -> bool:
        """Whether the search for stand-ins must end, although one of them has replied meanwhile."""
        queued = [node for node, leg in self.pending.items() if leg.is_queued]
        if self.is_quorum([*self.acks, *queued]):
            return False
        age = trio.current_time() - self._transfer.began + self._waited
        return age >= self._transfer.timeout and self._transfer.silent

    async def _prepare_retry(self, retries: int) -> None:
        """Raise the put's error, unless another attempt can succeed."""
        errors = self.errors.values()
        stale = [e for e in errors if isinstance(e, StaleEpoch)]
        # All servers may reset their connections at once, as when a credential is rotated.
        passing = any(was_interrupted(e) or isinstance(e, Busy) for e in errors)
        if not (stale or passing) or retries > RETRIES or self._transfer.expired:
            raise stale[0] if stale else self.error("not written")
        self._cancel([*self.pending])
        if not self.map_changed:
            await trio.sleep(0.1 * retries)  # the map keeper may be fetching a newer map
        self.map_changed = False
        self.errors.clear()
        self.choose_servers()

    # ----------------------------------------------------------------------------------- requests

    def _use_stand_ins(self) -> None:
        """Ask further servers, until there are enough for all copies and for the quorum."""
        while len(self.acks) + len(self.pending) < self.copies and self._send_next(needed=False):
            pass
        while not self.is_quorum([*self.acks, *self.pending]) and self._send_next(needed=True):
            pass

    def _send_next(self, *, needed: bool) -> bool:
        """Send to the next server of the preference list. Returns False if none is left.

        A server with a large backlog is skipped, so that it cannot stall the client, unless it is
        `needed` for the quorum. It fetches the chunk later, when it catches up.
        """
        while self._untried:
            node = self._untried.pop(0)
            if self.client.has_room(node):
                return self._ask(node)
            self._skipped.append(node)
        return needed and bool(self._skipped) and self._ask(self._skipped.pop(0))

    def _ask(self, node: int) -> bool:
        """Send the cheapest request with which the server can acknowledge the chunk."""
        try:
            if node in self._held:
                leg = self._send_sync(node)
            elif self._relay is not None and self._relay.supplies(node):
                leg = self._send_pull(node, self._relay)
            else:
                leg = self._send_put(node)
        except Unreachable as e:  # our own endpoint is closing
            self.errors[node] = e
            if node in self.pending:
                self._cancel([node])
                self._report_end()
            return False
        if node not in self.pending:
            self.client.sent(node, self.size)
        self.pending[node] = leg
        return True

    def _send_put(self, node: int) -> TransferLeg:
        copy, reserve = self.client.put_flags or (None, None)
        request = ChunkPutRequest(
            self.chunk_id, durable=self.durable, stamp=self.time_ns, copy=copy, reserve=reserve
        )
        return self._transfer.send(
            self.map.address(CHUNK, node),
            chunk_rpc.PUT,
            request,
            self.buffers,
            on_reply=partial(self._put_answered, node),
            epoch=self.map.epoch,
        )

    def _send_pull(self, node: int, relay: ChunkRelay) -> TransferLeg:
        return self._transfer.send(
            self.map.address(CHUNK, node),
            chunk_rpc.PULL,
            relay.pull_request(
                self.chunk_id, self.size, durable=self.durable, needed=self._is_running
            ),
            on_reply=partial(self._pull_answered, node, relay),
            epoch=self.map.epoch,
            priority=Priority.NORMAL,
        )

    def _send_sync(self, node: int) -> TransferLeg:
        return self._transfer.send(
            self.map.address(CHUNK, node),
            chunk_rpc.SYNC,
            (),
            on_reply=partial(self._sync_answered, node),
            priority=Priority.NORMAL,
        )

    def _put_instead(self, node: int) -> None:
        """Replace a pull that the relay no longer supplies."""
        if node in self.pending:
            self.pending[node].cancel()
            self._ask(node)

    def _cancel(self, nodes: Collection[int]) -> None:
        for node in nodes:
            self.pending.pop(node).cancel()
            self.client.sent(node, -self.size)

    def _report_end(self) -> None:
        if not self.pending and not self._is_running:
            self.client.put_ended(self)

    # ------------------------------------------------------------------------------------ replies

    def _put_answered(self, node: int, answer: tuple[ChunkPutReply, Buffer] | DfsError) -> None:
        if isinstance(answer, DfsError):
            self._record_error(node, answer)
        else:
            reply, _ = answer
            self._record_ack(node, reply.run, reply.cycle)

    def _pull_answered(
        self, node: int, relay: ChunkRelay, answer: tuple[ChunkPullReply, Buffer] | DfsError
    ) -> None:
        if isinstance(answer, RELAY_ERRORS):
            relay.cut(node)
            self._put_instead(node)
        elif isinstance(answer, DfsError):
            self._record_error(node, answer)
        else:
            reply, _ = answer
            if reply.run is None:
                relay.note_progress(node, reply.received)
                self.client.quorum_watch.note_progress(node)
                self._ask(node)
            else:
                self._record_ack(node, reply.run, reply.cycle)

    def _sync_answered(self, node: int, answer: tuple[ChunkSyncReply, Buffer] | DfsError) -> None:
        if isinstance(answer, DfsError):
            self._record_error(node, answer)
            return
        reply, _ = answer
        if reply.run == self._held.pop(node):
            self._record_ack(node, reply.run, self.least)
        else:  # The server has restarted, and may have lost its copy.
            self._ask(node)

    def _record_error(self, node: int, error: DfsError) -> None:
        """Replace a server that has failed. After a reset, it first gets a new connection."""
        if was_interrupted(error) and node not in self._interrupted:
            self._interrupted.add(node)
            self._ask(node)
            return
        self._cancel([node])
        self.errors[node] = error
        learn_map(self.client.get_map, error)
        if self.map.epoch < self.client.get_map().epoch and isinstance(error, StaleEpoch):
            # The server is no longer a replica, so restart with the new map.
            self.map_changed = True
        else:
            self._use_stand_ins()
        self._report_end()

    def _record_ack(self, node: int, run_id: int, known: int | None) -> None:
        """Count an acknowledgement, unless the server's GC cycle `known` is too old.

        A server of a release without GC cycles reports none. It also never deletes chunks.
        """
        self.gc_cycles[node] = known = self.least if known is None else known
        if known < self.least:
            text = f"the chunkserver is at GC cycle {known}, not {self.least}"
            self._record_error(node, Outdated(text, self.least))
            return
        self.acks[node] = run_id
        self._has_prompt_reply |= not self.pending.pop(node).stalled
        self.client.sent(node, -self.size)
        self._report_end()

    # ------------------------------------------------------------------------------------ results

    def holders(self) -> dict[int, int]:
        """The run IDs of the servers whose copies count, by node."""
        return {n: run for n, run in self.acks.items() if self.gc_cycles[n] >= self.least}

    def fix_gc_epoch(self) -> int:
        """Return the GC epoch that W copies have, or 0. From now on older copies do not count."""
        known = sorted((self.gc_cycles.get(node, 0) for node in self.acks), reverse=True)
        self.least = known[self.quorum - 1]
        return gc_epoch_of(self.least) if self.least else 0

    def has_quorum(self) -> bool:
        """Whether a write quorum has the chunk."""
        return self.is_quorum(self.acks)

    def is_quorum(self, nodes: Collection[int]) -> bool:
        """Whether these are W servers, on enough hosts."""
        return len(nodes) >= self.quorum and self._on_enough_hosts(nodes)

    def _on_enough_hosts(self, nodes: Collection[int]) -> bool:
        return len(set(map(self.map.host_of, nodes)) - {None}) >= self.hosts

    def error(self, text: str) -> DfsError:
        """Return `DiskFull` if only space is missing, otherwise `NoQuorum` with each reason."""
        causes = list(self.errors.values())
        kinds = {type(e) for e in causes}
        name = self.client.get_map().name_of
        reasons = "; ".join(f"{name(n)}: {e}" for n, e in self.errors.items())
        have = f"{len(self.acks)} of {self.quorum} chunkservers stored it"
        if len(self.acks) >= self.quorum:
            have = f"the chunkservers that stored it are on fewer than {self.hosts} hosts"
        message = f"chunk {self.chunk_id.hex()[:16]}: {text}, {have}; {reasons or 'no answer'}"
        full = [node for node, e in self.errors.items() if isinstance(e, DiskFull)]
        only_space = kinds == {DiskFull} or self.is_quorum([*self.acks, *full])
        return write_error(message, causes, full=only_space)


def write_error(message: str, causes: Collection[DfsError], *, full: bool) -> DfsError:
    """The error of a failed put. `full` says that it would have succeeded with enough space."""
    waits = [e.details for e in causes if isinstance(e, DiskFull)]
    if full and waits:
        # Suggest a delay only if all full servers do; otherwise waiting cannot help.
        return DiskFull(message, *(max(waits) if all(waits) else ()))
    return NoQuorum(message)
