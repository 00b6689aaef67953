"""Sending the fragments of a stripe to their homes.

Every put is durable, so stripes need no barrier. A put returns once its `StripeQuorum` is met. The
remaining requests complete in the background, and the servers rebuild what does not arrive. The
garbage collector deletes the fragments of a failed put.

If it saves bytes on the client's link, the whole chunk goes to one home, which computes the parity
again (`dfs.client.chunks.relay`). Each home then pulls its fragment from there, verifies it, and
acknowledges it to the client. A home that cannot pull its fragment gets it directly.

A stripe from a backup, a mirror or a site must keep its ID, so it cannot fall back to replicas. If
k of its homes work, other servers *stand in* for the rest, and hand the fragments over later. Such
a fragment counts towards the quorum once it is on its home's host or on two others. Before and
after the hand-over, it then survives every loss of a host that it would survive at home.
"""

from collections.abc import Callable, Collection
from functools import partial

import trio

from dfs.base.ids import fragment_id
from dfs.client.chunks.put import RETRIES, PutSender, write_error
from dfs.client.chunks.reader import learn_map
from dfs.client.chunks.relay import RELAY_ERRORS, ChunkRelay
from dfs.client.chunks.relay_routes import RelayRoutes
from dfs.client.chunks.store import PreparedStripe
from dfs.client.chunks.stripe_quorum import StripeQuorum, require_homes, stripe_scheme
from dfs.client.scheduler.lane import MAX_SILENCE
from dfs.client.scheduler.transfer import REQUEST_TIMEOUT, ScheduledTransfer, TransferLeg
from dfs.cluster import chunk_replicas
from dfs.cluster.map import CHUNK
from dfs.env import Buffer, Priority
from dfs.errors import (
    DeadlineExceeded,
    DfsError,
    DiskFull,
    NoQuorum,
    Outdated,
    StaleEpoch,
    Unreachable,
)
from dfs.rpc import calls
from dfs.rpc.client import was_interrupted
from dfs.wire.methods import chunk_rpc, node_rpc
from dfs.wire.methods.chunk_rpc import ChunkPullReply, ChunkPutReply, ChunkPutRequest
from dfs.wire.methods.node_rpc import NodeSpaceReply

STRAGGLER_SILENCE = 4.0  # seconds without progress, if k other homes have replied promptly
PROBE_WAIT = 0.5  # seconds that writes wait to learn whether a failed server is back
MIN_ROOM = 4 << 20  # bytes that a full server must accept again before it gets fragments

_PutAnswer = tuple[ChunkPutReply, Buffer] | DfsError
_PullAnswer = tuple[ChunkPullReply, Buffer] | DfsError


