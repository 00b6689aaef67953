"""Hinted handoff, as in Dynamo: KV writes that are stored for an unreachable replica.

A hint may be the only copy of an acknowledged write, so it never expires. It is removed when its
target has it, or a majority of its replicas (`handover.py`). Only a recent hint without old values
goes straight to its target, because any other may hold a value whose tombstone is purged.

A node refuses further hints beyond 1 GiB per target, or a twentieth of the disk in total. After a
target has been away for 3 h, its hints go to the other replicas. In both cases the target is marked
*dirty*: it gets no hints until an anti-entropy exchange with it, which has priority, is complete.
Only an exchange that began after the mark counts, and none is needed for a target that holds no
partition any more.

In the store a hint is the row `h` target:u16 written:u64 number:u32 -> format:u8 and a codec tuple
(written, row key, register); `written` is wall time in microseconds.  `H` length:u16 row target
written number finds it by its row.  The row `nhints` target:u16 -> (format, first, bytes, count,
dirty since) goes with every change, so that nothing is scanned at the start.

The methods yield the effects of `steps.py`. Blobs have hints of another kind (`handoff.py`).

A hint's *target* is the replica for which it is stored. A `row` is the store key of a KV entry, and
a `register` is its encoded value. A *ghost* is a deleted value whose tombstone has been purged.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial

from dfs.base import codec
from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import (
    Busy,
    Corrupt,
    DfsError,
    InvalidArgument,
    NotHome,
    RemoteProtocolError,
    StaleEpoch,
)
from dfs.metadata.digests import REGISTERS, Op, OrderedRows, partition_of_row
from dfs.metadata.kv import horizon, versions
from dfs.metadata.sync.antientropy import MAX_CLOCK_SKEW, members
from dfs.metadata.sync.exchange import BATCH_BYTES, BATCH_ITEMS
from dfs.metadata.sync.handover import Handover, deliver
from dfs.metadata.sync.steps import Merge, Pause, Steps, WriteLocal
from dfs.wire.methods import hints_rpc

TTL = 3 * 3600_000_000  # us after which a receiver refuses a message with hints
TARGET_BYTES = 1 << 30
DISK_SHARE = 20  # a twentieth of the disk for all hints together
PREFIX = b"h"
INDEX = b"H"
STATE = b"nhints"
_FORMAT = 1
OVERHEAD = 64  # bytes of a hint besides row and register


@dataclass(slots=True)
class HintTarget:
    """The counters of the hints for one node."""

    first: int = 0  # us: when the oldest undelivered one was written; 0 = there is none
    bytes: int = 0
    count: int = 0
    dirty: int = 0  # us: when the target was marked dirty; 0 = it is not dirty
    stored: int = 0  # since the start of this process, as the next two
    delivered: int = 0
    dropped: int = 0


@dataclass(slots=True)
class Hint:
    """One decoded hint."""

    key: bytes
    written: int
    row: bytes
    register: bytes


def encode(written: int, row: bytes, register: bytes) -> bytes:
    """The value of a hint's row."""
    return bytes([_FORMAT]) + codec.pack((written, row, register))


def decode(key: bytes, value: bytes) -> Hint:
    """Decode a hint's row. Raises `Corrupt` if it is malformed."""
    if value[:1] != bytes([_FORMAT]):
        raise Corrupt(f"hint {key.hex()} has format {value[:1].hex()}: upgrade dfs or drop hints")
    try:
        written, row, register = codec.unpack(memoryview(value)[1:])
    except (ValueError, TypeError, RemoteProtocolError) as e:
        raise Corrupt(f"hint {key.hex()} is damaged: {e}") from e
    return Hint(key, written, row, register)


def _prefix(target: int) -> bytes:
    return PREFIX + target.to_bytes(2, "big")


def _index(key: bytes, row: bytes) -> bytes:
    """Finds hints by row: `H` length:u16 row, and what identifies the hint."""
    return INDEX + len(row).to_bytes(2, "big") + row + key[len(PREFIX) :]


