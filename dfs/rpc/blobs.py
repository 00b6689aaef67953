"""The quorum client for immutable blobs, which both daemons and clients use.

A blob's name is its BLAKE3 hash, which also selects its partition and so its metadata replicas.
Blobs never change, so one verified copy is enough for a read, and writes are idempotent.

A write sends batches of blobs to all replicas at once, and returns when each blob is durable on W
of them. The other writes finish in the background, and repair fills any gaps. If too many replicas
fail, the write turns to a sloppy quorum (`dfs.cluster.stand_ins`): N nodes that are up are asked to
hold the blob until they can hand it over, and W of them are enough.

A read asks the replicas in order, and then the rest of the preference list. If a node is slow, the
next is asked as well. Replies arrive as callbacks, so neither operation starts a task. Timeouts
and hedges count from the last time that a request moved on a slow link.

N is the replication factor, and W is the write quorum. A partition's *preference list* orders the
nodes, beginning with its replicas. A *stand-in* is a node that takes a blob without being one of
its replicas. To *hold* a blob is to store it with a hint for the later handoff. Nodes are
identified by their numbers in the cluster map.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from math import inf
from typing import NamedTuple

import trio

from dfs.base.backoff import backoff
from dfs.base.clock import Clock
from dfs.base.hashing import digest, partition_of
from dfs.cluster import stand_ins
from dfs.cluster.map import METADATA, ClusterMap
from dfs.env import Buffer, Priority, Rpc, Transfer
from dfs.errors import (
    Busy,
    Corrupt,
    DeadlineExceeded,
    DfsError,
    DiskFull,
    NoQuorum,
    NotFound,
    StaleEpoch,
    UnknownMethod,
    Unreachable,
)
from dfs.rpc import calls
from dfs.rpc.budget import WriteBudget, WriteCharge
from dfs.rpc.flow.progress import SLOW_AFTER
from dfs.rpc.mapkeeper import MapKeeper
from dfs.rpc.peers import peers_of
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method
from dfs.wire.methods.blob_rpc import (
    GET,
    HOLD,
    PUT,
    BlobGetReply,
    BlobPutReply,
    BlobPutRequest,
    BlobsRequest,
)

PUT_BYTES = 8 << 20  # of blobs in one request
PUT_COUNT = 1024
GET_COUNT = 256
BULK_COUNT = 8  # blobs in a read above which its reply stays off the control connection
ATTEMPT_TIMEOUT = 2.0  # seconds for the first request to a node; each failure doubles it
BELOW_QUORUM = "below quorum"  # see `BlobClient.get_many`
HEDGE = 0.5  # seconds after which the next node is asked as well
_TRANSIENT = (Unreachable, Busy, DeadlineExceeded, StaleEpoch)
_FORGIVEN = 2  # failures of a node after which its requests still extend the deadline
_PAUSE = (0.05, 1.0)  # seconds before a node that failed is tried again: first, longest

type _Answer[ReplyT: WireTuple] = tuple[ReplyT, Buffer] | DfsError
_WriteMethod = Method[BlobPutRequest, BlobPutReply]  # `PUT` or `HOLD`


class BlobClient:
    """Writes and reads blobs; it is cheap to share and owns no connections."""

    def __init__(
        self,
        rpc: Rpc,
        get_map: Callable[[], ClusterMap],
        clock: Clock,
        *,
        inflight: WriteBudget | None = None,
    ) -> None:
        """`get_map` gives the newest known map at each call.

        `inflight` bounds the bytes of puts under way; default: bounds of this client alone.
        """
        self.inflight = inflight or WriteBudget()
        self.rpc = rpc
        self.get_map = get_map
        self.clock = clock
        self._peers = peers_of(rpc, clock)

    async def put_many(
        self, blobs: Sequence[bytes], *, timeout: float = 10.0, sloppy: bool = True
    ) -> list[bytes]:
        """Store the blobs, and return their hashes once each is durable on W nodes.

        Unless the write is `sloppy`, only replicas count.
        Raises `NoQuorum` or `DiskFull`, naming the failed nodes. Some blobs may then be stored, and
        it is safe to retry.
        """
        hashes = [digest(blob) for blob in blobs]
        if hashes:
            todo = dict(zip(hashes, blobs, strict=True))
            flight = None
            with trio.move_on_after(timeout):
                flight = await self.inflight.acquire(sum(map(len, todo.values())))
            if flight is None:
                raise Busy(
                    f"{self.inflight.used} bytes of writes have been in flight for {timeout:g} s:"
                    " the blob replicas are slow; try again"
                )
            try:
                await _Put(self, todo, timeout, flight, sloppy=sloppy).run()
            finally:
                flight.close()
        return hashes

    async def get_many(
        self, hashes: Iterable[bytes], *, timeout: float = 10.0
    ) -> dict[bytes, bytes]:
        """Fetch and verify the blobs with these hashes.

        Raises `NotFound`, with the hashes as details, if all replicas report that they lack a blob.
        Raises `NoQuorum` if a blob was not found and nodes that may have it did not reply. Its
        detail is `BELOW_QUORUM` if those nodes are too few to have acknowledged the blob.
        """
        wanted = dict.fromkeys(hashes)
        if not wanted:
            return {}
        read = _Get(self, list(wanted), timeout)
        try:
            return await read.run()
        finally:
            read.cancel_slow_requests()

    def learn(self, error: DfsError) -> bool:
        """Adopt the map in a `StaleEpoch` error; return whether it was newer."""
        keeper = self.get_map
        return isinstance(keeper, MapKeeper) and keeper.learn(error)

    def trust(self, node: int) -> None:
        """Record that the node replied."""
        self._peers.answered(METADATA, node)

    def suspect(self, node: int) -> None:
        """Record that the node failed or is slow."""
        self._peers.failed(METADATA, node)

    def avoids(self, node: int) -> bool:
        """Whether other nodes should be asked before this one."""
        return self._peers.avoids(METADATA, node)


class _SentRequest(NamedTuple):
    node: int
    sent_at: float
    transfer: Transfer

    def moved_at(self, now: float) -> float:
        """When a slow link last carried the request or its reply; `-inf` if none has."""
        if now < self.sent_at + SLOW_AFTER:
            return -inf
        at = now - self.transfer.progress().silence
        return at if at > self.sent_at + SLOW_AFTER else -inf


class _Batch:
    """The state that writes and reads share: requests, failures and one waiting task."""

    def __init__(self, client: BlobClient, timeout: float) -> None:
        self.client = client
        self.timeout = timeout
        self.deadline = client.clock.monotonic() + timeout
        self.failures: dict[int, DfsError] = {}  # the last one of each node
        self.attempts: dict[int, int] = {}  # the number of transient failures of each node
        self.retry_at: dict[int, float] = {}  # inf = never again
        self.moved_at: dict[int, float] = {}  # by node, as of the last `wait`
        self.unanswered: dict[object, _SentRequest] = {}
        self._changed = trio.Event()

    def send[RequestT: WireTuple, ReplyT: WireTuple](
        self,
        node: int,
        method: Method[RequestT, ReplyT],
        request: RequestT,
        data: Sequence[bytes],
        on_reply: Callable[[_Answer[ReplyT]], None],
        priority: Priority = Priority.NORMAL,
    ) -> None:
        """Request something of a node; whatever comes back wakes the waiting task."""
        client = self.client
        cluster = client.get_map()
        # A lost message must not cost the whole deadline, a slow node must get the time it needs.
        timeout = ATTEMPT_TIMEOUT * 2.0 ** min(self.attempts.get(node, 0), 10)

        key = object()
        now = client.clock.monotonic()

        def receive(answer: _Answer[ReplyT]) -> None:
            self.unanswered.pop(key, None)
            if not isinstance(answer, DfsError):
                client.trust(node)
            elif not (method == HOLD and isinstance(answer, UnknownMethod)):
                self.failed(node, answer)
            on_reply(answer)
            self._changed.set()

        transfer = calls.call_with_callback(
            client.rpc,
            cluster.address(METADATA, node),
            method,
            request,
            data,
            timeout=max(min(timeout, self.deadline - now), 0.001),
            on_reply=receive,
            priority=priority,
            epoch=cluster.epoch,
        )
        self.unanswered[key] = _SentRequest(node, now, transfer)

    def replicas(self, name: bytes) -> tuple[int, ...]:
        """All replicas of a blob, including the old ones during a transition."""
        return tuple(dict.fromkeys(node for row in self.sets(name) for node in row))

    def sets(self, name: bytes) -> tuple[tuple[int, ...], ...]:
        """The replica sets in each of which a blob needs W copies."""
        return self.client.get_map().write_sets(METADATA, partition_of(name))

    def failed(self, node: int, error: DfsError) -> None:
        """Note a node's failure and when to try it again."""
        if self.client.learn(error):
            return  # the map was too old: ask those of the new one at once
        self.failures[node] = error
        if not isinstance(error, _TRANSIENT):
            self.retry_at[node] = inf
            return
        if isinstance(error, Unreachable | DeadlineExceeded):
            self.client.suspect(node)
        attempt = self.attempts.get(node, 0)
        self.attempts[node] = attempt + 1
        wait = backoff(attempt, *_PAUSE)
        self.retry_at[node] = self.client.clock.monotonic() + wait

    async def wait(self, until: float) -> None:
        """Until something is answered or the clock says `until` or the deadline."""
        seconds = min(until, self.deadline) - self.client.clock.monotonic()
        with trio.move_on_after(max(seconds, 0.0)):
            await self._changed.wait()
        self._changed = trio.Event()
        for request in self.unanswered.values():
            node = request.node
            moved_at = request.moved_at(self.client.clock.monotonic())
            self.moved_at[node] = max(moved_at, self.moved_at.get(node, -inf))
            # Requests to a node that keeps failing move too, and must not wait forever.
            if moved_at > -inf and self.attempts.get(node, 0) <= _FORGIVEN:
                self.deadline = max(self.deadline, moved_at + self.timeout)

    def reasons(self, nodes: Iterable[int]) -> str:
        """One clause per node, for messages."""
        name = self.client.get_map().name_of
        return "; ".join(f"{name(n)}: {self.failures.get(n) or 'no answer'}" for n in sorted(nodes))