class StripeWriter:
    """Puts stripes, and remembers which servers have failed or are full.

    While these servers rule out a quorum, a stripe that has a fallback fails before anything is
    sent. An outage thus costs one timeout and a few useless fragments, not that much per chunk.
    """

    def __init__(self, routes: RelayRoutes) -> None:
        self._routes = routes
        self._failed: set[int] = set()
        self._full: set[int] = set()
        self._probes: dict[int, tuple[float, trio.Event]] = {}  # node -> end of the wait, reply

    async def put(
        self,
        client: PutSender,
        transfer: ScheduledTransfer,
        stripe: PreparedStripe,
        rule: type[StripeQuorum],
        least: int,
        *,
        stand_ins: bool = False,
    ) -> int:
        """Store a quorum of fragments in GC cycle `least` or later, and return their GC epoch.

        Raises `DiskFull`, `NoQuorum`, or `StaleEpoch` if the cluster map stays outdated.
        """
        get_map = client.get_map
        await require_homes(get_map, stripe.chunk_id)
        if stripe.fallback_id:
            await self._check_homes(client, rule(get_map(), stripe.chunk_id), self._full)
        retries = 0
        while True:
            relay = None if retries else await self._offer(client, transfer, stripe)
            attempt = _Attempt(
                client, transfer, relay, stripe, rule, least, self._failed, self._full
            )
            stored = False
            try:
                if stand_ins:
                    down = await self._down(client, attempt.quorum)
                    stored = await attempt.run_with_stand_ins(down)
                else:
                    stored = await attempt.run()
            finally:
                if not stored:
                    attempt.cancel()
            if stored:
                return attempt.quorum.gc_epoch(attempt.gc_cycles)
            errors = attempt.errors.values()
            stale = [e for e in errors if isinstance(e, StaleEpoch)]
            outdated = attempt.map.epoch < get_map().epoch
            may_pass = stale or outdated or any(map(was_interrupted, errors))
            if retries == RETRIES or transfer.expired or not may_pass:
                raise stale[0] if stale else attempt.error()
            retries += 1
            if not outdated:
                await trio.sleep(0.1 * retries)  # the map keeper may be fetching a newer map
            await require_homes(get_map, stripe.chunk_id)

    async def _offer(
        self, client: PutSender, transfer: ScheduledTransfer, stripe: PreparedStripe
    ) -> ChunkRelay | None:
        """Bring the whole chunk to a source, unless the direct way is better."""
        cluster = client.get_map()
        homes = chunk_replicas.replicas_of(cluster, stripe.chunk_id)
        working = [node for node in homes if node not in self._failed and client.has_room(node)]
        _, reserve = client.put_flags or (False, 0)
        relay = ChunkRelay(self._routes, transfer, cluster, reserve)
        cost = stripe_scheme(stripe.chunk_id).k
        is_offered = await relay.offer(stripe.chunk_id, stripe.buffers, working, cost=cost)
        return relay if is_offered else None

    async def _check_homes(
        self, client: PutSender, quorum: StripeQuorum, full: Collection[int] = ()
    ) -> None:
        """Raise `NoQuorum` unless the working homes, without `full`, can keep the stripe safe."""

        def suffice() -> bool:
            unusable = self._failed.union(full)
            working = [i for i, node in enumerate(quorum.homes) if node not in unusable]
            return quorum.survives_host_loss(working)

        if suffice():
            return
        failed = sorted(self._failed.union(full).intersection(quorum.homes))
        for deadline, replied in [self._probe(client, node) for node in failed]:
            with trio.move_on_at(deadline):
                await replied.wait()
        if not suffice():
            name_of = client.get_map().name_of
            names = ", ".join(name_of(node) + " (full)" * (node in full) for node in failed)
            raise NoQuorum(
                f"a {quorum.scheme} stripe would not survive the loss of a host"
                + (f" without {names}" if names else " in this cluster")
            )

    async def _down(self, client: PutSender, quorum: StripeQuorum) -> list[int]:
        """Return the indexes whose homes are still down, if they rule out a quorum."""
        try:
            await self._check_homes(client, quorum)
        except NoQuorum:
            return [i for i, node in enumerate(quorum.homes) if node in self._failed]
        return []

    def _probe(self, client: PutSender, node: int) -> tuple[float, trio.Event]:
        """Ask whether a server works or has space again. Concurrent puts share the request."""

        def synced(answer: object) -> None:
            if not isinstance(answer, DfsError):
                self._failed.discard(node)
            self._probes.pop(node)[1].set()

        def measured(answer: tuple[NodeSpaceReply, Buffer] | DfsError) -> None:
            if not isinstance(answer, DfsError) and answer[0].space["disk_room"] >= MIN_ROOM:
                self._full.discard(node)
            self._probes.pop(node)[1].set()

        probe = self._probes.get(node)
        if probe is None:
            probe = self._probes[node] = trio.current_time() + PROBE_WAIT, trio.Event()
            address = client.get_map().address(CHUNK, node)
            if node in self._failed:
                calls.call_with_callback(
                    client.rpc,
                    address,
                    chunk_rpc.SYNC,
                    (),
                    timeout=REQUEST_TIMEOUT,
                    on_reply=synced,
                )
            else:
                calls.call_with_callback(
                    client.rpc,
                    address,
                    node_rpc.SPACE,
                    (),
                    timeout=REQUEST_TIMEOUT,
                    on_reply=measured,
                )
        return probe


