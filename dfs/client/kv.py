"""The client of the cluster's key-value store. Any metadata node can coordinate a request.

A key can have several values that were written concurrently, called *siblings*. `get` returns all
of them together with a *context*. A `put` with that context replaces exactly the values that were
read. A `put` without a context reads the key first, and replaces those values. With `context=BLIND`
it replaces nothing.

    async with dfs.connect("cluster.json") as keys:
        await keys.put(b"colour", b"blue")
        entry = await keys.get(b"colour")  # entry.values == (b"blue",)
        await keys.put(b"colour", b"green", context=entry.context)

Each call chooses its consistency through `Options`. The design follows DeCandia et al., "Dynamo"
(SOSP 2007), with the dotted version vectors of Almeida et al. (2014).
"""

import contextlib
import math
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple, TypedDict, Unpack

import trio

from dfs.base.backoff import backoff
from dfs.base.buffers import immutable
from dfs.base.codec import Buffer
from dfs.base.hashing import digest, partition_of
from dfs.base.ids import USER_SPACE
from dfs.client.cluster.zones import ClientZone
from dfs.client.connect import Cluster
from dfs.client.kv_contexts import seal, unseal
from dfs.cluster.keyspaces import LEVELS, LOCAL_QUORUM, Keyspace
from dfs.cluster.map import METADATA
from dfs.errors import (
    Busy,
    DeadlineExceeded,
    DfsError,
    DiskFull,
    Forbidden,
    InvalidArgument,
    NoQuorum,
    NotHome,
    QuotaExceeded,
    StaleEpoch,
    TooManySiblings,
    UnknownMethod,
    Unreachable,
    WrongKeyspace,
)
from dfs.rpc import calls
from dfs.rpc.cluster_keys import ANY_REPLICA
from dfs.rpc.flow.slow_requests import slow_requests_of
from dfs.rpc.peers import peers_of
from dfs.rpc.transport import REFUSED
from dfs.system.forkguard import ForkGuard
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method
from dfs.wire.methods import kv_rpc
from dfs.wire.methods.kv_rpc import (
    NO_OPTIONS,
    KeyPrefixRequest,
    KvGetReply,
    KvGetRequest,
    KvPutReply,
    KvPutRequest,
    KvRequestOptions,
    KvScanRequest,
)

MAX_KEY = 1024  # bytes
MAX_VALUE = 1 << 20
BLIND = b""  # a context that has seen nothing
TIMEOUT = 10.0  # seconds for a whole operation, unless a slow link carries its data
ATTEMPT_TIMEOUT = 1.5  # seconds to wait for the first coordinator before asking another
SEARCH_AFTER = 2  # unresponsive nodes after which a call suspects a network partition
SPLIT_MEMORY = 30.0  # seconds for which the nodes that answered such a call then come first
SEARCH_TIMEOUT = 0.3  # seconds that each further node then gets at least
QUORUM_SHARE = 0.25  # of the timeout, after which `get_or_stale` settles for one replica
OLD_NODE_MEMORY = 60.0  # seconds for which a node that has refused the option `zone` gets none
PAGE = 500  # keys of a scan fetched at once
_EXPIRIES: Final = 3  # the positions of the optional fields of a `ScanItem`
_CALLS: Final = 4
_ELSEWHERE = (Unreachable, DeadlineExceeded, Busy, NotHome, StaleEpoch)
_REFUSALS = (InvalidArgument, Forbidden, TooManySiblings, WrongKeyspace)  # Nothing was written.


class Options(TypedDict, total=False):
    """The consistency options of a call. Explicit numbers override the level.

    - `level`: "one", "quorum", "all", "local-quorum" or "each-zone". "local-quorum" is a majority
      of the replicas in the client's `zone`, or of all replicas if that zone has none.
    - `n`: the number of replicas that take part.
    - `r`, `w`: the replies that a read needs, and the durable copies that a write needs.
    - `pr`, `pw`: how many of those must be the key's own replicas and not fallback nodes.
    - `eventual`: allow `r + w <= n`, and do not wait for read repair.
    """

    level: str
    n: int
    r: int
    w: int
    pr: int
    pw: int
    eventual: bool


class EntryInfo(kv_rpc.KvReplyInfo, total=False):
    """The keys that `Entry.info` can have: those that the coordinator reports, and these."""

    type: str
    version: str


