"""Checks what programs on several mounts saw against the guarantees of `docs/consistency.md`.

`judge(lines, faults)` takes the lines of `program.py` and describes each violation.

- *Names* are linearizable, except that the existence of a name may be 1.5 s stale.  An operation
  counts if its directory was synced afterwards.  Otherwise its outcome is unknown.
- A *line* that was appended and synced appears once, in one piece, after its writer's previous line.
  Other lines appear at most once.  An open sees all lines that were synced before it.
- *Locks* exclude each other, and a new holder reads what the previous holder wrote.  Any part of those
  writes may be missing if that holder's mount was lost under the lock, or soon after without a sync.
- An open *file* stays intact, whatever happens to its name.

Other errors are allowed only on a mount that was killed, or paused for longer than the session timeout.
"""

import itertools
import json
import math
from collections import defaultdict
from dataclasses import dataclass, field, replace
from typing import Any

from dfs.testing.client import linearizability
from tests.contest.program import SLOT, unpacked

STALE = 1.5  # seconds that a name, or data of an open file, may be old
SILENCE = 10.0  # seconds of pause after which a mount may have lost its session
AFTER = 15.0  # seconds within which a resumed mount notices that
PAGE = 4096
MAX_CONTENTS = 500  # possible contents of a file, beyond which they are no longer tracked
POSITIVE = {"EEXIST", "EISDIR", "ENOTDIR"}  # these imply that a name exists
NAMES = {"create", "mkdir", "unlink", "rmdir", "rename", "lookup"}
USUAL = {"ENOENT", "EEXIST", "EISDIR", "ENOTDIR"}
LOST = {"EIO", "ENOTCONN", "ECONNABORTED"}


@dataclass(slots=True)
class Call:
    """One operation of a program."""

    who: str  # number.mount.life
    what: tuple[Any, ...]
    called: float
    returned: float = math.inf
    result: str | None = None  # "ok", the name of an errno, or None if unknown
    value: Any = None

    @property
    def mount(self):
        return int(self.who.split(".")[1])

    def __str__(self):
        what = " ".join(str(w)[:40] for w in self.what)
        return f"[{self.called:.3f}-{self.returned:.3f}] {self.who} {what} -> {self.result}"


@dataclass(slots=True)
class Fault:
    """A mount was killed or stopped."""

    mount: int
    kind: str  # "kill" | "stop"
    begin: float
    end: float  # when the mount resumed or was replaced


def parse(who, lines):
    """The operations of one program, in their order."""
    calls = {}
    for line in lines:
        number, at, *more = json.loads(line)
        if number > 0:
            calls[number] = Call(who, tuple(more), at)
        elif number:
            call = calls[-number]
            call.returned, (call.result, call.value) = at, more
    return list(calls.values())


