"""A node's KV replica, which turns a batch of requests into one store batch and their replies.

It is synchronous and does no I/O: it reads from `OrderedRows` and returns writes as operations. Its
driver, `KvWriter` or the simulator, runs one batch at a time:

    ops, replies = registers.apply(now_us, work)
    await store.batch(ops)               # durable
    registers.stored()                   # or `abandon(ops)` when the store refused
    deliver the replies

All changes of KV rows and their digests go through this class, so the old values are known exactly.
Between `apply` and `stored`, the batch's rows are *unstored*. The store may then show a value that
a power failure could undo, which would let a later read go backwards. `read` returns None for such
a row, and the reader queues behind the batch.

To *mint* is to turn a client's write into a new version of a register (`versions.py`). A write is
*lone* if the node accepts it although it reaches no replica. A *hint* is a register that this node
keeps for another node. A partition is *regained* if this node has become its replica again.

The epoch fence is checked when a request is applied, however long it has waited. A request older
than the last change of its partition's replicas is refused.

A node that is being removed takes no lone writes and no hints, so that it stays empty once it has
reported that. If the removal takes one step, the node may learn of it late, so a voter *seals* it
first (`maps/departures.py`). The row `nsealed` has the epoch (u64) of the map that the removal is
about to replace.
"""

from collections.abc import Callable, Iterable, Sequence
from struct import pack, unpack_from
from typing import Final, Literal, Protocol

from dfs.base.hashing import PARTITIONS, digest, partition_of
from dfs.base.ids import USER_SPACE
from dfs.cluster.keyspaces import COUNTER, LWW, SIBLINGS
from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import Busy, Corrupt, DfsError, InvalidArgument, NotHome, StaleEpoch
from dfs.metadata.digests import REGISTERS, Change, Op, OrderedRows
from dfs.metadata.kv import horizon, versions
from dfs.metadata.kv.actors import Actors
from dfs.metadata.kv.keyspaces import counters, datatypes, ledger
from dfs.metadata.kv.keyspaces.datatypes import KeyspaceWrite
from dfs.metadata.kv.receipts import WriteOrigin
from dfs.metadata.kv.regained import RegainedPartitions
from dfs.metadata.kv.versions import F_ACTOR, F_SIBLINGS, F_VECTOR
from dfs.wire.methods.reg_rpc import PeerRequest

PREFIX = b"r"
SEALED_ROW = b"nsealed"
KEEP = horizon.KEEP
MAX_KEY = 1024  # bytes of a user's key
HEAD = 4  # bytes of a row before the key: prefix, partition, space
_PARTITION_AT = 1  # the offset of the partition in a row, a big-endian u16
_SPACE_AT = 3  # the offset of the space, one byte

# Requests, of peers or of this node itself, and their replies (a `DfsError` is one, too)
GET: Final = "g"  # row -> register bytes, b"" if there is none
MERGE: Final = "m"  # row, register -> None, durable
HINT: Final = "h"  # row, register, target, written -> None, durable: keep it for node `target`
# Only this node itself makes the following requests.
MINT: Final = "p"  # row, context, value[, tag, resent] -> (register, context, siblings)
LONE_GET: Final = "G"  # GET on a node that reaches no replica, whatever its own role
LONE_MINT: Final = "P"  # MINT on such a node
PURGE: Final = "x"  # row, BLAKE3 of the register -> whether it was that and is gone
DISCARD: Final = "d"  # the same for any register, once its replicas have it
SETTLE: Final = "j"  # row, BLAKE3 of the register, another or b"" -> whether it replaced it
RAW: Final = "o"  # ops, or a function that makes them at its turn -> None; no registers

CLEARED_AT_ONCE = 5000  # old rows of regained partitions that one batch drops
CLEARED_BYTES = 8 << 20  # the same for their values

Minting = Literal["p", "P"]
Removal = Literal["x", "d"]
_MintRequest = (
    tuple[Minting, bytes, bytes, bytes | KeyspaceWrite | None]
    | tuple[Minting, bytes, bytes, bytes | KeyspaceWrite | None, bytes, bool]
)
Request = (
    PeerRequest
    | _MintRequest
    | tuple[Literal["G"], bytes]
    | tuple[Removal, bytes, bytes]
    | tuple[Literal["j"], bytes, bytes, bytes]
    | tuple[Literal["o"], Sequence[Op] | Callable[[], Sequence[Op]]]
)
Reply = bytes | bool | tuple[bytes, bytes, int] | DfsError | None
# Positions in a request. Comparing `request[_KIND]` itself tells mypy the types of the rest.
_KIND: Final = 0
_ROW: Final = 1
_OPERAND: Final = 2
_ORIGIN: Final = 4  # of a mint: tag, resent


