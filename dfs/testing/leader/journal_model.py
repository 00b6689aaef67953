"""A sequential file system model that checks a volume's journal.

`JournalModel` takes the chosen entries in order, and the replies that clients received.  It replays
the entries as operations on the model, and raises `Violation` unless every reply follows from one
of the resulting states.

`sid` is the ID of a session, and `no` numbers its requests. The verdicts of a request say which of
its transactions were accepted.

An entry is *chosen* once consensus has committed it, and `seq` is its position in the journal. A
file name is a small integer here, which stands in for the name's hash.
"""

from collections.abc import Callable, Iterable
from random import Random
from typing import Any, Protocol

from dfs.base.codec import unpack
from dfs.base.ids import ROOT_INO, SessionId
from dfs.metadata.leader.commit.requests import Txn
from dfs.volume import entries
from dfs.volume.effects import ADD, DELETE, PATCH, PUT, SET, Effect, apply
from dfs.volume.items import (
    DIR,
    ENTRY,
    F_KIND,
    F_MODE,
    F_NLINK,
    F_PARENT,
    GROUP_SIZE,
    INODE,
    REG,
    ROUND_KEY,
    Inode,
    decode_entries,
    encode_entries,
    entry_key,
    group,
    inode_key,
)
from dfs.volume.records.entry_types import closed_by, typed_entry


class Violation(Exception):
    """A checker has found a violated invariant."""


# ------------------------------------------------------------------- a sequential file system

KIND, MODE, PARENT = F_KIND, F_MODE, F_PARENT
COUNT = F_NLINK  # here: number of entries of a directory
Op = tuple[Any, ...]  # the name of an operation in `_OPS`, and its arguments
State = dict[bytes, bytes]
Outcome = tuple[Any, list[bytes], list[bytes], list[Effect]]  # result, keys, groups, effects


def _name(parent: int, name: int) -> bytes:
    return entry_key(parent, 16 + name)


def _entry(ino: int) -> bytes:
    return encode_entries(((b"name", ino, REG),))


def _ino_of(entry: Any) -> Any:
    """The inode in an unpacked ENTRY item, which has only one name in this model."""
    _version, names = entry
    _, ino, _ = names[0]
    return ino


def new_inode(kind: int, parent: int) -> bytes:
    return Inode(kind, 0, nlink=0, parent=parent).encode()


def is_inode(key: bytes) -> bool:
    return key[8] == INODE


def run_op(state: State, op: Op) -> Outcome:
    """Return an operation's result, the keys and groups it read, and its unapplied effects."""
    keys: list[bytes] = []
    groups: list[bytes] = []

    def read(key: bytes) -> Any:
        keys.append(key)
        value = state.get(key)
        return None if value is None else unpack(value)

    name, *arguments = op
    result, effects = _OPS[name](read, groups, state, *arguments)
    return result, keys, groups, effects


def directories(state: State) -> list[int]:
    return [
        int.from_bytes(key[:8], "big")
        for key, value in state.items()
        if is_inode(key) and unpack(value)[KIND] == DIR
    ]


def invent(random: Random, state: State, ino: int) -> Op:
    """Return a random operation; `ino` is the number of any inode that it creates."""
    dirs = directories(state)
    parent = random.choice(dirs)
    name = random.randrange(2)
    draw = random.random()
    if draw < 0.42:
        return ("create" if draw < 0.25 else "mkdir", parent, name, ino)
    if draw < 0.68:
        return ("unlink" if draw < 0.52 else "rmdir", parent, name)
    if draw < 0.82:
        return ("rename", parent, name, random.choice(dirs), random.randrange(2))
    if draw < 0.92:
        return ("chmod", random.choice(dirs), random.randint(1, 9))
    return ("stat", parent, name)


def _children(state: State, ino: int) -> list[bytes]:
    prefix = group(ino, ENTRY)
    return [key for key in state if key[:GROUP_SIZE] == prefix]


def _stat(read: Any, _groups: Any, _state: State, parent: int, name: int) -> Any:
    found = read(_name(parent, name))
    return ("ENOENT" if found is None else _ino_of(found)), []


def _chmod(read: Any, _groups: Any, _state: State, ino: int, mode: int) -> Any:
    if read(inode_key(ino)) is None:
        return "ENOENT", []
    return "ok", [(PATCH, inode_key(ino), ((MODE, SET, mode),))]


def _make(kind: int) -> Callable[..., Any]:
    def run(read: Any, _groups: Any, _state: State, parent: int, name: int, ino: int) -> Any:
        directory = read(inode_key(parent))
        found = read(_name(parent, name))
        if directory is None or directory[KIND] != DIR:
            return "ENOENT", []
        if found is not None:
            return "EEXIST", []
        return "ok", [
            (PUT, _name(parent, name), _entry(ino)),
            (PUT, inode_key(ino), new_inode(kind, parent)),
            (PATCH, inode_key(parent), ((COUNT, ADD, 1),)),
        ]

    return run