_NO_INFO: EntryInfo = {}  # It serves the same purpose as `NO_OPTIONS`.


class Entry(NamedTuple):
    """The state of a key.

    - `values`: the siblings, newest first. Concurrent writes of one value are equal siblings.
      It is empty if the key is absent or deleted.
    - `context`: pass it to the `put` or `delete` that replaces these values. It is valid only for
      this key.
    - `info`: diagnostic details on the nodes that took part.
    """

    key: bytes
    values: tuple[bytes, ...]
    context: bytes
    info: EntryInfo

    @property
    def value(self) -> bytes | None:
        """The newest value, or None if the key has no value."""
        return self.values[0] if self.values else None

    @property
    def type(self) -> str:
        """The type of the key's keyspace, or "" for a plain key."""
        return self.info.get("type", "")

    @property
    def expires(self) -> tuple[float | None, ...]:
        """When each value expires, in seconds since 1970, or None if it does not."""
        times = self.info.get("expires") or (0,) * len(self.values)
        return tuple(time / 1e6 if time else None for time in times)

    @property
    def version(self) -> str:
        """The version of a strict key, for `if_version`. It is "" for an absent or other key."""
        return self.info.get("version", "")


@dataclass(slots=True)
class KvCall[RequestT: WireTuple, ReplyT: WireTuple]:
    """A request that is sent until it has a final answer."""

    method: Method[RequestT, ReplyT]
    args: RequestT
    deadline: float  # monotonic seconds
    attempts: int = 0  # not counting those that a full coordinator has refused
    unsent: int = 0  # attempts whose connection was refused
    skipped: int = 0  # coordinators to pass over at first


def partition_of_key(key: bytes, space: int = USER_SPACE) -> int:
    """Return the partition that stores a key."""
    return partition_of(digest(bytes([space]) + key))


def as_bytes(data: Buffer, what: str) -> bytes:
    """The bytes of a buffer, independent of the caller's memory; raises `InvalidArgument`."""
    try:
        return bytes(immutable(data))
    except TypeError:
        raise InvalidArgument(f"the {what} must be bytes, not {type(data).__name__}") from None


def checked_key(key: Buffer, options: Options) -> bytes:
    """Return the key as bytes; raises `InvalidArgument` for a wrong key or level."""
    name = as_bytes(key, "key")
    if not 0 < len(name) <= MAX_KEY:
        raise InvalidArgument(f"a key must have 1 to {MAX_KEY} bytes, not {len(name)}")
    check_level(options)
    return name


def checked_value(key: bytes, value: Buffer) -> bytes:
    """Return the value as bytes; raises `InvalidArgument` if it is too large."""
    value = as_bytes(value, "value")
    if len(value) > MAX_VALUE:
        raise InvalidArgument(
            f"the value of {key!r:.60} has {len(value)} bytes, but the limit for a KV entry is"
            f" {MAX_VALUE}: store large data in a volume"
        )
    return value


def check_level(options: Options) -> None:
    """Raise `InvalidArgument` for an unknown level."""
    level = options.get("level")
    if level is not None and level not in LEVELS:
        raise InvalidArgument(
            f"unknown consistency level {level!r}; the levels are {', '.join(LEVELS)}"
        )


def _may_be_local(options: KvRequestOptions) -> bool:
    """Whether a request has the level `local-quorum`, or that of a keyspace, which can change."""
    level = options.get("level")
    return level == LOCAL_QUORUM or (level is None and "keyspace" in options)