@dataclass(slots=True)
class Judge:
    """See the module's docstring."""

    programs: list[list[Call]]
    faults: list[Fault] = field(default_factory=list)
    wrong: list[str] = field(default_factory=list)
    undecided: int = 0  # histories of names
    unfollowed: int = 0  # times that a file under locks could have had too many contents

    def run(self):
        """Return all violations."""
        self.errors()
        self.names()
        self.lines()
        self.locks()
        self.files()
        return self.wrong

    def calls(self, *kinds):
        return [call for calls in self.programs for call in calls if call.what[0] in kinds]

    def lost(self, mount, begin, end):
        """Whether a mount may have lost its session during an interval."""
        return any(
            fault.mount == mount
            and fault.begin <= end
            and (fault.kind == "kill" or fault.end - fault.begin >= SILENCE)
            and begin <= fault.end
            for fault in self.faults
        )

    def disturbed(self, mount, begin, end):
        """Whether a mount may have noticed the loss of its session during an interval."""
        return self.lost(mount, begin - AFTER, end)

    # ------------------------------------------------------------------ errors

    def errors(self):
        for calls in self.programs:
            since = {}  # open file -> time of the open
            for call in calls:
                kind, result = call.what[0], call.result
                if kind in ("open", "make", "hold") or kind == "lock":
                    since.setdefault(call.what[1], call.called)
                if result in (None, "ok") or (kind in NAMES and result in USUAL):
                    continue
                if result == "ENOENT" and kind in ("remove", "replace"):
                    continue
                if result == "ENOENT" and kind == "hold" and call.what[1] in ("held1", "held2"):
                    continue
                begin = min(since.get(w, call.called) for w in call.what[1:2] or ("",))
                if result in LOST and self.disturbed(call.mount, begin, call.returned):
                    continue
                self.wrong.append(f"an error for no reason: {call}")

    # ------------------------------------------------------------------ names

    def names(self):
        found = []
        changed = self.changed()
        for calls in self.programs:
            loose = []
            for call in calls:
                if call.what[0] == "settle":
                    found += [self.operation(c, changed) for c in self.settled(loose, call.result)]
                    loose = []
                elif call.what[0] in NAMES:
                    loose.append(call)
            found += [self.operation(c, changed) for c in self.settled(loose, None)]
        found = [
            op for op in found if op.result is not linearizability.UNKNOWN or op.what[0] != "lookup"
        ]
        verdict = linearizability.check(found)
        self.undecided += verdict.undecided
        self.wrong += verdict.violations

    def changed(self):
        """Map (mount, name) to its changes: when each returned, and how fresh the name was then.

        The two times differ only if other mounts changed the name concurrently. The change may then
        have taken effect before theirs, and the state that it saw may be stale.
        """
        changes = defaultdict(list)
        for call in self.calls(*NAMES - {"lookup"}):
            renamed = call.what[0] == "rename"
            if call.result == "ok" and not (renamed and self.same(call)):
                for name in call.what[1 : 3 if renamed else 2]:
                    changes[name].append(call)
        found = defaultdict(list)
        for name, calls in changes.items():
            for call in calls:
                rivals = (
                    other.mount != call.mount
                    and other.called < call.returned
                    and other.returned > call.called
                    for other in calls
                )
                after = math.nextafter(call.returned, math.inf)  # at the same moment: in any order
                since = call.called if any(rivals) else after
                found[call.mount, name].append((call.returned, since))
        return found

    def settled(self, calls, result):
        """The outcomes of operations, given the result of an fsync of their directory.

        Without a successful fsync they may be lost. Each has taken effect or never will, and its
        result may depend on names that other mounts have not seen.
        """
        if result == "ok":
            return calls
        changes = [c for c in calls if c.what[0] != "lookup" and c.result in (None, "ok", *LOST)]
        return [replace(call, result=None) for call in changes]

    def operation(self, call, changed):
        kind, *names = call.what
        called, result = call.called, call.result
        # Each name may have been cached at a different time.
        if kind == "rename" and result in POSITIVE:
            kind = {"EEXIST": "create", "EISDIR": "unlink", "ENOTDIR": "rmdir"}[result]
            names = [names[1], *[0] * (kind == "create")]
        if result in (None, *LOST):
            result = linearizability.UNKNOWN
        elif kind == "lookup" and result == "ok":
            result = call.value
        if kind == "rename" and result == "ok" and self.same(call):
            result = linearizability.UNKNOWN
        if result in POSITIVE or (kind == "lookup" and call.result == "ok"):
            involved = [n for n in names if isinstance(n, str)]
            known = [
                since
                for name in involved
                for returned, since in changed[call.mount, name]
                if returned <= call.called
            ]
            called = max(called - STALE, *known, -math.inf)
        what = (kind, *(n.encode() if isinstance(n, str) else n for n in names))
        return linearizability.RecordedCall(call.who, what, result, called, call.returned)

    def same(self, call):
        """Whether both names may have referred to the same file, as far as the mount knew.

        POSIX makes such a rename a no-op, and the kernel sends no request.
        """
        _, old, new, _ = call.what
        moved = {
            name
            for other in self.calls("rename")
            if other.mount != call.mount
            and other.called < call.returned
            and other.returned > call.called - STALE
            for name in other.what[1:3]
        }
        return old == new or {old, new} <= moved

    # ------------------------------------------------------------------ appends

    def lines(self):
        """Check each log's reads against the lines that were written and synced by then."""
        begun, certain = defaultdict(dict), defaultdict(dict)  # turn -> line -> when
        for calls in self.programs:
            loose = defaultdict(list)
            for call in calls:
                kind, *what = call.what
                if kind == "append":
                    turn, number, size = what
                    line = (call.who, number)
                    begun[turn][line] = (call.called, size)
                    if call.result == "ok" and call.value == size:
                        loose[turn].append(line)
                    else:  # an error is reported once, and may concern earlier writes
                        loose.pop(turn, None)
                elif kind in ("fsync", "close") and what[0] == "log":
                    # A close does not wait for disks.
                    until = call.returned + AFTER
                    kept = kind == "fsync" or not self.lost(call.mount, call.returned, until)
                    if call.result == "ok" and kept:
                        certain[what[1]] |= dict.fromkeys(loose.pop(what[1], ()), call.returned)
                    else:  # the outcome is now unknown
                        loose.pop(what[1], None)
        reads = defaultdict(list)
        for call in self.calls("read"):
            if call.what[1] == "log" and call.result == "ok":
                reads[call.what[2]].append(call)
        for turn, found in reads.items():
            for call in found:
                why = self.log(unpacked(call.value), begun[turn], certain[turn], call)
                if why:
                    self.wrong.append(f"log{turn}: {why}: {call}")
            last = {unpacked(call.value) for call in found if call.who.startswith("last")}
            if len(last) > 1:
                self.wrong.append(f"log{turn} differs between mounts")

    def log(self, text, begun, certain, read):
        seen = {}
        *lines, rest = text.split(b"\n")
        final = read.who.startswith("last")
        for line in lines:
            try:
                who, number, more = line.decode().split(":")
                written = begun.get((who, int(number)))
            except ValueError:
                written = None
            if written is None or len(line) + 1 != written[1] or more.strip("x") != ";":
                if final:
                    return f"a line that nobody wrote: {line[:60]!r}"
                continue
            if (who, int(number)) in seen and (
                final or certain.get((who, int(number)), math.inf) < read.called
            ):  # an unsynced line may be placed between two reads of a program
                return f"a line is there twice: {who}:{number}"
            seen[who, int(number)] = len(seen)
        if final and rest:
            return f"half a line at the end: {rest[:60]!r}"
        lost = [n for n, at in certain.items() if at < read.called and n not in seen]
        if lost:
            return f"{len(lost)} synced lines are lost, the first {lost[0]}"
        if final:
            for who in {w for w, _ in seen}:
                mine = [n for w, n in seen if w == who]
                if mine != sorted(mine):
                    return f"lines of {who} are out of order"
        return ""

    # ------------------------------------------------------------------ locks

    def locks(self):
        """Sections under a lock, in the order in which it was granted."""
        sections = defaultdict(list)
        for calls in self.programs:
            present = {}
            for call in calls:
                key = call.what[1] if len(call.what) > 1 else None
                if call.what[0] == "lock" and call.result == "ok":
                    present[key] = Section(call, [], call.what[2])
                    sections[key].append(present[key])
                elif key in present:
                    present[key].add(call)
                    if call.what[0] in ("unlock", "close"):
                        del present[key]
        for key, found in sections.items():
            found.sort(key=lambda s: s.lock.returned)
            self.exclusion(key, found)
            self.contents(key, found)

    def exclusion(self, key, found):
        """Check that no lock is granted while another program certainly holds it."""
        held = []
        for section in found:
            at = section.lock.returned
            held = [h for h in held if self.held_until(h) > at]
            for other in held:
                if not (other.shared and section.shared):
                    self.wrong.append(f"{key}: locked twice at once: {other.lock}, {section.lock}")
            held.append(section)

    def held_until(self, section):
        """The time until which the lock was certainly held."""
        until = section.ended
        for fault in self.faults:
            here = fault.mount == section.lock.mount and fault.end > section.lock.returned
            if here and (fault.kind == "kill" or fault.end - fault.begin >= SILENCE):
                until = min(until, fault.begin)
        return until

    def contents(self, key, found):
        length = SLOT if key.startswith("slots") else 0
        maybe = [b""]  # None if there are too many to track, until the next certain read
        writer = None
        for section in found:
            read = next(
                (c for c in section.calls if c.what[0] == "read" and c.result == "ok"), None
            )
            if read is not None:
                content = unpacked(read.value)
                padded = content.ljust(length, b"\0")
                if maybe and not any(padded == m.ljust(length, b"\0") for m in maybe):
                    shown = ", ".join(f"{len(m)}:{m[:40]!r}" for m in maybe[:3])
                    self.wrong.append(
                        f"{key}: {read} has {len(content)}:{content[:40]!r}, not what its last owner"
                        f" {writer and writer.lock} left: {shown}; {difference(padded, maybe[-1])}"
                    )
                seen = [padded if length else content]
                if self.lasts(section):
                    maybe = seen
                elif maybe:
                    maybe = [*seen, *maybe]
            if not section.shared and maybe:
                certain = section.certain and self.lasts(section)
                maybe, writer = section.leaves(maybe, length, certain), section
                if len(maybe) > MAX_CONTENTS:
                    self.unfollowed += 1
                    maybe = None

    def lasts(self, section):
        """Whether the reads and writes under a lock are durable.

        A mount that is alone on the volume holds its write lease. It can then lose unsynced changes
        even after the unlock.
        """
        end = section.calls[-1].returned if section.calls else section.lock.returned
        return section.synced or not self.lost(section.lock.mount, end, end + AFTER)

    # ------------------------------------------------------------------ files that others have open

    def files(self):
        begun, synced = defaultdict(list), defaultdict(list)
        for call in self.calls("version"):
            begun[call.what[1]].append((call.called, call.what[2]))
        for call in self.calls("synced"):
            if call.result == "ok":
                synced[call.what[1]].append((call.returned, call.what[2]))
        for call in self.calls("look"):
            if call.result != "ok":
                continue
            _, token, opened = call.what
            seen, version, whole = call.value
            if not whole or (token is not None and token != seen):
                self.wrong.append(f"a file that is open has changed: {call} {call.value}")
            known = max(opened, call.called - STALE)
            least = max((v for at, v in synced[seen] if at < known), default=0)
            most = max((v for at, v in begun[seen] if at < call.returned), default=0)
            if not least <= version <= most:
                self.wrong.append(f"version {version}, not {least} to {most}: {call} {call.value}")


