"""A node's catalog of keyspaces, and its exchange of catalog, usage and time with the other nodes.

The file `keyspaces` holds the encoded catalog. It is absent until the first keyspace is created,
and empty on a new member that has yet to fetch the catalog. Such a node serves no user's key,
because it cannot tell which keyspace the key belongs to.

A cluster without keyspaces exchanges nothing, since a creation reaches every node directly.

The *ledger* (`ledger.py`) counts this node's rows by *account*. A keyspace has one account for its
values and one for its tombstones. The *foreign* part of an account is outside the node's own
partitions. It includes the *lone* writes, which the node has accepted while it reached no replica.
"""

import logging
import math
from collections.abc import Callable
from typing import NamedTuple, TypedDict

import trio

from dfs.base.hashing import PARTITIONS, digest
from dfs.cluster.keyspaces import ID_SIZE, MAX_KEYSPACES, STATE_NAMES, STRICT, KeyspaceCatalog
from dfs.cluster.map import METADATA, ClusterMap, ClusterNode
from dfs.env import Answer, Env, RequestContext
from dfs.errors import (
    AlreadyExists,
    Busy,
    ConfigError,
    Corrupt,
    DfsError,
    InvalidArgument,
    NotFound,
    UnknownMethod,
)
from dfs.metadata.kv.format_switch import ORDERED, RECEIPTS
from dfs.metadata.kv.keyspaces.cluster_time import ClusterTime
from dfs.metadata.kv.keyspaces.ledger import KeyspaceLedger, RowUsage, foreign_of
from dfs.metadata.kv.writer import KvWriter
from dfs.rpc import calls
from dfs.rpc.mapkeeper import MapKeeper
from dfs.wire.methods import kv_rpc, reg_rpc
from dfs.wire.reports.node_status import KeyspaceEstimate

log = logging.getLogger(__name__)

FILE = "keyspaces"
INTERVAL = 2.0  # seconds between exchanges
RETRY_DELAY = 0.2  # seconds, while the node cannot serve keys
TIMEOUT = 2.0  # seconds for a peer's reply


class _KnownSizes(TypedDict, total=False):
    bytes: int
    entries: int


class _Report(NamedTuple):
    """The rows that one node stores."""

    partitions: int  # how many partitions the node has
    usage: dict[bytes, tuple[int, int]]  # account -> (bytes, rows)

    def of(self, account: bytes) -> RowUsage:
        return RowUsage(*self.usage.get(account, (0, 0)))