class DigestUpdater(Protocol):
    """The part of `PartitionDigests` that the replica needs."""

    def ops(self, changes: Sequence[Change]) -> list[Op]:
        """Return the digest updates for these changes, to be written in the same batch."""

    def reload(self, ops: Iterable[Op]) -> None:
        """Reload the digests that these operations touch, because their batch may have failed."""


class HintSink(Protocol):
    """Stores registers as hints for other nodes."""

    def add(self, row: bytes, register: bytes, target: int, written: int) -> list[Op]:
        """Return the operations that store a hint. Raises `Busy` or `DiskFull` at a limit."""

    def retain(self, row: bytes, register: bytes) -> list[Op]:
        """Return the operations that keep a row of this node until its replicas have it."""

    def find(self, row: bytes) -> Sequence[bytes]:
        """Return the hinted registers for this row. It is fast when there are none."""


class NoHints:
    """A `HintSink` that refuses all hints."""

    def add(self, row: bytes, register: bytes, target: int, written: int) -> list[Op]:
        """See `HintSink.add`."""
        raise Busy(f"this node stores no hints for node {target}")

    def retain(self, row: bytes, register: bytes) -> list[Op]:
        """See `HintSink.retain`. There is no place to keep the row in."""
        return []

    def find(self, row: bytes) -> Sequence[bytes]:
        """See `HintSink.find`."""
        return ()


def row_of(space: int, key: bytes) -> bytes:
    """The row of a key; raises `InvalidArgument`."""
    if key.__class__ is not bytes or not 0 < len(key) <= MAX_KEY:
        raise InvalidArgument(f"a key must be 1 to {MAX_KEY} bytes, not {key!r:.60}")
    if space.__class__ is not int or not 0 <= space < 256:
        raise InvalidArgument(f"a space must be 0 to 255, not {space!r}")
    spaced = bytes((space,)) + key
    return PREFIX + partition_of(digest(spaced)).to_bytes(2, "big") + spaced


def partition_of_row(row: bytes) -> int:
    """The partition in a row's name; raises `InvalidArgument`."""
    if row.__class__ is not bytes or row[:1] != PREFIX or not HEAD < len(row) <= HEAD + MAX_KEY:
        raise InvalidArgument(f"not the row of a KV entry: {row!r:.60}")
    partition: int = unpack_from(">H", row, _PARTITION_AT)[0]
    if partition >= PARTITIONS:
        raise InvalidArgument(f"there is no partition {partition}")
    return partition


def _partitions_in(work: Sequence[tuple[int, Request]]) -> list[int]:
    """The partitions of the requests that have a row. A peer's request may be malformed."""
    rows = (request[_ROW] for _, request in work if len(request) > _ROW)
    return [
        unpack_from(">H", row, _PARTITION_AT)[0]
        for row in rows
        if isinstance(row, bytes) and row[:1] == PREFIX and len(row) > HEAD
    ]


