"""Sending the fragments of a stripe to their homes.

Every put is durable, so stripes need no barrier. A put returns once its `StripeQuorum` is met. The
remaining requests complete in the background, and the servers rebuild what does not arrive. The
garbage collector deletes the fragments of a failed put.

A stripe from a backup, a mirror or a site must keep its ID, so it cannot fall back to replicas. If
k of its homes work, other servers *stand in* for the rest, and hand the fragments over later. Such
a fragment counts towards the quorum once it is on its home's host or on two others. Before and
after the hand-over, it then survives every loss of a host that it would survive at home.
"""

from collections.abc import Collection
from functools import partial

import trio

from dfs.base.ids import fragment_id
from dfs.client.chunks.put import TIMEOUT, PutSender, write_error
from dfs.client.chunks.reader import learn_map
from dfs.client.chunks.store import PreparedStripe
from dfs.client.chunks.stripe_quorum import StripeQuorum, require_homes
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
from dfs.wire.methods.chunk_rpc import ChunkPutReply, ChunkPutRequest
from dfs.wire.methods.node_rpc import NodeSpaceReply

REPLY_TIMEOUT = 10.0  # seconds without any reply, after which a stripe is replicated instead
PROBE_WAIT = 0.5  # seconds that writes wait to learn whether a failed server is back
MIN_ROOM = 4 << 20  # bytes that a full server must accept again before it gets fragments
RETRIES = 10  # after a map change or a connection reset


class StripeWriter:
    """Puts stripes, and remembers which servers have failed or are full.

    While these servers rule out a quorum, a stripe that has a fallback fails before anything is
    sent. An outage thus costs one timeout and a few useless fragments, not that much per chunk.
    """

    def __init__(self) -> None:
        self._failed: set[int] = set()
        self._full: set[int] = set()
        self._probes: dict[int, tuple[float, trio.Event]] = {}  # node -> end of the wait, reply

    async def put(
        self,
        client: PutSender,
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
            attempt = _Attempt(client, stripe, rule, least, self._failed, self._full)
            if stand_ins:
                stored = await attempt.run_with_stand_ins(await self._down(client, attempt.quorum))
            else:
                stored = await attempt.run(REPLY_TIMEOUT if stripe.fallback_id else TIMEOUT)
            if stored:
                return attempt.quorum.gc_epoch(attempt.gc_cycles)
            errors = attempt.errors.values()
            stale = [e for e in errors if isinstance(e, StaleEpoch)]
            outdated = attempt.map.epoch < get_map().epoch
            if retries == RETRIES or not (stale or outdated or any(map(was_interrupted, errors))):
                raise stale[0] if stale else attempt.error()
            retries += 1
            if not outdated:
                await trio.sleep(0.1 * retries)  # the map keeper may be fetching a newer map
            await require_homes(get_map, stripe.chunk_id)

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
                    client.rpc, address, chunk_rpc.SYNC, (), timeout=TIMEOUT, on_reply=synced
                )
            else:
                calls.call_with_callback(
                    client.rpc, address, node_rpc.SPACE, (), timeout=TIMEOUT, on_reply=measured
                )
        return probe


class _Attempt:
    """One request for each fragment, all under the same map. Its state is keyed by index."""

    def __init__(
        self,
        client: PutSender,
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
        self._pending: set[int] = set()
        self._replied = trio.Event()

    async def run(self, patience: float) -> bool:
        """Return whether the quorum was met before `patience` seconds passed without a reply."""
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
            with trio.move_on_after(patience) as silence:
                await self._replied.wait()
            self._replied = trio.Event()
            if silence.cancelled_caught:
                for index in self._pending:
                    self._fail(index, DeadlineExceeded("no answer"))
                self._pending.clear()
        return True

    async def run_with_stand_ins(self, down: Collection[int]) -> bool:
        """Like `run`, but other servers take the fragments in `down` and those whose homes fail."""
        scheme = self.quorum.scheme
        if len(down) <= scheme.m:  # otherwise the put fails unless some of them are back
            self.errors = {i: Unreachable("it has not recovered from a failure") for i in down}
        if await self.run(TIMEOUT):
            return True
        while self._pending and len(self.errors) <= scheme.m:
            await self._replied.wait()  # each request has a timeout
            self._replied = trio.Event()
        if len(self.gc_cycles) < scheme.k:
            return False
        async with trio.open_nursery() as nursery:
            for index, error in sorted(self.errors.items()):
                if not isinstance(error, StaleEpoch | DiskFull):
                    nursery.start_soon(self._store_elsewhere, index)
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
            try:
                reply, _ = await calls.call(
                    self._client.rpc,
                    self.map.address(CHUNK, node),
                    chunk_rpc.PUT,
                    self._request(index),
                    self._stripe.fragments[index],
                    timeout=TIMEOUT,
                    priority=Priority.BULK,
                    epoch=self.map.epoch,
                )
            except (StaleEpoch, DiskFull) as e:
                learn_map(self._client.get_map, e)
            except DfsError:
                self._failed.add(node)
            else:
                if (cycle := reply.cycle or 0) >= self._least:
                    cycles[host_of(node)] = cycle
            if host_of(server) in cycles or len(cycles) > 1:
                self.gc_cycles[index] = min(cycles.values())
                return

    def _is_met_with(self, more: Collection[int]) -> bool:
        return self.quorum.is_met({*self.gc_cycles, *more})

    def _full(self) -> list[int]:
        return [i for i, e in self.errors.items() if isinstance(e, DiskFull)]

    def _request(self, index: int) -> ChunkPutRequest:
        chunk_id = fragment_id(self._stripe.chunk_id, index)
        stamp = self._client.clock.time_ns()
        copy, reserve = self._client.put_flags or (None, None)
        return ChunkPutRequest(chunk_id, durable=True, stamp=stamp, copy=copy, reserve=reserve)

    def _send(self, index: int) -> None:
        client = self._client
        node = self.quorum.homes[index]
        self._pending.add(index)
        client.sent(node, self._stripe.size)  # one request keeps the whole stripe in memory
        try:
            calls.call_with_callback(
                client.rpc,
                self.map.address(CHUNK, node),
                chunk_rpc.PUT,
                self._request(index),
                self._stripe.fragments[index],
                timeout=TIMEOUT,
                on_reply=partial(self._answered, index),
                priority=Priority.BULK,
                epoch=self.map.epoch,
            )
        except Unreachable as e:  # our own endpoint is closing
            self._answered(index, e)

    def _answered(self, index: int, answer: tuple[ChunkPutReply, Buffer] | DfsError) -> None:
        node = self.quorum.homes[index]
        self._pending.discard(index)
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
        self._replied.set()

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