def _pin(
    read: Any, groups: list[bytes], state: State, parent: int, name: int, ino: int, known: Any
) -> Any:
    """Create a file if the GC cycle is still `known`."""
    groups.append(ROUND_KEY)
    if state.get(ROUND_KEY) != known:
        return "EAGAIN", []
    return _OPS["create"](read, groups, state, parent, name, ino)


def _remove(kind: int) -> Callable[..., Any]:
    def run(read: Any, groups: list[bytes], state: State, parent: int, name: int) -> Any:
        directory = read(inode_key(parent))
        found = read(_name(parent, name))
        if directory is None or directory[KIND] != DIR or found is None:
            return "ENOENT", []
        ino = _ino_of(found)
        if read(inode_key(ino))[KIND] != kind:
            return "EKIND", []
        if kind == DIR:
            groups.append(group(ino, ENTRY))
            if _children(state, ino):
                return "ENOTEMPTY", []
        return "ok", [
            (DELETE, _name(parent, name)),
            (DELETE, inode_key(ino)),
            (PATCH, inode_key(parent), ((COUNT, ADD, -1),)),
        ]

    return run


def _rename(
    read: Any, _groups: Any, _state: State, parent: int, name: int, into: int, new: int
) -> Any:
    directory = read(inode_key(parent))
    found = read(_name(parent, name))
    if directory is None or directory[KIND] != DIR or found is None:
        return "ENOENT", []
    ino = _ino_of(found)
    moved = read(inode_key(ino))
    target = read(inode_key(into))
    if target is None or target[KIND] != DIR:
        return "ENOENT", []
    if read(_name(into, new)) is not None:
        return "EEXIST", []
    if moved[KIND] == DIR:
        above = into
        while above != ROOT_INO:
            if above == ino:
                return "EINVAL", []
            above = read(inode_key(above))[PARENT]
    return "ok", [
        (DELETE, _name(parent, name)),
        (PUT, _name(into, new), _entry(ino)),
        (PATCH, inode_key(ino), ((PARENT, SET, into),)),
        (PATCH, inode_key(parent), ((COUNT, ADD, -1),)),
        (PATCH, inode_key(into), ((COUNT, ADD, 1),)),
    ]


_OPS: dict[str, Callable[..., Any]] = {
    "stat": _stat,
    "chmod": _chmod,
    "create": _make(REG),
    "pin": _pin,
    "mkdir": _make(DIR),
    "unlink": _remove(REG),
    "rmdir": _remove(DIR),
    "rename": _rename,
}


class ModelState(State):
    """A model state to which effects are applied."""

    def put(self, key: bytes, value: bytes | None) -> None:
        if value is None:
            self.pop(key, None)
        else:
            self[key] = value

    def delete_range(self, start: bytes, end: bytes) -> None:
        for key in [k for k in self if start <= k < end]:
            del self[key]


def check_state(state: State) -> None:
    """Check that names lead to inodes, directories reach the root, and counts are right."""
    for key, value in state.items():
        if key == ROUND_KEY:
            continue
        ino = int.from_bytes(key[:8], "big")
        if not is_inode(key):
            _, target, _ = decode_entries(value)[0]
            if inode_key(target) not in state or inode_key(ino) not in state:
                raise Violation("dangling name")
            continue
        fields = unpack(value)
        if fields[KIND] == DIR:
            if fields[COUNT] != len(_children(state, ino)):
                raise Violation("entry count drifted")
            hops = 0
            while ino != ROOT_INO:
                above = state.get(inode_key(ino))
                hops += 1
                if above is None or hops > 50:
                    raise Violation("directory does not reach the root")
                ino = unpack(above)[PARENT]


# --------------------------------------------------------------------------------- the journal