class HintStore:
    """The hints that this node stores for others, and the receiver of hints for this node.

    `budget` returns the current limit for all hints, in bytes, and `alive` is gossip's view of a
    node. The caller must write returned operations to the store at once, in order. Only one task at
    a time may deliver or drop hints, or each would count the removed ones.
    """

    ttl = TTL
    target_bytes = TARGET_BYTES

    def __init__(
        self,
        me: int,
        get_map: Callable[[], ClusterMap],
        view: OrderedRows,
        budget: Callable[[], int],
        alive: Callable[[int], bool] = lambda _: True,
    ) -> None:
        self.me = me
        self.get_map = get_map
        self._view = view
        self._budget = budget
        self._alive = alive
        self._number = 0  # It keeps apart the keys of hints with the same target and time.
        self.obstacle = ""  # why the last handover has left hints here
        self.refused = 0  # hints for us that were too old
        self.targets: dict[int, HintTarget] = {}
        for key, value in view.scan(STATE, b"", 1 << 14):
            form, first, size, count, dirty = codec.unpack(value)
            if form != _FORMAT:
                raise Corrupt(f"the state of hints has format {form}: upgrade dfs")
            self.targets[int.from_bytes(key[-2:], "big")] = HintTarget(first, size, count, dirty)

    def size(self) -> int:
        """Bytes of all hints."""
        return sum(t.bytes for t in self.targets.values())

    # -- keeping

    def add(self, row: bytes, register: bytes, target: int, written: int, now: int) -> list[Op]:
        """Operations that keep a hint; raises `Busy` when limits forbid it.

        The caller counts the copy for W only if this did not raise and the operations are durable.
        """
        state = self.targets.setdefault(target, HintTarget())
        size = len(row) + len(register) + OVERHEAD
        reason = self._reason(state, size, written, now)
        if reason:
            state.dropped += 1
            raise Busy(f"no hint for node {target} is kept here: {reason}")
        return self._store(row, register, target, written)

    def retain(self, row: bytes, register: bytes, now: int) -> list[Op]:
        """Operations that keep a copy of this node until it is handed over, whatever the limits.

        It is dated back, so that it never goes straight to a replica.
        """
        return self._store(row, register, self.me, now - self.ttl - 1)

    def _store(self, row: bytes, register: bytes, target: int, written: int) -> list[Op]:
        state = self.targets.setdefault(target, HintTarget())
        self._number = (self._number + 1) & 0xFFFFFFFF
        key = PREFIX + target.to_bytes(2, "big") + max(0, written).to_bytes(8, "big")
        key += self._number.to_bytes(4, "big")
        while self._view.get(key) is not None:  # numbers begin anew with each process
            self._number = (self._number + 1) & 0xFFFFFFFF
            key = key[:-4] + self._number.to_bytes(4, "big")
        state.first = min(state.first or written, written)
        state.bytes += len(row) + len(register) + OVERHEAD
        state.count += 1
        state.stored += 1
        return [(key, encode(written, row, register)), (_index(key, row), b""), self._state(target)]

    def find(self, row: bytes) -> list[bytes]:
        """The hints for this row, for reads on a fallback. A replica of the row returns none."""
        if not any(t.count for t in self.targets.values()):
            return []
        if self.me in members(self.get_map(), partition_of_row(REGISTERS, row)):
            return []
        prefix = _index(b"", row)
        keys = [PREFIX + key[len(prefix) :] for key, _ in self._view.scan(prefix, b"", 1000)]
        found = [(key, self._view.get(key)) for key in keys]
        return [decode(key, value).register for key, value in found if value is not None]

    def _reason(self, state: HintTarget, size: int, written: int, now: int) -> str:
        """Return why another hint must be refused, or "" if it is accepted.

        A hint that exceeds a size limit also marks the target dirty.
        """
        if state.dirty:
            return "the hints were too many or too old; anti-entropy will repair the node"
        if now - written > self.ttl:
            return f"the write is {(now - written) // 1_000_000} s old"
        if state.bytes + size > self.target_bytes:
            over = f"they take {state.bytes} bytes already"
        elif self.size() + size > self._budget():
            over = "all hints together have reached their share of the disk"
        else:
            return ""
        state.dirty = now
        return over

    def _state(self, target: int) -> Op:
        """The operation that stores a target's counters, or deletes them if nothing is pending."""
        t = self.targets[target]
        key = STATE + target.to_bytes(2, "big")
        if not t.count:
            t.first = t.bytes = 0
        if not t.count and not t.dirty:
            return key, None
        return key, codec.pack((_FORMAT, t.first, t.bytes, t.count, t.dirty))

    # -- delivering

    def waiting(self) -> list[int]:
        """Targets with hints; ascending."""
        return sorted(n for n, t in self.targets.items() if t.count)

    def dirty(self) -> list[int]:
        """Targets that anti-entropy has to visit first; ascending."""
        return sorted(n for n, t in self.targets.items() if t.dirty)

    def cleaned(self, target: int, since: int) -> list[Op]:
        """Record the end of a complete exchange with `target` that began at `since` (us)."""
        state = self.targets.get(target)
        if state is None or not state.dirty or state.dirty > since:
            return []
        state.dirty = 0
        return [self._state(target)]

    def mark_dirty(self, target: int, now: int) -> list[Op]:
        """Let anti-entropy visit `target` first; no hints until then."""
        state = self.targets.setdefault(target, HintTarget())
        state.dirty = state.dirty or now
        return [self._state(target)]

    def deliver(self, target: int, now: int) -> Steps[int]:
        """Deliver a target's hints, oldest first, and return how many are gone.

        Hints for a partition that has left the target go to the current replicas. If a call fails,
        the hints that were acknowledged before are already removed.
        """
        return self._drain(target, now, is_reachable=True)

    def expire(self, now: int) -> Steps[int]:
        """`drop` the hints of each target whose first hint is old; returns how many are gone."""
        dropped = 0
        for target, state in sorted(self.targets.items()):
            if state.count and now - state.first > self.ttl:
                dropped += yield from self.drop(target, now)
        return dropped

    def drop(self, target: int, now: int) -> Steps[int]:
        """Remove a target's hints once a majority of their replicas has them; returns how many.

        The others stay, because they may be the only copies. Anti-entropy repairs the target.
        """
        return self._drain(target, now, is_reachable=False)

    def _drain(self, target: int, now: int, *, is_reachable: bool) -> Steps[int]:
        """Implement `deliver` if the target `is_reachable`, and otherwise `drop`."""
        handover = Handover(self.me, self.get_map, self._view, now, self._alive)
        removed = 0
        kept = 0
        after = b""
        # The cursor avoids passing the deleted hints again. Late arrivals may lie before it.
        while batch := self._batch(target, after) or ([] if kept else self._batch(target, b"")):
            after = batch[-1].key
            state = self.targets[target]
            direct = (yield from self._send(target, batch, now)) if is_reachable else []
            sent = {hint.key for hint in direct}
            rest = [hint for hint in batch if hint.key not in sent]
            settled = yield from handover.run([(hint.row, hint.register) for hint in rest])
            gone = direct + [hint for hint, ok in zip(rest, settled, strict=True) if ok]
            if gone and not is_reachable and target != self.me and not state.dirty:
                yield WriteLocal(partial(self.mark_dirty, target, now))
            if gone:
                yield from self._remove(target, gone)
            if is_reachable:
                state.delivered += len(gone)
            else:
                state.dropped += len(gone)
            removed += len(gone)
            kept += len(batch) - len(gone)
            yield Pause(sum(len(h.row) + len(h.register) for h in batch), state.bytes)
        self.obstacle = handover.obstacle if kept else ""
        if not kept:
            yield from self._recount(target)
        return removed

    def rule_direct(self, hint: Hint, now: int) -> bool:
        """Whether a hint cannot hold a ghost, even if it takes hours to arrive."""
        is_recent = now - hint.written <= self.ttl - MAX_CLOCK_SKEW  # also for the receiver
        return is_recent and not horizon.has_old_value(versions.decode(hint.register), now)

    def _send(self, target: int, hints: Sequence[Hint], now: int) -> Steps[list[Hint]]:
        """Send the hints that may go straight to the target, and return them."""
        cluster = self.get_map()
        direct = [
            hint
            for hint in hints
            if target in members(cluster, partition_of_row(REGISTERS, hint.row))
            and self.rule_direct(hint, now)
        ]
        if direct:
            items = [(hint.row, hint.register, hint.written) for hint in direct]
            yield from deliver(self.me, target, items, cluster.epoch)
        return direct

    def _remove(self, target: int, hints: Sequence[Hint]) -> Steps[None]:
        state = self.targets[target]
        first = state.first
        try:
            yield WriteLocal(partial(self._forget, target, hints))
        except DfsError:  # A count that is too low would hide these hints for ever.
            state.count += len(hints)
            state.bytes += sum(len(hint.row) + len(hint.register) + OVERHEAD for hint in hints)
            state.first = min(state.first or first, first)
            raise

    def _recount(self, target: int) -> Steps[None]:
        """Reset the counts, which a crash can leave wrong, of a target without visible hints.

        The check runs behind the pending writes, because one of them may be a hint.
        """
        state = self.targets.get(target, HintTarget())
        stored = state.stored

        def correct() -> list[Op]:
            if state.stored == stored and not self._view.scan(_prefix(target), b"", 1):
                state.count = 0
            return [self._state(target)]

        if state.count:
            yield WriteLocal(correct)

    def _batch(self, target: int, after: bytes) -> list[Hint]:
        found: list[Hint] = []
        size = 0
        for key, value in self._view.scan(
            _prefix(target), after, BATCH_ITEMS, max_bytes=BATCH_BYTES
        ):
            size += len(value)
            if found and size > BATCH_BYTES:
                break
            found.append(decode(key, value))
        return found

    def _forget(self, target: int, hints: Iterable[Hint]) -> list[Op]:
        """Remove hints. New ones may have arrived meanwhile."""
        state = self.targets[target]
        ops: list[Op] = []
        for hint in hints:
            ops += ((hint.key, None), (_index(hint.key, hint.row), None))
            state.count = max(0, state.count - 1)
            size = len(hint.row) + len(hint.register) + OVERHEAD
            state.bytes = max(0, state.bytes - size)
            state.first = max(state.first, hint.written)
        return [*ops, self._state(target)]

    # -- taking

    def handle(
        self, sender: int, epoch: int, items: Sequence[tuple[bytes, bytes, int]], now: int
    ) -> Steps[hints_rpc.HintsDeliverReply]:
        """Answer `hints.deliver`: merge what is not too old."""
        cluster = self.get_map()
        taken = []
        for row, register, written in items:
            if now - written > self.ttl:
                self.refused += 1
                continue
            try:
                partition = partition_of_row(REGISTERS, row)
            except ValueError as e:
                raise InvalidArgument(str(e)) from None
            if epoch < cluster.last_change(METADATA, partition):
                raise StaleEpoch(
                    f"node {sender} has hints of epoch {epoch} for partition {partition}, whose"
                    f" replicas changed in {cluster.last_change(METADATA, partition)}",
                    cluster.encode(),
                )
            if self.me not in members(cluster, partition):
                raise NotHome(f"node {self.me} is not a replica of partition {partition}")
            taken.append((row, register))
        yield Merge(REGISTERS, taken)
        return hints_rpc.HintsDeliverReply(taken=len(taken), refused=len(items) - len(taken))

    # -- what operators see

    def status(self, now: int) -> list[hints_rpc.HintTargetReport]:
        """Describe the hints for each target."""
        return [
            {
                "node": number,
                "count": t.count,
                "bytes": t.bytes,
                "age": max(0, now - t.first) / 1e6 if t.count else 0.0,
                "dirty": bool(t.dirty),
                "stored": t.stored,
                "delivered": t.delivered,
                "dropped": t.dropped,
                "lasting": True,
            }
            for number, t in sorted(self.targets.items())
        ]
