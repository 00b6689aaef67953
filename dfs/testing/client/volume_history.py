"""Records what the clients of one volume did, in diaries and an arena, and checks it.

A *diary* is a directory that one session changes in sequence, so the state after each operation is
known.  Every observation must match one of these states.  It must not be older than the durable
state, than an earlier observation, or than what was acknowledged before it began, unless that was
lost (V4, J5).  Its operations are ("create", name, token), ("unlink", name), ("rename", name, new
name), and any other kind with a name and the file's new size.

The *arena* is a directory in which all clients compete for a few names.  Its history is checked for
linearizability.  Both track lost operations by *lineage*: the operations that one session of one
client acknowledged, and how many of them can be lost.
"""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import trio

from dfs.client.filesystem import FileSystem
from dfs.errors import FsError
from dfs.testing.client.linearizability import OK, UNKNOWN, RecordedCall, check, result_of

ANSWERS = ("ENOENT", "EEXIST", "ENOTDIR", "EISDIR", "ENOTEMPTY")  # other errors: unknown outcome

Listing = Mapping[bytes, tuple[int, int]]  # name -> (token, size)


def settled(fs: FileSystem) -> bool:
    """Whether all that was acknowledged is in the journal."""
    return not fs.session.statistics()["pending"]


@dataclass
class DiaryObservation:
    """The state that a client found in a diary."""

    who: str
    acknowledged: int  # number of operations when the observation began
    attempted: int  # number of operations when it ended
    found: Listing | None  # None: the diary was not there


@dataclass
class Diary:
    """One session's directory, with the operations attempted, acknowledged and made durable."""

    name: bytes
    session: tuple[str, int]  # (client and incarnation, generation)
    ops: list[tuple[Any, ...]] = field(default_factory=list)
    acknowledged: int = 0
    durable: int = 0
    over: bool = False
    looks: list[DiaryObservation] = field(default_factory=list)

    def states(self) -> list[Listing]:
        """The directory after 0, 1, 2, ... of its operations."""
        found: list[Listing] = [{}]
        for op in self.ops:
            found.append(_after(found[-1], op))
        return found

    async def run(
        self, fs: FileSystem, op: tuple[Any, ...], do: Callable[[], Awaitable[Any]]
    ) -> None:
        """Run the next operation. An error ends the diary, because the state is then unknown."""
        self.ops.append(op)
        try:
            await do()
        except BaseException:
            self.over = True
            raise
        self.note(fs)

    def note(self, fs: FileSystem) -> None:
        """Record that the last operation has returned."""
        _, generation = self.session
        if fs.session.generation != generation:
            self.over = True  # either session may have run the operation
            return
        self.acknowledged = len(self.ops)
        if settled(fs):
            self.durable = self.acknowledged

    async def sync(self, fs: FileSystem, do: Callable[[], Awaitable[Any]]) -> None:
        count = self.acknowledged
        await do()
        _, generation = self.session
        if fs.session.generation == generation and not fs.session.over:
            self.durable = max(self.durable, count)

    def judge(self, final: Listing | None) -> list[str]:
        """Return the violations; `final` is the diary's content at the end."""
        looks = [*self.looks, DiaryObservation("the judge", self.durable, len(self.ops), final)]
        states = self.states()
        oldest = 0
        found = []
        for look in looks:
            # Operations that were acknowledged and proved durable preceded the observation.
            oldest = max(oldest, min(look.acknowledged, self.durable))
            if look.found is None:
                found.append(f"V4: {look.who} did not find {self.name!r}, which was fsynced before")
                continue
            fits = [n for n in range(oldest, look.attempted + 1) if states[n] == look.found]
            if fits:
                # The writer sees its uncommitted changes, but other clients need not.
                writer, _ = self.session
                own = look.who == writer
                oldest = max(oldest, min(fits[0], self.acknowledged) if own else fits[0])
            elif not self._rerun(states, look):
                found.append(
                    f"V4: {look.who} found {dict(look.found)} in {self.name!r}, which is no state"
                    f" of it after operation {oldest} to {look.attempted}; durable {self.durable}"
                )
        return found

    def _rerun(self, states: list[Listing], look: DiaryObservation) -> bool:
        """Whether the observation fits a loss after which the next session ran the last op."""
        if self.acknowledged == len(self.ops):
            return False
        return any(
            _after(states[n], self.ops[-1]) == look.found
            for n in range(self.durable, len(self.ops))
        )