class JournalModel:
    """One volume's chosen entries and all replies to its clients.

    Entry n leads to `states[n]`.  `submit` records the IDs of the operations in a request.  With
    `blind`, the effects of entries are not compared with those of the model.
    """

    def __init__(self, genesis: bytes, *, blind: bool = False) -> None:
        root = {inode_key(ROOT_INO): new_inode(DIR, ROOT_INO)}
        self.blind = blind
        self.log = [genesis]
        self.states: list[State] = [root, root]  # before and after entry 1, the genesis
        self.checkpoints = [(1, 0), (1, 0)]  # (seq of the entry, covered), the last two
        self.requests: dict[tuple[int, int], list[tuple[int, Op]]] = {}
        self.effects: dict[tuple[int, int], tuple[bool, ...]] = {}  # which transactions write
        self.verdicts: dict[tuple[int, int], tuple[bool, ...]] = {}
        self.applied: dict[int, int] = {}  # operation -> seq
        self.failed: set[int] = set()  # operations that must never take effect
        self.nonces: dict[bytes, int] = {}  # nonce of an open request -> its live session
        self.stamp = entries.decode(genesis).stamp
        self.floor = 0  # newest entry that was acknowledged to a client
        self.answers = 0

    def submit(
        self, sid: SessionId, no: int, ops: list[tuple[int, Op]], txns: Iterable[Txn]
    ) -> None:
        """Record a request of (id, operation) pairs, with one transaction for each."""
        self.requests[sid, no] = ops
        self.effects[sid, no] = tuple(bool(effects) for _, _, effects in txns)

    def choose(self, payload: bytes) -> None:
        """Replay and check a chosen entry."""
        kind, stamp, body = entry = entries.decode(payload)
        if stamp <= self.stamp:
            raise Violation("stamps do not grow")
        self.stamp = stamp
        seq = len(self.log) + 1
        state = self.states[-1]
        if kind == entries.DATA:
            for sid, no, verdicts, effects in body[0]:
                state = self.replay(state, seq, sid, no, verdicts, effects)
            check_state(state)
        elif kind == entries.SESSION:
            sid, _mode, nonce, *_ = body
            if nonce in self.nonces:
                raise Violation("one open made two sessions")
            self.nonces[nonce] = sid
        elif ended := closed_by(typed_entry(entry)):
            self.nonces = {n: sid for n, sid in self.nonces.items() if sid not in ended}
        elif kind == entries.CHECKPOINT:
            covered, *_ = body
            _, covered_before = self.checkpoints[-1]
            if covered > covered_before:
                self.checkpoints = [self.checkpoints[-1], (seq, covered)]
        self.log.append(payload)
        self.states.append(state)

    def check_final(self, sid: SessionId, no: int, verdicts: tuple[bool, ...]) -> None:
        """Check that a request has the same commit results each time it is validated.

        Transactions without effects are exempt, because each reply may refer to a different time.
        """
        known = self.verdicts.setdefault((sid, no), verdicts)
        effects = self.effects.get((sid, no), ())
        for before, now, writes in zip(known, verdicts, effects, strict=True):
            if writes and now != before:
                raise Violation("a verdict was not final")

    def replay(
        self, state: State, seq: int, sid: SessionId, no: int, verdicts: Any, effects: Any
    ) -> State:
        """Replay one request of an entry on the model, and return the new state."""
        self.check_final(sid, no, verdicts)
        expected_effects: list[Effect] = []
        target = ModelState(state)
        for (op_id, op), accepted in zip(self.requests[sid, no], verdicts, strict=True):
            result, _, _, op_effects = run_op(target, op)
            if not accepted or not op_effects:
                if accepted and result == "ok":
                    raise Violation("not serializable: an error became a success")
                continue
            if result != "ok":
                raise Violation(f"not serializable: {op[0]} -> {result}")
            if op_id in self.failed:
                raise Violation("effect of an operation that was answered an error")
            if op_id in self.applied:
                raise Violation("applied twice")
            self.applied[op_id] = seq
            expected_effects += op_effects
            apply(target, op_effects)
        if self.blind:
            target = ModelState(state)
            apply(target, effects)
        elif tuple(expected_effects) != effects:
            raise Violation("not serializable: other effects")
        return target

    def finish(self, op: list[Any], result: Any) -> None:
        """Check the result that an operation returns to the application.

        `op` is [ID, operation, `floor` at its invocation, unused]. A change must be in an entry
        after that floor. Any other result must be right in some state from that floor on.
        """
        op_id, what, invoked, _ = op
        seq = self.applied.get(op_id)
        self.answers += 1
        if result == "ok":
            if seq is None:
                raise Violation("ok without effect")
            if seq <= invoked:
                raise Violation("real-time order")
            self.floor = max(self.floor, seq)
            return
        if seq is not None:
            raise Violation("effect of an operation that was answered an error")
        if not any(run_op(state, what)[0] == result for state in self.states[invoked:]):
            raise Violation(f"stale answer: {what[0]} -> {result}")
        self.failed.add(op_id)


def whole(state: State, effect: Effect) -> Effect:
    """Convert a PATCH that sets a field to a PUT of the whole value."""
    if effect[0] != PATCH:
        return effect
    _, key, changes = effect
    _field, operation, _operand = changes[0]
    if operation != SET:
        return effect
    target = ModelState(state)
    apply(target, [effect])
    return (PUT, key, target[key])


class Stepped(Protocol):
    """A simulation that advances one step at a time."""

    time: int

    def step(self) -> None:
        """Run one event; may raise `Violation`."""
        ...

    def check_end(self) -> None:
        """Run the final checks; may raise `Violation`."""
        ...


def judged(world: Stepped, steps: int, where: str) -> list[str]:
    """Run a world to its end and return the violations."""
    try:
        for _ in range(steps):
            world.step()
        world.check_end()
    except Violation as e:
        return [f"{where} step {world.time}: {e}"]
    return []