@dataclass(slots=True)
class Section:
    """The operations of a program under one lock."""

    lock: Call
    calls: list[Call]
    shared: bool
    ended: float = math.inf  # when it began to unlock

    def add(self, call):
        self.calls.append(call)
        if call.what[0] in ("unlock", "close"):
            self.ended = call.called

    @property
    def certain(self):
        """Whether all operations succeeded."""
        done = self.calls and self.calls[-1].what[0] in ("unlock", "close")
        return done and all(c.result == "ok" for c in self.calls)

    @property
    def synced(self):
        """Whether nothing was changed after an fsync."""
        kinds = [c.what[0] for c in self.calls if c.result == "ok" or c.what[0] != "fsync"]
        return "fsync" in kinds and not {"write", "truncate"} & {*kinds[kinds.index("fsync") :]}

    def leaves(self, maybe, length, certain):
        """The possible contents of the file afterwards. With `certain`, all operations took effect."""
        found = list(maybe)
        for before in maybe:
            now = before
            for call in self.calls:
                if call.what[0] == "truncate":
                    now = now[: call.what[2]].ljust(call.what[2], b"\0")
                elif call.what[0] == "write":
                    at, data = call.what[2], unpacked(call.what[3])
                    if not certain:
                        cuts = range(PAGE - at % PAGE, len(data), PAGE)
                        found += [over(now, at, data[:cut]) for cut in cuts]
                    now = over(now, at, data)
                else:
                    continue
                found.append(now)
            if certain:
                return [now]
        return list(dict.fromkeys(found))


def over(content, at, data):
    """Content with data written at an offset."""
    return content.ljust(at, b"\0")[:at] + data + content[at + len(data) :]


def difference(found, wanted):
    """Where two contents begin to differ."""
    pairs = enumerate(itertools.zip_longest(found, wanted))
    return next((f"first difference at {i}" for i, (a, b) in pairs if a != b), "equal")