class KV:
    """A client for plain keys, and for the cluster's own. Applications get a `KeyStore`."""

    def __init__(
        self, cluster: Cluster, *, space: int = USER_SPACE, timeout: float = TIMEOUT, zone: str = ""
    ) -> None:
        """Use the connections of `cluster`. A call ends within `timeout` s, unless data moves.

        `zone` is as in `dfs.connect`, but does not default to the environment.
        """
        self._guard = ForkGuard()
        self._cluster = cluster
        self._space = space
        self._zone = ClientZone(cluster, zone)
        self._timeout = timeout
        self._peers = peers_of(cluster.rpc, cluster.clock)
        self._slow_requests = slow_requests_of(cluster.rpc)
        self._split_until = -math.inf  # monotonic seconds
        self._epoch = -1  # of the map from which `_orders` was computed
        self._orders: dict[int, tuple[int, ...]] = {}  # partition -> coordinators, replicas first
        self._without_zones: dict[int, float] = {}  # COMPAT(0.4): node -> when to ask it again

    @property
    def zone(self) -> str:
        """The client's zone, or "" if it is in none."""
        return self._zone.name

    async def get(self, key: bytes, **options: Unpack[Options]) -> Entry:
        """Read a key. Raises `NoQuorum`, `Unreachable` or `InvalidArgument`."""
        return await self._get(checked_key(key, options), {**NO_OPTIONS, **options})

    async def _get(self, key: bytes, options: KvRequestOptions) -> Entry:
        reply = await self._read(key, options, self._deadline())
        return self._entry(key, reply.values, reply.context, {**_NO_INFO, **reply.info})

    def _entry(
        self, key: bytes, values: tuple[bytes, ...], context: bytes, info: EntryInfo
    ) -> Entry:
        """Equal values are attempts of one call, unless the node lists their `calls`.

        The cluster's own records are states, so equal ones are no conflict.
        """
        writes = info.pop("calls", ())
        if not writes or self._space != USER_SPACE:
            return Entry(key, tuple(dict.fromkeys(values)), seal(key, context), info)
        if "expires" in info:
            info["expires"] = tuple(expires for _, expires in writes)
        return Entry(key, tuple(values[at] for at, _ in writes), seal(key, context), info)

    async def get_or_stale(self, key: bytes) -> Entry:
        """Read a key by quorum, or else from any one replica, which may lack recent writes."""
        return await self._or_stale(lambda kv, options: kv.get(key, **options))

    async def scan_or_stale(self, prefix: bytes) -> list[Entry]:
        """Return the entries of a `scan` by quorum, or else from one replica of each partition."""

        async def scan(kv: KV, options: Options) -> list[Entry]:
            return [entry async for entry in kv.scan(prefix, **options)]

        return await self._or_stale(scan)

    async def _or_stale[T](self, read: Callable[[KV, Options], Awaitable[T]]) -> T:
        self._guard.check()
        share = QUORUM_SHARE * self._timeout
        try:
            return await read(KV(self._cluster, space=self._space, timeout=share), {})
        except (NoQuorum, *_ELSEWHERE):
            rest = KV(self._cluster, space=self._space, timeout=self._timeout - share)
            return await read(rest, ANY_REPLICA)

    async def put(
        self,
        key: bytes,
        value: bytes,
        *,
        context: bytes | None = None,
        **options: Unpack[Options],
    ) -> Entry:
        """Write a value. The returned entry has the new context and no values.

        That context covers this value, but no concurrent value of another writer. The call is one
        write, even if the client has to send it to several nodes.

        Raises the errors of `get`, `TooManySiblings` or `DiskFull`. After `NoQuorum` the outcome is
        unknown, and the value may still appear later. Repeat the write with the same context, or
        read the key.
        """
        return await self._write(key, checked_value(key, value), context, {**NO_OPTIONS, **options})

    async def delete(
        self, key: bytes, *, context: bytes | None = None, **options: Unpack[Options]
    ) -> Entry:
        """Delete the values that `context` covers (default: those that a read returns now).

        The result and the errors are those of `put`.
        """
        return await self._write(key, None, context, {**NO_OPTIONS, **options})

    async def scan(self, prefix: bytes = b"", **options: Unpack[Options]) -> AsyncGenerator[Entry]:
        """Yield the entries whose keys start with `prefix`, in hash order and not in key order.

        A key that exists during the whole scan is returned exactly once.
        """
        prefix = as_bytes(prefix, "prefix")
        cursor = b""
        while True:
            entries, cursor = await self._page(prefix, cursor, PAGE, {**NO_OPTIONS, **options})
            for entry in entries:
                yield entry
            if not cursor:
                return

    async def list_keyspaces(
        self, prefix: bytes = b""
    ) -> tuple[list[tuple[Keyspace, tuple[int, int] | None]], int]:
        """The reply to `kv.keyspaces`. `KeyStore.keyspaces` is the method for programs."""
        try:
            reply = await self._call(
                KvCall(kv_rpc.KEYSPACES, KeyPrefixRequest(prefix), self._deadline())
            )
        except UnknownMethod:  # COMPAT(0.3): no keyspace can exist beside such a node
            return [], 0
        listed = [(Keyspace.from_record(record), usage) for record, usage in reply.keyspaces]
        return listed, reply.time

    async def _page(
        self,
        prefix: bytes,
        cursor: bytes,
        limit: int,
        options: KvRequestOptions,
        group: bytes = b"",
    ) -> tuple[list[Entry], bytes]:
        request = KvScanRequest(
            self._space, prefix=prefix, cursor=cursor, limit=limit, options=options
        )
        page = await self._call(KvCall(kv_rpc.SCAN, request, self._deadline()), group)
        entries = []
        for item in page.items:
            key, values, context = item[:_EXPIRIES]
            info: EntryInfo = {}
            if len(item) > _EXPIRIES:
                info["expires"] = item[_EXPIRIES]
            if len(item) > _CALLS:
                info["calls"] = item[_CALLS]
            entry = self._entry(key, values, context, info)
            # COMPAT(0.3): its clients accept no `calls` in the item of a plain key.
            if len(entry.values) < len(values) and self._space == USER_SPACE:
                entry = await self._get(key, options)
            entries += [entry] if entry.values else []
        return entries, page.cursor

    def _deadline(self) -> float:
        self._guard.check()
        return self._cluster.clock.monotonic() + self._timeout

    async def _read(self, key: bytes, options: KvRequestOptions, deadline: float) -> KvGetReply:
        request = KvGetRequest(self._space, key=key, options=options)
        return await self._call(KvCall(kv_rpc.GET, request, deadline), key)

    async def _write(
        self, key: bytes, value: bytes | None, context: bytes | None, options: KvRequestOptions
    ) -> Entry:
        key = checked_key(key, options)
        deadline = self._deadline()
        call = await self._prepare(key, value, context, options, deadline)
        refusals = 0
        while True:
            try:
                reply = await self._call(call, key)
                break
            except DfsError as e:
                e.outcome_unknown = call.attempts - call.unsent > isinstance(e, _REFUSALS)
                if context is not None or not isinstance(e, TooManySiblings):
                    raise
                await self._pause(refusals, deadline)
                if self._cluster.clock.monotonic() >= deadline:
                    raise
            refusals += 1
            if call.attempts == 1:  # Nothing was written, so the call can begin again.
                call = await self._prepare(key, value, None, options, deadline)
        new = reply.context
        # COMPAT(0.3): its nodes return a context that covers siblings that the caller has not seen.
        if reply.siblings > (value is not None) and "siblings" not in reply.info:
            new = call.args.context or BLIND
        return Entry(key, (), seal(key, new), {**_NO_INFO, **reply.info})

    async def _prepare(
        self,
        key: bytes,
        value: bytes | None,
        context: bytes | None,
        options: KvRequestOptions,
        deadline: float,
    ) -> KvCall[KvPutRequest, KvPutReply]:
        """Fix the ID and the context that all attempts of a write carry.

        A coordinator must not read the context itself. It may stand still until the call is over,
        and would then supersede later writes.
        """
        if context is None:
            reports = self._slow_requests.reports
            # The write replaces what is read, so it needs no read repair, which full disks refuse.
            current = await self._read(key, {**options, "eventual": True}, deadline)
            seen = current.context
            if self._slow_requests.reports != reports:  # The link has used up the time.
                deadline = self._deadline()
        else:
            seen = unseal(key, as_bytes(context, "context"))
        call_id = self._cluster.random.getrandbits(128).to_bytes(16, "big")
        request = KvPutRequest(
            self._space, key=key, value=value, context=seen, options={**options, "request": call_id}
        )
        return KvCall(kv_rpc.PUT, request, deadline)

    async def _call[
        KvRequestT: (KvGetRequest, KvPutRequest, KvScanRequest, KeyPrefixRequest),
        ReplyT: WireTuple,
    ](self, call: KvCall[KvRequestT, ReplyT], key: bytes = b"") -> ReplyT:
        """Try the nodes, the replicas of `key` first, until a final answer or the deadline."""
        clock = self._cluster.clock
        now = clock.monotonic()
        deadline = call.deadline
        partition = partition_of_key(self._placed_by(key), self._space)
        attempt = 0
        tried = call.skipped
        without: set[int] = set()  # nodes that lack a quorum or disk space; others may succeed
        silent: Counter[int] = Counter()  # the unanswered attempts of this call, by node
        error: DfsError | None = None
        while True:
            # the map may change between attempts
            order = self._order(self._coordinators(partition) if key else self._everybody())
            left = deadline - now
            if not order:
                raise error or Unreachable("the cluster map names no metadata node")
            if left <= 0:
                raise error or DeadlineExceeded(
                    f"{call.method.name} did not finish within {self._timeout:g} s: try again"
                )
            # the timeout doubles only after every node has been tried
            limit = backoff(attempt // len(order), ATTEMPT_TIMEOUT, left)
            if len(silent) >= SEARCH_AFTER:
                # The few nodes on this side must get a turn. The call outlasts the time for which a
                # node is avoided, so the usual order would return to the first nodes for ever.
                order = sorted(order, key=partial(self._peers.failed_at, METADATA))
                if (untried := len(order) - attempt) > 1:
                    limit = min(limit, max(SEARCH_TIMEOUT, left / (2 * untried)))
            if silent:
                # Concurrent calls can keep every node marked as unresponsive, even one that has
                # this key. Each node therefore gets its turn before a silent one gets another.
                order = sorted(order, key=silent.__getitem__)
            node = order[tried % len(order)]
            is_reordered = self._peers or self._cluster.clock.monotonic() < self._split_until
            if key and is_reordered and not attempt and not tried:
                node = self._needed_replica(call, partition, order) or node
            try:
                return await self._send(node, call, limit)
            except (NoQuorum, DiskFull) as e:
                if isinstance(e, DiskFull) and not e.details:  # Nothing was written.
                    call.attempts -= 1
                error = error if isinstance(error, NoQuorum) and isinstance(e, DiskFull) else e
                tried += 1
                without.add(node)
                # All nodes share a quota, but another one may have the value that a delete frees.
                is_delete = isinstance(call.args, KvPutRequest) and call.args.value is None
                is_final = isinstance(e, QuotaExceeded) and not is_delete
                if isinstance(error, DiskFull) and self._space == USER_SPACE:  # Spare the wait.
                    is_final |= all(n in without or self._peers.avoids(METADATA, n) for n in order)
                if is_final or without.issuperset(order):
                    raise
            except _ELSEWHERE as e:
                # A node's own reason says more than the silence of another one.
                if not isinstance(error, NoQuorum | DiskFull):
                    is_silence = isinstance(e, Unreachable | DeadlineExceeded)
                    error = error if isinstance(error, Busy) and is_silence else e
                tried += 1
                call.unsent += isinstance(e, Unreachable) and REFUSED in e.details
                if isinstance(e, StaleEpoch):
                    await self._cluster.refresh_map(self._cluster.get_map().address(METADATA, node))
                elif self._note_failure(node, e):
                    silent[node] += 1
                    if len(silent) > SEARCH_AFTER:  # Later calls must not repeat the search.
                        self._split_until = clock.monotonic() + SPLIT_MEMORY
                    tried = 0  # it is the last of the new order
            attempt += 1
            if attempt >= len(order):
                await self._pause(attempt, deadline)
            now = clock.monotonic()

    def _placed_by(self, key: bytes) -> bytes:
        """See `Keyspace.placed_by`. It only selects a coordinator, because nodes place the keys."""
        return key

    def _needed_replica[
        KvRequestT: (KvGetRequest, KvPutRequest, KvScanRequest, KeyPrefixRequest),
        ReplyT: WireTuple,
    ](self, call: KvCall[KvRequestT, ReplyT], partition: int, order: Sequence[int]) -> int | None:
        """The first replica in the client's zone, if the call has the level `local-quorum`.

        In a zone that is cut off, a node seems unresponsive after any call that needed other zones.
        Trying it last would make this call wait for the nodes that are really out of reach.
        """
        if isinstance(call.args, KeyPrefixRequest) or not self._is_local(call.args.options):
            return None
        replicas = self._cluster.get_map().read_replicas(METADATA, partition)
        return next((node for node in self._zone.among(order) if node in replicas), None)

    def _is_local(self, options: KvRequestOptions) -> bool:
        """Whether a request has the level `local-quorum`, as far as the client knows."""
        level = options.get("level")
        if level is None and "keyspace" in options:
            level = self._default_level(options)
        return level == LOCAL_QUORUM

    def _note_failure(self, node: int, error: DfsError) -> bool:
        """Try the node last for a while if it was unresponsive, and return whether it was."""
        if unresponsive := isinstance(error, Unreachable | DeadlineExceeded):
            self._peers.failed(METADATA, node)
        return unresponsive

    async def _pause(self, failures: int, deadline: float) -> None:
        pause = backoff(failures, 0.02, 0.5)
        left = max(0.0, deadline - self._cluster.clock.monotonic())
        await trio.sleep(min(left, pause * self._cluster.random.uniform(0.5, 1.0)))

    async def _send[
        KvRequestT: (KvGetRequest, KvPutRequest, KvScanRequest, KeyPrefixRequest),
        ReplyT: WireTuple,
    ](self, node: int, call: KvCall[KvRequestT, ReplyT], timeout: float) -> ReplyT:
        call.attempts += 1
        if isinstance(call.args, KvPutRequest) and call.attempts - call.unsent > 1:
            resent = call.args._replace(options={**call.args.options, "resent": True})
            # COMPAT(0.3): its nodes refuse the option. Any other invalid argument is refused again.
            with contextlib.suppress(InvalidArgument):
                return await self._attempt(node, call.method, resent, timeout)
        return await self._attempt(node, call.method, call.args, timeout)

    async def _attempt[
        KvRequestT: (KvGetRequest, KvPutRequest, KvScanRequest, KeyPrefixRequest),
        ReplyT: WireTuple,
    ](
        self, node: int, method: Method[KvRequestT, ReplyT], request: KvRequestT, timeout: float
    ) -> ReplyT:
        """Send a request once, with the client's zone if its level can depend on that."""
        if isinstance(request, KeyPrefixRequest) or not _may_be_local(request.options):
            return await self._request(node, method, request, timeout)
        options = request.options
        now = self._cluster.clock.monotonic()
        is_old = now < self._without_zones.get(node, -math.inf)
        # COMPAT(0.4): its nodes refuse the option. Any other invalid argument is refused again.
        if not is_old:
            with contextlib.suppress(InvalidArgument):
                located = request._replace(options={**options, "zone": self._zone.name})
                return await self._request(node, method, located, timeout)
        if self._is_local(options):
            partition = None
            if not isinstance(request, KvScanRequest):
                partition = partition_of_key(self._placed_by(request.key), self._space)
            options = {**options, "level": self._zone.level_without_option(node, partition)}
        left = max(now + timeout - self._cluster.clock.monotonic(), 0.001)
        result = await self._request(node, method, request._replace(options=options), left)
        if not is_old:
            self._without_zones[node] = now + OLD_NODE_MEMORY
        return result

    def _default_level(self, options: KvRequestOptions) -> str:
        """The level of the keyspace that a request names."""
        return ""

    async def _request[RequestT: WireTuple, ReplyT: WireTuple](
        self, node: int, method: Method[RequestT, ReplyT], request: RequestT, timeout: float
    ) -> ReplyT:
        cluster_map = self._cluster.get_map()
        address = cluster_map.address(METADATA, node)
        result, _ = await calls.call(
            self._cluster.rpc, address, method, request, timeout=timeout, epoch=cluster_map.epoch
        )
        self._peers.answered(METADATA, node)
        return result

    def _coordinators(self, partition: int) -> tuple[int, ...]:
        cluster_map = self._cluster.get_map()
        if cluster_map.epoch != self._epoch:
            self._epoch = cluster_map.epoch
            self._orders.clear()
        found = self._orders.get(partition)
        if found is None:
            replicas = cluster_map.read_replicas(METADATA, partition)
            rest = cluster_map.preference(METADATA, partition)
            others = [node for node in rest if node not in replicas]
            found = (*self._nearest_first(replicas), *self._nearest_first(others))
            self._orders[partition] = found
        return found

    def _everybody(self) -> tuple[int, ...]:
        nodes = self._cluster.get_map().nodes
        return tuple(self._nearest_first([node.number for node in nodes if node.metadata_addr]))

    def _nearest_first(self, nodes: Sequence[int]) -> Sequence[int]:
        return self._zone.nearest_first(nodes) if self._space == USER_SPACE else nodes

    def _order(self, nodes: Sequence[int]) -> Sequence[int]:
        if self._cluster.clock.monotonic() < self._split_until:
            return sorted(nodes, key=partial(self._peers.failed_at, METADATA))
        if not self._peers:
            return nodes
        return sorted(nodes, key=partial(self._peers.avoids, METADATA))