class _Put(_Batch):
    """One `put_many`."""

    def __init__(
        self,
        client: BlobClient,
        blobs: dict[bytes, bytes],
        timeout: float,
        flight: WriteCharge,
        *,
        sloppy: bool,
    ) -> None:
        super().__init__(client, timeout)
        self.flight = flight  # charged until the last copy ended, not only W of them
        self.count = len(blobs)
        self.sloppy = sloppy
        self.todo = blobs  # blobs that have no quorum yet
        # By method and name: the nodes that have acknowledged, and those that have yet to answer.
        self.stored: dict[tuple[_WriteMethod, bytes], set[int]] = defaultdict(set)
        self.asked: dict[tuple[_WriteMethod, bytes], set[int]] = defaultdict(set)
        self.without_hints: set[int] = set()  # COMPAT(0.3): its nodes count only as replicas

    async def run(self) -> None:
        clock = self.client.clock
        while self.todo:
            now = clock.monotonic()
            if now >= self.deadline:
                raise self.error()
            for method, node, group in self.groups(now):
                if self.has_room(node, group, now):
                    self.put(method, node, group)
            if any(self.hopeless(name) for name in self.todo):
                raise self.error()
            later = min((t for t in self.retry_at.values() if t > now), default=inf)
            await self.wait(later)

    def troubled(self, node: int) -> bool:
        """Whether the node has failed, in this write or shortly before."""
        failure = self.failures.get(node)
        return not isinstance(failure, StaleEpoch | None) or self.client.avoids(node)

    def candidates(self, name: bytes) -> list[int]:
        """The nodes that hold the blob, or may still do so."""
        if not self.sloppy:
            return []
        return [
            node
            for node in stand_ins.candidates(self.client.get_map(), partition_of(name))
            if node in self.stored[HOLD, name]
            or (node not in self.without_hints and self.retry_at.get(node, 0) < inf)
        ]

    def holders(self, name: bytes) -> Sequence[int]:
        """The nodes that should hold the blob; none while its replicas can form a quorum."""
        cluster = self.client.get_map()
        partition = partition_of(name)
        stored = self.stored[PUT, name]
        held = self.stored[HOLD, name]
        good = [node for node in self.replicas(name) if node in stored or not self.troubled(node)]
        if stand_ins.replicas_suffice(cluster, partition, good):
            return ()
        able = self.candidates(name)
        good = [node for node in able if node in held or not self.troubled(node)]
        # Prefer N nodes without recent failures. If they are not enough, ask all candidates.
        for nodes in (stand_ins.choose_holders(cluster, partition, good), able):
            if stand_ins.holders_suffice(cluster, partition, nodes):
                return nodes
        return ()

    def groups(self, now: float) -> Iterator[tuple[_WriteMethod, int, list[bytes]]]:
        """(method, node, names) of the requests to make now."""
        wanted: dict[tuple[_WriteMethod, int], list[bytes]] = {}
        for name in self.todo:
            for method, nodes in ((PUT, self.replicas(name)), (HOLD, self.holders(name))):
                done = self.stored[method, name]
                asked = self.asked[method, name]
                for node in nodes:
                    if node not in done and node not in asked and self.retry_at.get(node, 0) <= now:
                        wanted.setdefault((method, node), []).append(name)
        for (method, node), names in wanted.items():
            group: list[bytes] = []
            size = 0
            for name in names:
                length = len(self.todo[name])
                if group and (size + length > PUT_BYTES or len(group) == PUT_COUNT):
                    yield method, node, group
                    group = []
                    size = 0
                group.append(name)
                size += length
            yield method, node, group

    def has_room(self, node: int, names: list[bytes], now: float) -> bool:
        """Whether the write budget allows sending these blobs to the node; if not, plan a retry."""
        inflight = self.client.inflight
        if inflight.has_room(node, sum(len(self.todo[name]) for name in names), now):
            return True
        if inflight.slow(node, now):
            self.failed(node, Busy("accepts writes too slowly: too many bytes are queued for it"))
        else:
            self.retry_at[node] = now + _PAUSE[0]
        return False

    def put(self, method: _WriteMethod, node: int, names: list[bytes]) -> None:
        blobs = [self.todo[name] for name in names]
        size = sum(map(len, blobs))
        for name in names:
            self.asked[method, name].add(node)

        def answered(answer: _Answer[BlobPutReply]) -> None:
            self.flight.ended(node, size)
            for name in names:
                self.asked[method, name].discard(node)
            if isinstance(answer, UnknownMethod):
                self.without_hints.add(node)
            if isinstance(answer, DfsError):
                return
            reply, _ = answer
            if reply.durable_count != len(names):
                self.failed(node, NoQuorum(f"stored {tuple(reply)!r} of {len(names)} blobs"))
                return
            suffice = stand_ins.replicas_suffice if method == PUT else stand_ins.holders_suffice
            for name in names:
                nodes = self.stored[method, name]
                nodes.add(node)
                if name in self.todo and suffice(self.client.get_map(), partition_of(name), nodes):
                    del self.todo[name]

        request = BlobPutRequest(blobs=tuple(zip(names, map(len, blobs), strict=True)))
        self.flight.send(node, size)
        self.send(node, method, request, blobs, answered)

    def hopeless(self, name: bytes) -> bool:
        """Whether so many nodes failed permanently that every quorum is out of reach."""
        cluster = self.client.get_map()
        partition = partition_of(name)
        stored = self.stored[PUT, name]
        able = [x for x in self.replicas(name) if x in stored or self.retry_at.get(x, 0) < inf]
        return not (
            stand_ins.replicas_suffice(cluster, partition, able)
            or stand_ins.holders_suffice(cluster, partition, self.candidates(name))
        )

    def error(self) -> DfsError:
        failed = set(self.failures)
        for name in self.todo:
            failed.update(set(self.replicas(name)) - self.stored[PUT, name])
            failed.update(self.asked[HOLD, name])
        why = self.reasons(failed)
        if self.without_hints:
            older = ", ".join(map(self.client.get_map().name_of, sorted(self.without_hints)))
            why += f"; {older} cannot stand in before an upgrade"
        full = any(isinstance(e, DiskFull) for e in self.failures.values())
        text = (
            f"{len(self.todo)} of {self.count} blobs are on fewer than {self.client.get_map().w} of"
            f" their replicas after {self.timeout:g} s: {why}"
        )
        return DiskFull(text) if full else NoQuorum(text)


