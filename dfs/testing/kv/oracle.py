"""The oracle of the KV simulation, which checks entries against all writes of a schedule.

A *row* is the key of an entry, and a *register* is its stored value: a version vector and the
concurrent values (siblings). A node *mints* a *dot* (actor, hlc) for a write. The actor is the name
under which the node writes, and hlc is a time of its hybrid logical clock. A vector *covers* the
dots of each actor up to that actor's hlc. A value is *kept for the operator* if a node cannot tell
whether it was deleted (`dfs.metadata.sync.doubtful`).

Sets of writes are integers with one bit for each write.  A write *saw* the writes whose values its
context came from, and all that those saw.  This causal past is independent of any version vector.

    covered     An entry that leaves a node has, or has superseded, the value of every dot that it
                has seen.  Otherwise a merge would drop an acknowledged value.
    unique      A dot identifies one write for ever, across crashes and restored disks.
    kept        An acknowledged value is present, or superseded by a write that saw it.  One that no
                quorum of replicas acknowledged may instead be kept for the operator, or be lost
                with a disk that held it.
    merged      A value is kept for the operator only if a purged tombstone of its partition covered
                that dot or a later one of the same actor, or has deleted its call.
    fresh       A read includes every write that was acknowledged or read before it began.
    dead        A value never returns after a write that saw it was acknowledged, or after a read
                was answered without it.  These clients resend as those of release 0.3 do, so a
                resent put may return.  `call_oracle` allows the real client no such exception.

A dot counts from the moment when it is *exposed*, that is, sent or durable.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from dfs.base.hashing import digest
from dfs.metadata.kv import horizon, versions
from dfs.metadata.kv.versions import F_SIBLINGS, F_VECTOR, Register, Vector

Seen = tuple[int, int]  # writes that were possibly seen, and those that were certainly seen
_PARTITION = slice(1, 3)  # the bytes of a row that name its partition
_SPACE_AT = 3  # the offset of the space in a row


class KvViolation(AssertionError):
    """An invariant does not hold."""


@dataclass(slots=True)
class RecordedWrite:
    """A put or delete of a client.  Its retries are the same write."""

    number: int
    row: bytes
    value: bytes | None  # None for a delete
    saw: int  # writes it may supersede
    must: int  # writes it certainly supersedes
    sure: int = 0  # what each of its dots saw, if it was resent to a second coordinator
    sees: bool = False  # it has no context: it supersedes what its coordinator reads
    dots: set[tuple[bytes, int]] = field(default_factory=set)
    acked: bool = False
    counted: bool = False  # `check_copies` has checked it
    strict: bool = False  # acknowledged by a quorum that overlaps every strict read


@dataclass(slots=True)
class Dot:
    """One dot (actor and counter) that a node has issued."""

    write: RecordedWrite
    batch: tuple[int, int] = (-1, 0)  # (node, number) of its store batch; node -1 means none
    exposed: bool = False
    replicas: set[int] = field(default_factory=set)  # nodes whose row has durably held it
    hints: set[int] = field(default_factory=set)  # nodes that have durably held it as a hint
    lost: set[int] = field(default_factory=set)  # nodes that held it before they were restored
    left: dict[int, int] = field(default_factory=dict)  # node that dropped it -> epoch of its map


@dataclass(slots=True)
class RowHistory:
    """All writes and reads of one row."""

    dots: dict[tuple[bytes, int], Dot] = field(default_factory=dict)
    writes: dict[int, RecordedWrite] = field(default_factory=dict)
    known: int = 0  # writes that every strict read from now on must know
    dead: int = 0  # writes that no strict read may return from now on
    purged: int = 0  # writes that all replicas agreed to forget
    doubted: int = 0  # writes that a node has kept for the operator
    forfeited: int = 0  # writes that were on a disk which is gone
    doubled: int = 0  # writes that were resent to a second coordinator, and so happened twice


class KvOracle:
    """The history of all rows, and the checks against it."""

    def __init__(self) -> None:
        self.rows: dict[bytes, RowHistory] = {}
        self.values: dict[bytes, RecordedWrite] = {}
        self._judged: dict[tuple[bytes, bytes], None] = {}  # exposed (row, register), in order
        self._count = 0
        self._purged: dict[tuple[bytes, bytes], int] = {}  # (partition, actor) -> newest such dot
        self.decoded: dict[bytes, Register] = {}

    # ------------------------------------------------------------------------------- bookkeeping

    def history(self, row: bytes) -> RowHistory:
        found = self.rows.get(row)
        if found is None:
            found = self.rows[row] = RowHistory()
        return found

    def write(self, row: bytes, value: bytes | None, saw: Seen | None) -> RecordedWrite:
        """Record a new write; if `saw` is None, it supersedes what its coordinator reads."""
        history = self.history(row)
        number = self._count
        self._count += 1
        may, sure = saw or (0, 0)
        write = RecordedWrite(number, row, value, saw=may, must=sure, sure=sure)
        if saw is None:
            write.sees = True
            write.must = history.known
        history.writes[number] = write
        if value is not None:
            self.values[value] = write
        return write

    def decode(self, data: bytes) -> Register:
        found = self.decoded.get(data)
        if found is None:
            found = self.decoded[data] = versions.decode(data)
        return found

    def minted(
        self, write: RecordedWrite, actor: bytes, hlc: int, batch: tuple[int, int] = (-1, 0)
    ) -> None:
        """Record a new dot of a write; until it is exposed, it may vanish without a trace."""
        history = self.history(write.row)
        known = history.dots.get((actor, hlc))
        if known is not None and known.exposed and known.write is not write:
            raise KvViolation(f"unique: the dot {actor.hex()}:{hlc} names two writes")
        history.dots[actor, hlc] = Dot(write, batch)
        if write.dots:
            history.doubled |= 1 << write.number
        write.dots.add((actor, hlc))

    def seen(self, write: RecordedWrite, vector: Vector) -> None:
        """Record what the coordinator read for a write without a context."""
        history = self.history(write.row)
        seen = [d.write for d in self.seen_by(history, vector) if d.write is not write]
        may, sure = self.past(seen)
        write.saw |= may
        write.sure = write.sure & sure if write.dots else sure

    def seen_by(self, history: RowHistory, vector: Vector) -> list[Dot]:
        """The exposed dots that a vector covers."""
        newest = dict(vector)
        return [
            d
            for (actor, hlc), d in history.dots.items()
            if hlc <= newest.get(actor, 0) and d.exposed
        ]

    def past(self, writes: Iterable[RecordedWrite]) -> Seen:
        """Return the writes together with their possible and their certain causal past."""
        may = sure = 0
        for w in writes:
            may |= 1 << w.number | w.saw
            sure |= 1 << w.number | w.sure
        return may, sure

    # ------------------------------------------------------------------------------------ checks

    def exposed(self, row: bytes, data: bytes) -> None:
        """Check `covered` and `unique` for an entry that leaves a node or becomes durable."""
        if not data or row[_SPACE_AT] == horizon.SPACE or (row, data) in self._judged:
            return
        self._judged[row, data] = None
        history = self.history(row)
        register = self.decode(data)
        here = {(actor, hlc) for actor, hlc, _ in register[F_SIBLINGS]}
        newest = dict(register[F_VECTOR])
        covered = []
        for name, dot in history.dots.items():
            actor, hlc = name
            if hlc <= newest.get(actor, 0):
                if name in here or newest.get(actor) == hlc:
                    self._expose(history, dot)
                covered.append((name, dot))
        superseded = history.purged | history.doubted
        for _, dot in covered:
            superseded |= dot.write.saw
        for name, dot in covered:
            bit = 1 << dot.write.number
            gone = dot.exposed and name not in here and not superseded & bit
            # a resend that read what the first attempt wrote replaces it
            if gone and dot.write.value is not None and not dot.write.dots & here:
                raise KvViolation(
                    f"covered: a register has seen write {dot.write.number} of {row!r} and "
                    "lost its value"
                )
        for actor, hlc, value in register[F_SIBLINGS]:
            dot_here = history.dots.get((actor, hlc))
            if dot_here is None or dot_here.write.value != value:
                raise KvViolation(f"unique: {row!r} holds a value nobody wrote under that dot")

    def _expose(self, history: RowHistory, dot: Dot) -> None:
        """Expose a dot and the rest of its batch, because a batch is atomic."""
        if dot.exposed:
            return
        dot.exposed = True
        node, _ = dot.batch
        if node >= 0:
            for other in history.dots.values():
                if other.batch == dot.batch:
                    other.exposed = True

    def durable(self, row: bytes, data: bytes, node: int, *, hint: bool) -> None:
        """Record that a node has stored an entry durably."""
        self.exposed(row, data)
        history = self.rows.get(row)
        if history is None:
            return
        newest = dict(self.decode(data)[F_VECTOR])
        for (actor, hlc), dot in history.dots.items():
            if hlc <= newest.get(actor, 0):
                holders = dot.hints if hint else dot.replicas
                holders.add(node)

    def dropped(self, row: bytes, node: int, epoch: int) -> None:
        """Record that a node has durably dropped a row, by the map of `epoch`."""
        for dot in self.history(row).dots.values():
            if node in dot.replicas:
                dot.replicas.discard(node)
                dot.left[node] = epoch

    def doubted(self, row: bytes, actor: bytes, hlc: int, since: int) -> None:
        """Record that a node has kept a value for the operator. It has known purges `since`."""
        history = self.history(row)
        number = history.dots[actor, hlc].write.number
        is_covered = hlc <= max(since, self._purged.get((row[_PARTITION], actor), 0))
        if not is_covered and not history.purged & 1 << number:
            raise KvViolation(f"merged: write {number} of {row!r} is set aside without a reason")
        history.doubted |= 1 << number

    def disk_gone(self, node: int) -> None:
        """Record that a node was removed, or restored from an older state."""
        for history in self.rows.values():
            for dot in history.dots.values():
                if node in dot.replicas or node in dot.hints or node in dot.left:
                    history.forfeited |= 1 << dot.write.number

    def missed(self, row: bytes, nodes: Sequence[int], quorum: int) -> int:
        """Return the known writes that some `quorum` of these nodes would miss."""
        history = self.rows.get(row)
        if history is None or len(nodes) < quorum:
            return 0
        bits = 0
        for number in _numbers(history.known & ~history.purged):
            dots = [history.dots[name] for name in history.writes[number].dots]
            lacking = [n for n in nodes if not any(n in dot.replicas for dot in dots)]
            if len(lacking) >= quorum:
                bits |= 1 << number
        return bits

    def alone(self, row: bytes, node: int) -> bool:
        """Whether only this replica has some write, which may yet be acknowledged."""
        history = self.rows.get(row)
        if history is None:
            return False
        return any(dot.replicas == {node} for dot in history.dots.values())

    def risen(self, row: bytes, data: bytes) -> int:
        """Return the purged writes whose values are in the entry again."""
        history = self.rows.get(row)
        if history is None or not history.purged:
            return 0
        siblings = self.decode(data)[F_SIBLINGS]
        live = sum(1 << history.dots[actor, hlc].write.number for actor, hlc, _ in siblings)
        return live & history.purged & ~history.doubled

    def purge(self, row: bytes, data: bytes | None, name: bytes) -> None:
        """Record the purge of the tombstone with digest `name`; `data` is the stored row."""
        if data is None or digest(data) != name:  # it came in the same batch
            data = next(d for d in self.decoded if digest(d) == name)
        history = self.history(row)
        register = self.decode(data)
        if register[F_SIBLINGS]:
            raise KvViolation(f"purge: {row!r} still has values and was purged")
        partition = row[_PARTITION]
        for actor, hlc in register[F_VECTOR]:
            self._purged[partition, actor] = max(hlc, self._purged.get((partition, actor), 0))
        possibly_seen, _ = self.past(d.write for d in self.seen_by(history, register[F_VECTOR]))
        history.purged |= possibly_seen

    def returned(self, row: bytes, values: Iterable[bytes], vector: Vector) -> Seen:
        """Check that a read's values belong to the row, and return their causal past."""
        history = self.history(row)
        writes = []
        for value in values:
            write = self.values.get(value)
            if write is None or write.row != row:
                raise KvViolation(f"{row!r} returned a value that nobody wrote to it")
            writes.append(write)
        writes += [d.write for d in self.seen_by(history, vector) if d.write.value is None]
        return self.past(writes)

    def read(self, row: bytes, values: Iterable[bytes], vector: Vector, began: ReadFloor) -> Seen:
        """Check `fresh` and `dead` for a strict read, and return its causal past."""
        values = tuple(values)
        history = self.history(row)
        possibly_seen, certainly_seen = self.returned(row, values, vector)
        missing = began.known & ~possibly_seen & ~history.purged
        if missing:
            raise KvViolation(f"fresh: a read of {row!r} missed writes {_numbers(missing)}")
        live = sum(1 << self.values[v].number for v in set(values))
        revived = live & began.dead & ~history.doubled
        if revived:
            raise KvViolation(f"dead: {row!r} shows writes {_numbers(revived)} again")
        history.known |= certainly_seen
        history.dead |= certainly_seen & ~live
        return possibly_seen, certainly_seen

    def acked(self, write: RecordedWrite, *, strict: bool) -> None:
        """Record that a write was acknowledged to its client."""
        write.acked = True
        history = self.history(write.row)
        if strict:
            write.strict = True
            history.known |= 1 << write.number | write.sure
            history.dead |= write.sure
            if write.must & ~write.saw & ~history.purged:
                raise KvViolation(
                    f"fresh: write {write.number} was to supersede what is there, and missed "
                    f"{_numbers(write.must & ~write.saw)}"
                )

    def floor(self, row: bytes) -> ReadFloor:
        """Return what a read that begins now must reflect."""
        history = self.history(row)
        return ReadFloor(history.known, history.dead)

    def seen_registers(self, row: bytes, count: int) -> list[bytes]:
        """Return the last `count` exposed versions of a row."""
        return [data for name, data in self._judged if name == row][-count:]

    def final(self, row: bytes, register: Register) -> None:
        """Check the converged entry: it has every acknowledged value and no dead one."""
        history = self.history(row)
        here = {(actor, hlc) for actor, hlc, _ in register[F_SIBLINGS]}
        superseded = 0
        for name, dot in history.dots.items():
            if dot.exposed and versions.covers(register[F_VECTOR], *name):
                superseded |= dot.write.saw
        superseded |= history.purged
        for write in history.writes.values():
            bit = 1 << write.number
            is_excused = not write.strict and (history.doubted | history.forfeited) & bit
            owed = (
                write.acked and not is_excused and write.value is not None and not superseded & bit
            )
            if owed and not write.dots & here:
                raise KvViolation(f"kept: the acknowledged write {write.number} is lost")
        live = {self.values[v].number for _, _, v in register[F_SIBLINGS]}
        back = [n for n in sorted(live) if history.dead & ~history.doubled & 1 << n]
        if back:
            raise KvViolation(f"dead: {row!r} ends with writes {back} back")


@dataclass(frozen=True, slots=True)
class ReadFloor:
    """The writes that were known, and those that were superseded, when a read began."""

    known: int
    dead: int


def _numbers(bits: int) -> list[int]:
    return [i for i in range(bits.bit_length()) if bits >> i & 1]