def _after(state: Listing, op: tuple[Any, ...]) -> Listing:
    have = dict(state)
    kind, name, *operands = op
    if kind == "create":
        token = operands[0]
        have[name] = (token, 0)
    elif name not in have:
        return state  # an earlier operation was lost
    elif kind == "unlink":
        del have[name]
    elif kind == "rename":
        new_name = operands[0]
        have[new_name] = have.pop(name)
    else:
        token, _ = have[name]
        size = operands[0]
        have[name] = (token, size)
    return have


@dataclass
class _Lineage:
    ops: list[int] = field(default_factory=list)  # indexes into the history
    durable: int = 0  # number of `ops` that are durable
    stranded_at: float | None = None


class Arena:
    """The history of the names for which all clients compete."""

    def __init__(self) -> None:
        self.tokens = 0
        self._history: list[RecordedCall] = []
        self._lineages: dict[tuple[str, int], _Lineage] = {}

    def token(self) -> int:
        """Return a unique number that identifies the next file or directory."""
        self.tokens += 1
        return self.tokens

    def names(self) -> list[bytes]:
        """Return all names that occur in the history."""
        return sorted({name for op in self._history for name in op.names})

    async def run(
        self, fs: FileSystem, client: str, what: tuple[Any, ...], do: Callable[[], Awaitable[Any]]
    ) -> None:
        """Run and record one operation; errors outside `ANSWERS` are raised again."""
        called = trio.current_time()
        result = UNKNOWN
        try:
            got = await do()
            result = OK if got is None else got
        except FsError as e:
            result = result_of(e.errno)
            if result not in ANSWERS:
                result = UNKNOWN
                raise
        finally:
            self._note(fs, RecordedCall(client, what, result, called, trio.current_time()))

    def _note(self, fs: FileSystem, op: RecordedCall) -> None:
        if op.result is UNKNOWN:
            self._history.append(op)
            return
        session = (op.client, fs.session.generation)
        lineage = self._lineages.setdefault(session, _Lineage())
        lineage.ops.append(len(self._history))
        self._history.append(replace(op, session=session))
        if settled(fs):
            lineage.durable = len(lineage.ops)

    async def sync(self, fs: FileSystem, client: str, do: Callable[[], Awaitable[Any]]) -> None:
        generation = fs.session.generation
        lineage = self._lineages.setdefault((client, generation), _Lineage())
        count = len(lineage.ops)
        await do()
        if fs.session.generation == generation and not fs.session.over:
            lineage.durable = max(lineage.durable, count)

    def note_fenced(self, fs: FileSystem, client: str) -> None:
        """Record that a live client has lost its session."""
        lineage = self._lineages.get((client, fs.session.generation))
        if lineage is not None and fs.session.stranded is not None:
            lineage.stranded_at = trio.current_time()

    def history(self) -> list[RecordedCall]:
        """Return all operations, with those that can be lost marked as volatile."""
        found = list(self._history)
        for lineage in self._lineages.values():
            for i in lineage.ops[lineage.durable :]:
                found[i] = replace(found[i], volatile=True, stranded_at=lineage.stranded_at)
        return found

    def judge(self) -> list[str]:
        """Return the violations of linearizability."""
        verdict = check(self.history())
        found = [f"J3: {text}" for text in verdict.violations]
        if verdict.undecided:
            found.append(f"J3: of {verdict.partitions} histories {verdict.undecided} are undecided")
        return found