class _Get(_Batch):
    """One `get_many`."""

    def __init__(self, client: BlobClient, names: list[bytes], timeout: float) -> None:
        super().__init__(client, timeout)
        self.found: dict[bytes, bytes] = {}
        self.todo = dict.fromkeys(names, 0.0)  # name -> when to ask one more node
        self.asked: dict[bytes, set[int]] = {h: set() for h in names}  # answer outstanding
        self.absent: dict[bytes, set[int]] = {h: set() for h in names}  # nodes that lack it
        # The blobs that a node other than a replica has lacked. That node may have handed the blob
        # over after the replicas answered, so `recheck` has the replicas asked again.
        self.moved: set[bytes] = set()
        self.epoch = client.get_map().epoch

    async def run(self) -> dict[bytes, bytes]:
        clock = self.client.clock
        while self.todo:
            now = clock.monotonic()
            self.follow_map()
            groups: dict[int, list[bytes]] = {}
            for name, due in list(self.todo.items()):
                if self.asked[name]:
                    moved_at = max(self.moved_at.get(node, -inf) for node in self.asked[name])
                    self.todo[name] = max(due, moved_at + HEDGE)
                    if now < self.todo[name]:
                        continue
                node = self.next_node(name, now)
                if node is None and self.recheck(name):
                    node = self.next_node(name, now)
                if node is not None:
                    groups.setdefault(node, []).append(name)
                    self.todo[name] = now + HEDGE
                else:
                    self.check(name)
                    self.todo[name] = now  # A node that hangs must not delay retries of others.
            for node, names in groups.items():
                for start in range(0, len(names), GET_COUNT):
                    self.get(node, names[start : start + GET_COUNT])
            if now >= self.deadline:
                raise self.error()
            times = [t for t in (*self.todo.values(), *self.retry_at.values()) if t > now]
            await self.wait(min(times, default=inf))
        return self.found

    def nodes(self, name: bytes) -> dict[int, None]:
        """The nodes that may be asked for a blob, in order."""
        cluster = self.client.get_map()
        return dict.fromkeys(cluster.preference(METADATA, partition_of(name)))

    def follow_map(self) -> None:
        """Forget which nodes lacked the blobs if the map has changed, because blobs move then."""
        if self.epoch != (epoch := self.client.get_map().epoch):
            self.epoch = epoch
            for nodes in self.absent.values():
                nodes.clear()

    def suspects(self, name: bytes) -> set[int]:
        """The nodes that have not answered, and without which the blob cannot be called lost."""
        silent = self.nodes(name).keys() - self.absent[name]
        if stand_ins.may_hide(self.client.get_map(), partition_of(name), silent):
            return silent
        return silent.intersection(self.replicas(name))

    def recheck(self, name: bytes) -> bool:
        """Plan to ask the replicas again if a stand-in may have handed the blob over meanwhile."""
        if name not in self.moved or not self.asked[name].isdisjoint(self.replicas(name)):
            return False  # An answer that is on its way may be older than the handoff.
        self.moved.remove(name)
        self.absent[name].difference_update(self.replicas(name))
        return True

    def next_node(self, name: bytes, now: float) -> int | None:
        """The best node that may be asked now; those that failed lately come last."""
        asked = self.asked[name]
        absent = self.absent[name]
        avoids = self.client.avoids
        # The replicas also lead the full preference list, which is slower to compute.
        for node in self.client.get_map().replicas(METADATA, partition_of(name)):
            if node in asked or node in absent or self.retry_at.get(node, 0) > now:
                continue
            if not avoids(node):
                return node
        slow: int | None = None
        for node in self.nodes(name):
            if node in asked or node in absent or self.retry_at.get(node, 0) > now:
                continue
            if not avoids(node):
                return node
            if slow is None:
                slow = node
        return slow

    def get(self, node: int, names: list[bytes]) -> None:
        for name in names:
            if self.asked[name]:  # those asked before are slow
                for other in self.asked[name]:
                    self.client.suspect(other)
            self.asked[name].add(node)

        def answered(answer: _Answer[BlobGetReply]) -> None:
            for name in names:
                self.asked[name].discard(node)
                if name in self.todo:
                    # If the blob is still missing, ask the next node at once.
                    self.todo[name] = 0.0
            if not isinstance(answer, DfsError):
                self.take(node, names, *answer)

        priority = Priority.BULK if len(names) > BULK_COUNT else Priority.NORMAL
        self.send(node, GET, BlobsRequest(hashes=tuple(names)), (), answered, priority)

    def cancel_slow_requests(self) -> None:
        """Free the link of unwanted replies. A silent request goes on, and tests its node."""
        for request in self.unanswered.values():
            if request.moved_at(self.client.clock.monotonic()) > -inf:
                request.transfer.cancel()

    def take(self, node: int, names: list[bytes], reply: BlobGetReply, data: Buffer) -> None:
        """Verify and keep what a node sent."""
        lengths = reply.lengths
        if len(lengths) != len(names) or sum(n for n in lengths if n > 0) != len(data):
            self.failed(node, Corrupt("the answer's lengths do not match its data"))
            return
        at = 0
        view = memoryview(data)
        for name, length in zip(names, lengths, strict=True):
            if length < 0:  # The node does not have this blob.
                self.absent[name].add(node)
                if node not in self.replicas(name):
                    self.moved.add(name)
                continue
            blob = bytes(view[at : at + length])
            at += length
            if digest(blob) != name:
                self.absent[name].add(node)
                self.failures[node] = Corrupt(f"sent wrong contents for blob {name.hex()}")
            elif self.todo.pop(name, None) is not None:
                self.found[name] = blob

    def is_lost(self, name: bytes) -> bool:
        """Whether the search for the blob is over, and its absence is proven."""
        silent = self.nodes(name).keys() - self.absent[name]
        return silent <= self.failures.keys() and name not in self.moved and not self.suspects(name)

    def is_below_quorum(self, name: bytes) -> bool:
        """Whether so many nodes lack the blob that an acknowledged copy must have been removed."""
        if name in self.moved or any(isinstance(e, Corrupt) for e in self.failures.values()):
            return False
        silent = self.nodes(name).keys() - self.absent[name]
        return not stand_ins.may_hide(self.client.get_map(), partition_of(name), silent)

    def check(self, name: bytes) -> None:
        """After all nodes were asked, raise if the blob is provably lost or no retry remains."""
        if self.is_lost(name):
            lost = [n for n in self.todo if self.is_lost(n)]
            corrupt = {n for n, e in self.failures.items() if isinstance(e, Corrupt)}
            shown = ", ".join(n.hex()[:16] for n in lost[:3])
            text = f"{len(lost)} blobs are on none of their replicas, e.g. {shown}"
            if corrupt:
                raise Corrupt(f"{text}; {self.reasons(corrupt)}", *lost)
            raise NotFound(text, *lost)
        if not self.asked[name] and not any(
            self.retry_at.get(n, 0) < inf for n in self.nodes(name).keys() - self.absent[name]
        ):
            raise self.error()

    def error(self) -> DfsError:
        failed = set(self.failures)
        for name in self.todo:
            failed.update(self.suspects(name))
        return NoQuorum(
            f"{len(self.todo)} of {len(self.asked)} blobs were not found within "
            f"{self.timeout:g} s: {self.reasons(failed)}",
            *([BELOW_QUORUM] if all(map(self.is_below_quorum, self.todo)) else []),
        )