class KeyspaceKeeper:
    """Holds the catalog in the replica's ledger. Call `load` before serving, and start `run`."""

    def __init__(
        self,
        env: Env,
        number: int,
        get_map: Callable[[], ClusterMap],
        writer: KvWriter,
        format_in_use: Callable[[], int],
    ) -> None:
        self._format_in_use = format_in_use
        self._env = env
        self._number = number
        self._get_map = get_map
        self._writer = writer
        self.ledger: KeyspaceLedger = writer.registers.ledger
        self.time = ClusterTime(env.clock)
        self.complete = True  # whether the catalog has every keyspace that may be active
        self._is_damaged = False
        self._encoded = self.ledger.catalog.encode()
        self._lock = trio.Lock()
        self._changed = trio.Event()
        self._listeners: list[Callable[[KeyspaceCatalog], None]] = []
        self._unknown_since = math.inf  # when a peer first had keyspaces while this node had none
        self._reports: dict[int, _Report] = {}  # of the peers that answered the last exchange
        self._own_then: dict[bytes, RowUsage] = {}  # the local usage at that exchange
        self._held = (0, frozenset[int]())  # a map epoch, and the local partitions in it
        self._reach = (0, frozenset[int](), 0.0)  # a map epoch, some nodes, and their share in it
        # By account, from the last exchange in which every partition had a reachable replica.
        self._complete_usage: dict[bytes, RowUsage] | None = None

    async def load(self, *, is_new: bool) -> None:
        """Read the file. `is_new` says that the node has never run. Raises `WrongVersion`."""
        disk = self._env.disk
        data = await disk.run(self._read)
        if data is None and is_new and self._get_map().epoch > 1:  # It joins an existing cluster.
            await disk.run(disk.write_atomic, FILE, data := b"")
        self.complete = data != b""
        if data:
            try:
                self._use(KeyspaceCatalog.decode(data))
            except Corrupt as e:
                log.warning("%s: %s; another node must supply it", disk.path(FILE), e)
                self.complete = False
                self._is_damaged = True

    def _read(self) -> bytes | None:
        try:
            file = self._env.disk.open(FILE)
        except NotFound:
            return None
        try:
            return file.pread(file.size(), 0)
        finally:
            file.close()

    def before_change(self, listener: Callable[[KeyspaceCatalog], None]) -> None:
        """Call `listener(new)` just before the ledger gets a new catalog."""
        self._listeners.append(listener)

    def _use(self, catalog: KeyspaceCatalog) -> None:
        for listener in self._listeners:
            listener(catalog)
        self.ledger.catalog, self._encoded = catalog, catalog.encode()
        self._changed.set()

    def catalog(self) -> KeyspaceCatalog:
        """The catalog. Raises `Busy` while it may lack a keyspace."""
        if not self.complete:
            advice = "try again"
            if self._is_damaged:
                path = self._env.disk.path(FILE)
                advice = f"if none has it, stop the node and remove {path} to give them up"
            raise Busy(
                f"{self._get_map().name_of(self._number)} has yet to fetch the list of keyspaces"
                f" from another metadata node: {advice}"
            )
        return self.ledger.catalog

    def now(self) -> int:
        """The `ClusterTime`. Raises `Busy` until it is known, because a wrong one loses data."""
        if not self.time.is_known():
            raise Busy(
                f"{self._get_map().name_of(self._number)} is comparing its clock with the other"
                " nodes: try again; if this lasts, start all metadata nodes and set their clocks"
            )
        return self.time.now()

    def knows_time(self) -> bool:
        """See `ClusterTime.is_known`."""
        return self.time.is_known()

    # -------------------------------------------------------------------------------------- usage

    def usage(self, account: bytes) -> RowUsage | None:
        """Estimate one copy of an account from the reachable nodes; None until one has counted.

        Local changes since the last exchange are added as they are, which is too low unless the
        node has all partitions. Such a node takes growth from its own count instead, because a peer
        may already have reported the same write, and no write should be refused early.

        The rows in the nodes' own partitions are a sample of all rows. Their other rows are not,
        but the estimate is never below what one node stores. Partitions without a reachable
        replica keep their share of the last complete estimate, and grow by the lone writes.

        One group can be most of an ordered keyspace, so the reachable nodes are no sample of it.
        Its estimate is the least that their rows prove.
        """
        ledger = self.ledger
        held = self._partitions()
        foreign = foreign_of(account)
        own = ledger.of(account)
        then = self._own_then.get(account, own) if self._reports else own  # at the last exchange
        reports = [*self._reports.values()]
        if ledger.counted:
            outside = self._own_then.get(foreign, RowUsage()) if reports else ledger.of(foreign)
            reports.append(_Report(held, {account: then, foreign: outside}))
        if not (partitions := sum(report.partitions for report in reports)):
            return None
        size = 0
        rows = 0
        largest = RowUsage()
        lone = RowUsage()
        for report in reports:
            stored = report.of(account)
            outside = report.of(foreign)
            size += max(0, stored.size - outside.size)
            rows += max(0, stored.rows - outside.rows)
            lone = RowUsage(lone.size + outside.size, lone.rows + outside.rows)
            largest = max(largest, stored)
        scale = PARTITIONS / partitions
        has_all = ledger.counted and held == PARTITIONS
        keyspace = ledger.catalog.by_id.get(account[:ID_SIZE])
        if keyspace is not None and keyspace.separator and not has_all:  # an ordered keyspace
            scale = min(scale, 1 / self._get_map().params.n)
        elif self._complete_usage is not None and (share := self._share_in_reach()) < 1:
            last = self._complete_usage.get(account, RowUsage())
            size = round(size * scale * share + last.size * (1 - share)) + lone.size
            rows = round(rows * scale * share + last.rows * (1 - share)) + lone.rows
            scale = 1.0
        if largest.size > size * scale and not has_all:
            (size, rows), scale = largest, 1.0

        def estimate(total: int, now: int, before: int) -> int:
            if has_all:
                return max(now, round(total * scale) + min(0, now - before))
            return max(0, round(total * scale + now - before))

        return RowUsage(estimate(size, own.size, then.size), estimate(rows, own.rows, then.rows))

    def statistics(self) -> tuple[KeyspaceEstimate, ...]:
        """The keyspaces for `node.status`. A strict one has the usage and quota of its volume."""
        found: list[KeyspaceEstimate] = []
        for keyspace in self.ledger.catalog.overlapping(b""):
            usage = None if keyspace.type == STRICT else self.usage(keyspace.id)
            sizes: _KnownSizes = {"bytes": usage.size, "entries": usage.rows} if usage else {}
            found.append(
                {
                    "name": keyspace.name,
                    "state": STATE_NAMES[keyspace.state],
                    **sizes,
                    "quota": keyspace.quota,
                    "volume": keyspace.volume,
                }
            )
        return tuple(found)

    def recounted(self) -> None:
        """Note that the ledger's numbers were corrected, which is no growth."""
        self._own_then = {key: self.ledger.of(key) for key in self.ledger.accounts()}

    def own_partitions(self) -> frozenset[int]:
        """The partitions of which this node is a replica."""
        current = self._get_map()
        if self._held[0] != current.epoch:
            self._held = current.epoch, frozenset(current.written_to(METADATA, self._number))
        return self._held[1]

    def _share_in_reach(self) -> float:
        """The fraction of the partitions that the nodes with known usage have."""
        current = self._get_map()
        nodes = frozenset([*self._reports, self._number] if self.ledger.counted else self._reports)
        if self._reach[:2] != (current.epoch, nodes):
            reached = {p for node in nodes for p in current.written_to(METADATA, node)}
            self._reach = current.epoch, nodes, len(reached) / PARTITIONS
        return self._reach[2]

    def _partitions(self) -> int:
        """The size of the local sample. Until a recount, it has the rows of lost partitions."""
        return max(len(self.own_partitions()), len(self.ledger.partitions))

    # ----------------------------------------------------------------------------------- exchange

    async def run(self) -> None:
        """Exchange with all peers until cancelled."""
        while True:
            while self.complete and not self.ledger.catalog and not self._has_missed_keyspaces():
                self.time = ClusterTime(self._env.clock)  # Samples would grow stale meanwhile.
                self._changed = trio.Event()
                await self._changed.wait()
            self._unknown_since = math.inf
            try:
                await self._exchange()
            except DfsError as e:
                log.warning("cannot update the list of keyspaces, and will try again: %s", e)
            waiting = not self.complete or not self.knows_time()
            await trio.sleep(RETRY_DELAY if waiting else INTERVAL)

    def _has_missed_keyspaces(self) -> bool:
        """Whether the file was lost: a creation in progress would have reached this node by now."""
        return self._env.clock.monotonic() > self._unknown_since + 2 * INTERVAL

    def _peers(self) -> list[ClusterNode]:
        nodes = self._get_map().nodes
        return [node for node in nodes if node.metadata_addr and node.number != self._number]

    async def _exchange(self) -> None:
        peers = self._peers()
        epoch = self._get_map().epoch
        self.time.keep_only({node.number for node in peers})
        # Each peer sends its catalog and its usage. `reg_rpc.KEYSPACES` explains b"" and None.
        answers: dict[int, tuple[bytes | None, _Report | None]] = {}

        async def ask(node: ClusterNode) -> None:
            asked_at = self._env.clock.monotonic()
            try:
                reply, _ = await calls.call(
                    self._env.rpc,
                    node.metadata_addr,
                    reg_rpc.KEYSPACES,
                    reg_rpc.RegKeyspacesRequest(digest=digest(self._encoded)),
                    timeout=TIMEOUT,
                    epoch=epoch,
                )
            except UnknownMethod:  # COMPAT(0.3): no keyspace can exist beside such a node
                answers[node.number] = b"", None
            except DfsError as e:
                log.debug("%s does not share its keyspaces: %s", node.name, e)
            else:
                self.time.observe(node.number, reply.time, asked_at)
                counts = {account: (size, rows) for account, size, rows in reply.usage}
                report = _Report(reply.partitions, counts) if reply.partitions else None
                answers[node.number] = reply.catalog, report

        self.recounted()
        async with trio.open_nursery() as nursery:
            for node in peers:
                nursery.start_soon(ask, node)
        self._reports = {node: report for node, (_, report) in answers.items() if report}
        if self._share_in_reach() == 1:
            usages = {key: self.usage(key) for key in self.ledger.whole_accounts()}
            self._complete_usage = {key: usage for key, usage in usages.items() if usage}
        known = [data for data, _ in answers.values() if data is not None]
        if known or (len(answers) == len(peers) and not self._is_damaged):
            async with self._lock:
                await self._adopt(*(KeyspaceCatalog.decode(data) for data in known if data))

    async def _adopt(self, *others: KeyspaceCatalog) -> None:
        """Merge, and make the result durable and complete. The caller holds the lock."""
        merged = self.ledger.catalog
        for other in others:
            merged = merged.merge(other)
        data = merged.encode() if others else self._encoded
        if data != self._encoded or not self.complete:
            await self._env.disk.run(self._env.disk.write_atomic, FILE, data)
            self._use(merged)
            self.complete = True

    # ----------------------------------------------------------------------------------- handlers

    async def on_exchange(
        self, ctx: RequestContext, request: reg_rpc.RegKeyspacesRequest, _data: memoryview
    ) -> Answer[reg_rpc.RegKeyspacesReply]:
        """Handle `reg.keyspaces`."""
        if isinstance(self._get_map, MapKeeper):  # so that `kv.define` reports a new member
            await self._get_map.catch_up(ctx.epoch)
        data = b"" if request.digest == digest(self._encoded) else self._encoded
        ledger = self.ledger
        if data and not ledger.catalog:
            self._unknown_since = min(self._unknown_since, self._env.clock.monotonic())
            if self._has_missed_keyspaces():
                self._changed.set()
        usage = tuple((key, *ledger.of(key)) for key in ledger.accounts())
        time = self._env.clock.time_ns() // 1000
        partitions = self._partitions() if ledger.counted else 0
        catalog = data if self.complete else None
        return reg_rpc.RegKeyspacesReply(
            catalog, time=time, partitions=partitions, usage=usage
        ), b""

    async def on_define(
        self, _ctx: RequestContext, request: kv_rpc.KvDefineRequest, _data: memoryview
    ) -> Answer[kv_rpc.KvDefineReply]:
        """Handle `kv.define`."""
        given = KeyspaceCatalog.decode(request.catalog)
        reserved = request.reserved
        async with self._lock:
            merged = self.catalog().merge(given)
            if (new := merged.by_id.get(reserved)) is not None:
                for other in merged.overlapping(new.prefix):
                    if other.id != reserved:
                        raise AlreadyExists(f"keyspace {other.name} is in the way of {new.name}")
                if self._format_in_use() < (ORDERED if new.separator else RECEIPTS):
                    raise ConfigError(
                        f"keyspace {new.name} needs a newer format: run `dfs cluster upgrade`"
                    )
                if len(merged.by_id) > MAX_KEYSPACES:
                    raise InvalidArgument(
                        f"the cluster has its limit of {MAX_KEYSPACES} keyspaces: drop one first"
                    )
            await self._adopt(given)
        if reserved:  # The creator's scan must see the plain writes that were already accepted.
            await self._writer.write(())
        catalog = self.ledger.catalog.encode_for_clients()
        return kv_rpc.KvDefineReply(catalog, map_epoch=self._get_map().epoch), b""

    def on_list(
        self, ctx: RequestContext, request: kv_rpc.KeyPrefixRequest, _data: memoryview
    ) -> Answer[kv_rpc.KvKeyspacesReply]:
        """Handle `kv.keyspaces`."""
        found = self.catalog().overlapping(request.prefix)
        readable = (b"",) if ctx.grants is None else tuple(ctx.grants.readable_keys)
        found = [k for k in found if any(map(k.overlaps, readable))]
        usages = (self.usage(k.id) if k.prefix.startswith(readable) else None for k in found)
        listed = tuple((k.record(), u) for k, u in zip(found, usages, strict=True))
        return kv_rpc.KvKeyspacesReply(keyspaces=listed, time=self.now() if found else 0), b""