class _Attempt:
    """One request for each fragment, all under the same map. Its state is keyed by index."""

    def __init__(
        self,
        client: PutSender,
        transfer: ScheduledTransfer,
        relay: ChunkRelay | None,
        stripe: PreparedStripe,
        rule: type[StripeQuorum],
        least: int,
        failed: set[int],
        full: set[int],
    ) -> None:
        self.map = client.get_map()
        self.quorum = rule(self.map, stripe.chunk_id)
        self.gc_cycles: dict[int, int] = {}  # of the stored fragments
        self.errors: dict[int, DfsError] = {}
        self._client = client
        self._stripe = stripe
        self._least = least
        self._failed = failed
        self._full_servers = full
        self._transfer = transfer
        self._relay = relay
        self._pending: dict[int, TransferLeg] = {}
        self._prompt_replies = 0

    async def run(self) -> bool:
        """Return whether the quorum was met before the remaining homes failed or fell silent."""
        servers = self.quorum.homes
        # A server with a large backlog gets its fragment only if the quorum needs it.
        wanted = [i for i in range(len(servers)) if i not in self.errors]
        backlogged = [i for i in wanted if not self._client.has_room(servers[i])]
        for index in wanted:
            if index not in backlogged:
                self._send(index)
        while not self.quorum.is_met(self.gc_cycles):
            if backlogged and not self._is_met_with(self._pending):
                self._send(backlogged.pop())
                continue
            # After a lack of space, the remaining replies decide which error is raised.
            if not self._pending or not self._is_met_with([*self._pending, *self._full()]):
                return False
            await self._transfer.wait()
            if not self.quorum.is_met(self.gc_cycles) and self._has_waited_enough():
                for index in self._pending:
                    self._fail(index, DeadlineExceeded("no answer"))
                self.cancel()
        return True

    def _has_waited_enough(self) -> bool:
        """Whether to give up the silent homes, which is cheap if the chunk can be replicated."""
        if self._transfer.expired or not self._stripe.fallback_id:
            return self._transfer.expired
        are_stragglers = self._prompt_replies >= self.quorum.scheme.k and self._transfer.silent
        queued = [index for index, leg in self._pending.items() if leg.is_queued]
        if not are_stragglers and self._is_met_with(queued):
            return False  # Many disks are busy, and replicas would wait in the same queues.
        limit = STRAGGLER_SILENCE if are_stragglers else MAX_SILENCE
        return all(leg.idle >= limit for leg in self._pending.values())

    def cancel(self) -> None:
        """Withdraw the fragments that are still on their way."""
        for index, leg in self._pending.items():
            leg.cancel()
            self._client.sent(self.quorum.homes[index], -self._stripe.size)
        self._pending.clear()

    async def run_with_stand_ins(self, down: Collection[int]) -> bool:
        """Like `run`, but other servers take the fragments in `down` and those whose homes fail."""
        scheme = self.quorum.scheme
        if len(down) <= scheme.m:  # otherwise the put fails unless some of them are back
            self.errors = {i: Unreachable("it has not recovered from a failure") for i in down}
        if await self.run():
            return True
        while self._pending and len(self.errors) <= scheme.m:
            await self._transfer.wait()  # each request has a timeout
        if len(self.gc_cycles) < scheme.k:
            return False
        for index, error in sorted(self.errors.items()):
            if not isinstance(error, StaleEpoch | DiskFull):
                await self._store_elsewhere(index)
        return self.quorum.is_met(self.gc_cycles)

    async def _store_elsewhere(self, index: int) -> None:
        """Put a fragment on stand-ins, and count it if they keep it as safe as its home would."""
        chunk_id = fragment_id(self._stripe.chunk_id, index)
        host_of = self.map.host_of
        (server,), others = chunk_replicas.preference(self.map, chunk_id)
        cycles: dict[str | None, int] = {}  # by host
        for node in sorted(
            others, key=lambda n: (n in self._failed, host_of(n) != host_of(server))
        ):
            if host_of(node) in cycles:
                continue
            if self._transfer.expired:
                return
            answer = await self._call(node, index)
            if isinstance(answer, StaleEpoch | DiskFull):
                learn_map(self._client.get_map, answer)
            elif isinstance(answer, DfsError):
                self._failed.add(node)
            else:
                reply, _ = answer
                if (cycle := reply.cycle or 0) >= self._least:
                    cycles[host_of(node)] = cycle
            if host_of(server) in cycles or len(cycles) > 1:
                self.gc_cycles[index] = min(cycles.values())
                return

    async def _call(self, node: int, index: int) -> _PutAnswer:
        answers: list[_PutAnswer] = []
        leg = self._request(node, index, answers.append)
        try:
            while not answers and not self._transfer.expired:
                await self._transfer.wait()
        finally:
            leg.cancel()
        return answers[0] if answers else DeadlineExceeded("no answer")

    def _is_met_with(self, more: Collection[int]) -> bool:
        return self.quorum.is_met({*self.gc_cycles, *more})

    def _full(self) -> list[int]:
        return [i for i, e in self.errors.items() if isinstance(e, DiskFull)]

    def _request(
        self, node: int, index: int, on_reply: Callable[[_PutAnswer], None]
    ) -> TransferLeg:
        chunk_id = fragment_id(self._stripe.chunk_id, index)
        stamp = self._client.clock.time_ns()
        copy, reserve = self._client.put_flags or (None, None)
        return self._transfer.send(
            self.map.address(CHUNK, node),
            chunk_rpc.PUT,
            ChunkPutRequest(chunk_id, durable=True, stamp=stamp, copy=copy, reserve=reserve),
            self._stripe.fragments[index],
            on_reply=on_reply,
            epoch=self.map.epoch,
        )

    def _ask_home(self, index: int) -> TransferLeg:
        node = self.quorum.homes[index]
        relay = self._relay
        if relay is None or not relay.supplies(node):
            return self._request(node, index, partial(self._answered, index))
        chunk_id = fragment_id(self._stripe.chunk_id, index)
        size = sum(map(len, self._stripe.fragments[index]))
        needed = not self.quorum.is_met(self.gc_cycles)
        return self._transfer.send(
            self.map.address(CHUNK, node),
            chunk_rpc.PULL,
            relay.pull_request(chunk_id, size, durable=True, needed=needed),
            on_reply=partial(self._pull_answered, index, relay),
            epoch=self.map.epoch,
            priority=Priority.NORMAL,
        )

    def _pull_answered(self, index: int, relay: ChunkRelay, answer: _PullAnswer) -> None:
        """Record the result, or ask again after a report of progress or a failure of the relay."""
        if isinstance(answer, RELAY_ERRORS):
            relay.cut(self.quorum.homes[index])
        elif isinstance(answer, DfsError) or answer[0].run is not None:
            self._answered(index, answer)
            return
        else:
            self._client.quorum_watch.note_progress(self.quorum.homes[index])
        try:
            self._pending[index] = self._ask_home(index)
        except Unreachable as e:  # our own endpoint is closing
            self._answered(index, e)

    def _send(self, index: int) -> None:
        node = self.quorum.homes[index]
        try:
            self._pending[index] = self._ask_home(index)
        except Unreachable as e:  # our own endpoint is closing
            self._fail(index, e)
        else:  # One request keeps the whole stripe in memory.
            self._client.sent(node, self._stripe.size)

    def _answered(self, index: int, answer: _PutAnswer | _PullAnswer) -> None:
        node = self.quorum.homes[index]
        leg = self._pending.pop(index)
        self._client.sent(node, -self._stripe.size)
        if isinstance(answer, DfsError):
            learn_map(self._client.get_map, answer)
            self._fail(index, answer)
        elif (cycle := answer[0].cycle or 0) < self._least:
            text = f"the chunkserver is at GC cycle {cycle}, not {self._least}"
            self.errors[index] = Outdated(text, self._least)
        else:
            self._failed.discard(node)
            self._full_servers.discard(node)
            self.gc_cycles[index] = cycle
            self._prompt_replies += not leg.stalled

    def _fail(self, index: int, error: DfsError) -> None:
        self.errors[index] = error
        if not isinstance(error, StaleEpoch | DiskFull):
            self._failed.add(self.quorum.homes[index])
        elif isinstance(error, DiskFull) and not error.details:  # not merely this user's account
            self._full_servers.add(self.quorum.homes[index])

    def error(self) -> DfsError:
        """Return `DiskFull` if only space is missing, otherwise `NoQuorum` with each reason."""
        name = self.map.name_of
        servers = self.quorum.homes
        reasons = "; ".join(f"{name(servers[i])}: {e}" for i, e in sorted(self.errors.items()))
        message = (
            f"chunk {self._stripe.chunk_id.hex()[:16]}: not written, because too few of its "
            f"{self.quorum.scheme} fragments can be stored to survive the loss of a host; {reasons}"
        )
        return write_error(message, self.errors.values(), full=self._is_met_with(self._full()))