class KvReplica:
    """A node's copies of KV entries."""

    regained_class: type[RegainedPartitions] = RegainedPartitions

    def __init__(
        self,
        table: OrderedRows,
        number: int,
        cluster_map: ClusterMap,
        *,
        digests: DigestUpdater,
        hints: HintSink | None = None,
        waiting: Callable[[int], bool] = lambda partition: False,
        all_keep_horizons: Callable[[], bool] = lambda: True,
        now_us: Callable[[], int] = lambda: 0,
    ) -> None:
        """Serve the copies in `table` by `cluster_map`; the first batch has its state too.

        `waiting(partition)`: the copies there may be too old to be shown; see
        `dfs.metadata.sync.rejoin`. `all_keep_horizons` says whether no node of release 0.4 is left.
        `now_us` is the wall clock for reads.
        """
        self._is_waiting = waiting
        self._now_us = now_us
        self._all_keep_horizons = all_keep_horizons
        self._has_noted_horizons = table.get(horizon.SINCE_ROW) is not None
        self.sealed_epoch = int.from_bytes(table.get(SEALED_ROW) or b"")  # 0 if never sealed
        self._table = table
        self._number = number
        self._map = cluster_map
        self._digests = digests
        self._hints: HintSink = hints or NoHints()
        self.actors = Actors(table, number, cluster_map)
        self.regained = self.regained_class(table, number, cluster_map)
        self.ledger = ledger.KeyspaceLedger()
        self._changes: list[Change] = []  # of the batch under way
        self._clearing: list[int] = []  # partitions whose old rows go in the batch under way
        self._unstored: dict[bytes, bytes | None] = {}  # row -> its new value; None: removed
        self._minting_alone: int | None = None  # the time, while a LONE_MINT is applied
        self.freed = 0  # bytes by which rows have shrunk in the last batch
        self.shrinks = False  # whether that batch frees more than it needs, as deletes do
        self.merges = 0  # requests that changed a row
        self.mints = 0
        self.stale = 0  # requests refused by the fence
        self.siblings_max = 0  # most concurrent values seen in a register

    @property
    def map(self) -> ClusterMap:
        """The map against which requests are checked."""
        return self._map

    def follow(self, cluster_map: ClusterMap) -> None:
        """Check all further requests against a newer map."""
        if cluster_map.epoch > self._map.epoch:
            self._map = cluster_map
            self.actors.follow(cluster_map)
            self.regained.follow(cluster_map)

    def seal(self, epoch: int) -> list[Op]:
        """Refuse lone writes and hints until a map after `epoch`. Returns what must be stored."""
        if self._map.epoch >= epoch and self._number in self._map.leaving:
            return []  # The map itself has that effect.
        self.sealed_epoch = max(self.sealed_epoch, epoch)
        return [(SEALED_ROW, self.sealed_epoch.to_bytes(8))]

    # -------------------------------------------------------------------------------------- reads

    def read(self, epoch: int, row: bytes) -> bytes | None:
        """Answer a GET immediately, or return None if it must go through `apply`.

        Raises `StaleEpoch` or `InvalidArgument`. A damaged row raises `Corrupt`, never "absent".
        """
        partition = partition_of_row(row)
        if row in self._unstored:
            return None
        self._fence(epoch, partition)
        if partition in self.regained.pending:
            return None
        self._check_shown(partition)
        return self._answer(row, partition, self._table.get(row))

    @property
    def unstored(self) -> bool:
        """Whether a batch is in progress, so that the store may show data that is not durable."""
        return bool(self._unstored)

    def is_unstored(self, row: bytes) -> bool:
        """Whether the batch in progress changes a row."""
        return row in self._unstored

    def is_clearing(self, partition: int) -> bool:
        """Whether the store may still show rows of a regained partition that will be dropped."""
        return partition in self.regained.pending or partition in self._clearing

    def scan(
        self,
        epoch: int,
        partition: int,
        prefix: bytes,
        after: bytes,
        limit: int,
        max_bytes: int = 0,
    ) -> list[tuple[bytes, bytes]]:
        """Up to `limit` rows of a partition with the prefix after `after`, deleted ones too.

        Raises `StaleEpoch`, `Corrupt`.  The rows may not be durable while `unstored` is true.
        """
        self.check_readable(epoch, partition)
        return self._table.scan(prefix, after, limit, max_bytes=max_bytes)

    def check_readable(self, epoch: int, partition: int) -> None:
        """Raise `StaleEpoch` or `Busy` unless this replica may answer for the partition."""
        self._fence(epoch, partition)
        self._check_shown(partition)

    def first_occupied(self, first: int, last: int) -> int:
        """The lowest partition of `first` to `last` that may have rows, or else `last` + 1."""
        start = PREFIX + pack(">H", first)
        end = PREFIX + pack(">H", last + 1)
        try:
            found = self._table.scan(PREFIX, start, 1, end=end)
        except Corrupt:
            return first  # The scan of each partition finds out whether the damage concerns it.
        if not found:
            return last + 1
        row, _ = found[0]
        (partition,) = unpack_from(">H", row, _PARTITION_AT)
        return int(partition)

    def _check_shown(self, partition: int) -> None:
        """Raise `Busy` until the partition has been compared with its other replicas."""
        if self._is_waiting(partition) or partition in self.regained.pending:
            name = self._map.name_of(self._number)
            raise Busy(
                f"{name} was down and must compare partition {partition} with the other replicas"
                " before it serves it; see storage-repair in `dfs node workers`"
            )

    def _answer(self, row: bytes, partition: int, found: bytes | None) -> bytes:
        """A fallback leaves out the copies that may hold ghosts, which read repair would spread.

        A fallback is a node that answers although it is no replica of the partition. A ghost is an
        old value that the replicas have deleted and forgotten (`horizon.py`).
        """
        if self.regained.holds(partition):
            return found or b""
        register = versions.EMPTY
        now_us = self._now_us()
        for data in filter(None, (found, *self._hints.find(row))):
            copy = versions.decode(data)
            if not horizon.has_old_value(copy, now_us):
                register = versions.merge(register, copy)
        return versions.encode(register) if register[F_VECTOR] else b""

    # ------------------------------------------------------------------------------------- writes

    def apply(
        self, now_us: int, work: Sequence[tuple[int, Request]]
    ) -> tuple[list[Op], list[Reply]]:
        """Carry out requests, each with the map epoch it was made with, in their order.

        Returns the operations for one batch and a reply for each request, a `DfsError` for one that
        is refused.  Replies hold once the operations are durable, those of reads included.
        """
        overlay = self._unstored
        if overlay:
            raise AssertionError("the batch before is not stored")
        # `_set` notes here what each changed row held before the batch, or None if it was absent.
        before: dict[bytes, bytes | None] = {}
        ops: list[Op] = []
        replies: list[Reply] = []
        if self.regained.pending:
            self._clear(work, before, ops)
        if not self._has_noted_horizons and self._all_keep_horizons():
            self._has_noted_horizons = True
            ops.append(horizon.note_complete(now_us if horizon.has_copies(self._table) else 0))
        for epoch, request in work:
            try:
                replies.append(self._one(now_us, epoch, request, before, ops))
            except DfsError as e:
                replies.append(e)
            except (TypeError, ValueError, IndexError) as e:
                replies.append(InvalidArgument(f"malformed request {request!r:.80}: {e}"))
        self._changes = changes = []
        self.freed = grown = 0
        smaller: list[bytes] = []
        for row, old in before.items():
            new = overlay[row]
            if new != old:
                ops.append((row, new))
                growth = len(new or b"") - len(old or b"")
                self.freed += max(0, -growth)
                grown += max(0, growth)
                if new and growth <= 0:
                    smaller.append(new)
                (partition,) = unpack_from(">H", row, _PARTITION_AT)
                changes.append((REGISTERS, partition, row, old, new))
        # A new value takes its whole size until the next merge, even if it replaces a larger one.
        self.shrinks = self.freed > grown and self.freed > grown + sum(
            len(new) for new in smaller if not versions.is_tombstone(versions.decode(new))
        )
        if changes:
            ops += self._digests.ops(changes)
        ops += self.actors.take_ops()
        ops += self.regained.take_ops()
        return ops, replies

    def _clear(
        self, work: Sequence[tuple[int, Request]], before: dict[bytes, bytes | None], ops: list[Op]
    ) -> None:
        """Turn the rows from an earlier period into hints, before any new row is accepted.

        A partition that does not fit into this batch stays pending, and the next batch goes on.
        """
        rows_left = CLEARED_AT_ONCE
        bytes_left = CLEARED_BYTES
        for partition in self.regained.take(_partitions_in(work)):
            prefix = PREFIX + pack(">H", partition)
            try:
                rows = self._table.scan(prefix, b"", rows_left, max_bytes=bytes_left)
            except Corrupt:  # until `storage-repair` has settled what is lost: see `_one`
                continue
            self.actors.end_guest(partition)
            for row, old in rows:
                ops += self._hints.retain(row, old)
                self._set(row, old, None, before)
                rows_left -= 1
                bytes_left -= len(old)
            if rows_left <= 0 or bytes_left <= 0:
                break
            self._clearing.append(partition)
        self.regained.cleared(self._clearing)

    def stored(self) -> None:
        """Record that the batch of the last `apply` is durable."""
        self.ledger.stored(self._changes)
        self._changes = []
        self._unstored.clear()
        self._clearing = []

    def abandon(self, ops: Sequence[Op]) -> None:
        """Undo a batch that failed or whose outcome is unknown. Its dots are never used."""
        self._changes = []
        self._unstored.clear()
        self._digests.reload(ops)
        self.actors.unsaved()
        self._has_noted_horizons &= all(key != horizon.SINCE_ROW for key, _ in ops)
        self.regained.abandon(self._clearing)
        self._clearing = []

    def _one(
        self,
        now_us: int,
        epoch: int,
        request: Request,
        before: dict[bytes, bytes | None],
        ops: list[Op],
    ) -> Reply:
        kind = request[_KIND]
        if request[_KIND] == RAW:
            made = request[_ROW]  # RAW has its operations in place of a row.
            ops += made() if callable(made) else made
            return None
        row = request[_ROW]
        partition = partition_of_row(row)
        self._fence(epoch, partition)
        if partition in self.regained.pending:
            name = self._map.name_of(self._number)
            raise Busy(f"{name} cannot clear partition {partition} of its old rows yet")
        if request[_KIND] == MERGE:
            self._merge(now_us, row, partition, request[_OPERAND], before)
            return None
        if request[_KIND] == GET:
            self._check_shown(partition)
            return self._answer(row, partition, self._current(row))
        if request[_KIND] == LONE_GET:
            return self._current(row) or b""
        if request[_KIND] == MINT:
            self._minting_alone = None
            self._check_shown(partition)
            return self._mint_any(now_us, partition, request, before)
        if request[_KIND] == LONE_MINT:
            return self._mint_alone(now_us, partition, request, before, ops)
        if request[_KIND] == HINT:
            self._check_staying()
            _, _, register, target, written = request
            versions.decode(register)
            ops += self._hints.add(row, register, target, written)
            return None
        if request[_KIND] == PURGE or request[_KIND] == DISCARD:
            return self._purge(kind, row, partition, request[_OPERAND], before)
        if request[_KIND] == SETTLE:
            _, _, wanted, register = request
            return self._replace(row, partition, wanted, register, before)
        raise InvalidArgument(f"no request {kind!r}; is the caller of another version?")

    def _check_staying(self) -> None:
        """Raise `Busy` if this node is being removed, or may be gone without knowing it."""
        current = self._map
        me = self._number
        is_gone = current.host_of(me) is None
        if is_gone or me in current.leaving or current.epoch <= self.sealed_epoch:
            raise Busy(
                f"{current.name_of(me)} is being removed from the cluster, and keeps no write for"
                " other nodes: use another node"
            )

    def _mint_alone(
        self,
        now_us: int,
        partition: int,
        request: _MintRequest,
        before: dict[bytes, bytes | None],
        ops: list[Op],
    ) -> tuple[bytes, bytes, int]:
        self._check_staying()
        self._minting_alone = now_us
        minted = self._mint_any(now_us, partition, request, before)
        register, _, _ = minted
        # The push of a moving partition may be over, and its rows do not count as foreign yet. Only
        # a hint makes a removal wait for this write.
        is_moving = bool(self._map.old_replicas(METADATA, partition))
        if register and is_moving and self.regained.holds(partition):
            ops += self._hints.retain(request[_ROW], register)
        return minted

    def _mint_any(
        self, now_us: int, partition: int, request: _MintRequest, before: dict[bytes, bytes | None]
    ) -> tuple[bytes, bytes, int]:
        _, row, context, value = request[:_ORIGIN]
        tag, resent = request[_ORIGIN:] or (b"", False)
        if isinstance(value, KeyspaceWrite):
            return self._mint_typed(now_us, row, partition, context, value, before, tag, resent)
        return self._mint(now_us, row, partition, context, value, before, tag, resent)

    def _current(self, row: bytes) -> bytes | None:
        overlay = self._unstored
        return overlay[row] if row in overlay else self._table.get(row)

    def _set(
        self, row: bytes, old: bytes | None, new: bytes | None, before: dict[bytes, bytes | None]
    ) -> None:
        before.setdefault(row, old)
        self._unstored[row] = new

    def _merge(
        self,
        now_us: int,
        row: bytes,
        partition: int,
        data: bytes,
        before: dict[bytes, bytes | None],
    ) -> None:
        old = self._current(row)
        if old == data or self.ledger.discards(row):
            return
        register = versions.decode(data)
        if row[_SPACE_AT] == horizon.SPACE:
            purged = versions.decode(old) if old else versions.EMPTY
            joined = horizon.joined(purged, register[F_VECTOR])
            self._set(row, old, versions.encode(joined), before)
            return
        own = versions.EMPTY if old is None else versions.decode(old)
        self.actors.recognise(partition, register[F_VECTOR], own[F_VECTOR])
        merged = versions.merge(own, register)
        if merged == own:
            return
        if self.rule_unjudged(now_us, partition, own):
            name = self._map.name_of(self._number)
            raise Busy(
                f"{name} was down and cannot tell yet whether an old value of {row[HEAD:]!r:.60}"
                " was deleted meanwhile, so it accepts no concurrent value for this key"
            )
        if len(merged[F_SIBLINGS]) > self.siblings_max:
            self.siblings_max = len(merged[F_SIBLINGS])
        self.merges += 1
        if row[_SPACE_AT] == ledger.SPACE:
            self.ledger.expect_expiry(merged)
        self._set(row, old, versions.encode(merged), before)

    def _mint(
        self,
        now_us: int,
        row: bytes,
        partition: int,
        context: bytes,
        value: bytes | None,
        before: dict[bytes, bytes | None],
        tag: bytes = b"",
        resent: bool = False,
    ) -> tuple[bytes, bytes, int]:
        """Write a plain key, or delete it if `value` is None.

        Returns the encoded register, the context for the client, and the number of siblings. `tag`
        and `resent` describe the client's call (`receipts.py`).
        """
        replaces, vector = versions.split_context(context)
        seen = versions.decode_context(vector)
        origin = WriteOrigin(tag, resent, replaces) if tag or resent or replaces else None
        if value is not None and (value.__class__ is not bytes or len(value) > versions.MAX_VALUE):
            raise InvalidArgument(f"a value must be at most {versions.MAX_VALUE} bytes")
        if row[_SPACE_AT] == USER_SPACE and self.ledger.catalog.find(row[HEAD:]) is not None:
            raise Busy(f"a keyspace was just created for {row[HEAD:]!r:.60}: try again")
        old = self._current(row)
        own = versions.EMPTY if old is None else versions.decode(old)
        actor = self._actor(partition, seen, own)
        hlc = self.actors.tick(now_us, actor, versions.join(own[F_VECTOR], seen))
        register = versions.put(own, seen, actor, hlc, value, origin)
        if len(register[F_SIBLINGS]) > self.siblings_max:
            self.siblings_max = len(register[F_SIBLINGS])
        self.mints += 1
        data = versions.encode(register)
        self._set(row, old, data, before)
        new_context = versions.context_after(register, context, value, tag, (actor, hlc))
        return data, new_context, len(register[F_SIBLINGS])

    def _actor(self, partition: int, seen: versions.Vector, own: versions.Register) -> bytes:
        if self._minting_alone is not None:
            return self.actors.guest(partition, self._minting_alone)
        if seen:
            self.actors.recognise(partition, seen, own[F_VECTOR])
        actor = self.actors.actor(partition)
        if actor is None:
            replicas = self._map.read_replicas(METADATA, partition)
            raise NotHome(
                f"node {self._number} is not a replica of partition {partition}", *replicas
            )
        return actor

    def _mint_typed(
        self,
        now_us: int,
        row: bytes,
        partition: int,
        context: bytes,
        write: KeyspaceWrite,
        before: dict[bytes, bytes | None],
        tag: bytes = b"",
        resent: bool = False,
    ) -> tuple[bytes, bytes, int]:
        """Like `_mint`. The register is b"" if a delete finds nothing, and so stores nothing."""
        kind = write.keyspace.type
        if kind == COUNTER:
            totals, vector = counters.split_context(context)
            replaces = b""
            write = write._replace(totals=totals)
        else:
            replaces, vector = versions.split_context(context)
        seen = versions.decode_context(vector)
        old = self._current(row)
        stored = versions.EMPTY if old is None else versions.decode(old)
        own = datatypes.settle(kind, stored, write.now)
        actor = self._actor(partition, seen, own)
        joined = versions.join(own[F_VECTOR], seen)
        known = tuple(entry for entry in joined if entry[F_ACTOR] != datatypes.STAMP)
        hlcs: list[int] = []

        def tick() -> int:
            hlcs.append(self.actors.tick(now_us, actor, known))
            return hlcs[-1]

        origin = WriteOrigin(tag, resent, replaces if kind == SIBLINGS else b"")
        register = datatypes.apply(write, own, seen, origin, actor, tick)
        data = versions.encode(register)
        if not hlcs:  # A repeated increment only has to reach its quorum.
            new_context = datatypes.context_after(write, own, context, tag, (actor, 0))
            return old or b"", new_context, len(stored[F_SIBLINGS])
        # A tombstone takes no quota, so a value that replaces one counts as a new row.
        counted = bool(stored[F_SIBLINGS]) or (write.removes and bool(old))
        old_size = len(old or b"")
        growth = len(data) - old_size if counted else len(row) + len(data)
        if write.room < growth and datatypes.size(register) < datatypes.size(stored):
            # Only the receipts have grown, which must not stop a write that frees space.
            growth = 0
        if not write.removes or not datatypes.has_removed(kind, stored, register):
            # A removal is idle if it takes nothing out, and has seen nothing that is unknown here.
            idle = write.removes and not replaces and joined == own[F_VECTOR]
            if idle and kind != LWW:
                return old or b"", context, len(stored[F_SIBLINGS])
            # A last-writer-wins delete also beats values that neither side has seen, so it is
            # stored or refused. Renewing the timestamp of a row needs no room.
            if growth > write.room and not (idle and old):
                raise write.refusal()
        self.mints += 1
        self.ledger.expect_expiry(register)
        self._set(row, old, data, before)
        new_context = datatypes.context_after(write, register, context, tag, (actor, hlcs[-1]))
        return data, new_context, len(register[F_SIBLINGS])

    def rule_unjudged(self, now_us: int, partition: int, own: versions.Register) -> bool:
        """Refuse a merge into a row that the pull has yet to validate.

        The pull is the comparison with the other replicas after downtime (`sync/rejoin.py`).
        """
        return self._is_waiting(partition) and horizon.has_old_value(own, now_us)

    def _replace(
        self,
        row: bytes,
        partition: int,
        wanted: bytes,
        data: bytes,
        before: dict[bytes, bytes | None],
    ) -> bool:
        """Replace a row if its value still has the hash `wanted`. Empty `data` removes the row."""
        old = self._current(row)
        if old is None or digest(old) != wanted:
            return False
        if data:
            register = versions.decode(data)
            self.actors.recognise(partition, register[F_VECTOR], versions.decode(old)[F_VECTOR])
            if row[_SPACE_AT] == ledger.SPACE:
                self.ledger.expect_expiry(register)
        self._set(row, old, data or None, before)
        return True

    def _purge(
        self,
        kind: str,
        row: bytes,
        partition: int,
        wanted: bytes,
        before: dict[bytes, bytes | None],
    ) -> bool:
        """Remove a row if its value still has the hash `wanted`, and return whether it had."""
        old = self._current(row)
        if old is None or digest(old) != wanted:
            return False
        if kind == PURGE:
            tombstone = versions.decode(old)
            if not versions.is_tombstone(tombstone):
                raise InvalidArgument(f"only tombstones are purged, and {row!r:.60} has a value")
            self._raise_horizon(horizon.row_for(partition), tombstone, before)
        self.actors.end_guest(partition)
        self._set(row, old, None, before)
        return True

    def _raise_horizon(
        self, row: bytes, tombstone: versions.Register, before: dict[bytes, bytes | None]
    ) -> None:
        old = self._current(row)
        purged = versions.decode(old) if old else versions.EMPTY
        raised = horizon.raised(purged, tombstone[F_VECTOR], versions.logs_of(tombstone))
        self._set(row, old, versions.encode(horizon.dated(raised, self._map.epoch)), before)

    # -------------------------------------------------------------------------------------- fence

    def _fence(self, epoch: int, partition: int) -> None:
        if epoch != self._map.epoch:
            self._check_epoch(epoch, partition)

    def _check_epoch(self, epoch: int, partition: int) -> None:
        current = self._map
        if epoch > current.epoch:
            raise Busy(f"{current.name_of(self._number)} has no map of epoch {epoch} yet")
        changed = current.last_change(METADATA, partition)
        if self.rule_stale(epoch, changed):
            self.stale += 1
            raise StaleEpoch(
                f"epoch {epoch} is older than the last change of the replicas of partition"
                f" {partition}, in epoch {changed}: the newer map comes with this error",
                current.encode(),
            )

    def rule_stale(self, epoch: int, changed: int) -> bool:
        """A caller that has missed the last change of replicas would count the wrong nodes."""
        return epoch < changed
