"""Holds back the events of a file until it has stopped changing and has its final name."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from math import inf

from dfs.client.history.versions import ATTRIBUTES, CHANGED, CREATED, REMOVED, RENAMED
from dfs.client.watch.cursor import WatchCursor
from dfs.client.watch.events import READY, RESCAN, WatchEvent
from dfs.client.watch.temporary_names import looks_temporary
from dfs.volume.watching import MAX_CURSOR_LAG

MAX_HELD = 10_000  # files; beyond that the oldest is reported early
JOINER = "_"  # between the positions in a cursor
# Seconds without a change after which a file with a temporary name is reported after all. Such a
# file holds the cursor back for up to `LINGER + MAX_PINNED`, which is half of `MAX_CURSOR_LAG`. The
# other half is left for the pause between two cursors.
LINGER = MAX_CURSOR_LAG / 4
MAX_PINNED = MAX_CURSOR_LAG / 4  # seconds for which the changes of such a file hold the cursor back
PLACEHOLDER_SUFFIX = ".part"

_START = WatchCursor(0, 0)  # before all events


@dataclass(slots=True, eq=False)
class _HeldEvent:
    event: WatchEvent
    resume: WatchCursor  # the position before the file's first held event
    since: float  # when `resume` was set
    last: WatchCursor = _START  # the position of the event that set `due`
    due: float = inf
    repeated: bool = False  # the consumer may have got it before the watch was restarted


class EventSettler:
    """Merges and delays events, so that applying its output still reproduces the tree.

    A file is held for `seconds`, which may be 0, or for `LINGER` if its name looks temporary. A
    new file that is renamed meanwhile is reported only under its new name.

    While events are held, a cursor has up to three positions: `resume`, before the oldest held
    event; `seen`, after the last event that was taken in; and `released`, the last change of the
    last file that has settled. A restarted watch reads the events from `resume` to `seen` again,
    but only to rebuild the held ones, and drops the files that had settled by `released`. It
    thereby loses none, and repeats no rename or removal.

    For example, files a and b are created at positions 1 and 2, and a changes at 3. When b has
    settled, `resume` is 0, `seen` is 3 and `released` is 2. A restarted watch *replays* 1 to 3 and
    yields nothing. It then drops b, and holds a, whose last change is after `released`.
    """

    def __init__(
        self, seconds: float, seen: WatchCursor | None = None, released: WatchCursor | None = None
    ) -> None:
        """`seen` and `released` are the further positions in the cursor of a restarted watch."""
        self._seen = seen  # where the replay ends; None if no replay is running
        self._released = released or _START
        self._seconds = seconds
        self._held: dict[str, _HeldEvent] = {}  # by path
        self._queue: dict[_HeldEvent, None] = {}  # the same, in the order of `resume`
        self._position = _START  # of the last event that was taken in completely
        self._listing = False  # between RESCAN and READY, when events pass without delay
        self._has_rebuilt = False  # whether events from before a restart may be held

    def __len__(self) -> int:
        return len(self._held)

    @property
    def cursor(self) -> str:
        """The cursor from which a restarted watch yields all that this one has not yielded."""
        oldest = next(iter(self._queue), None)
        if oldest is None and self._seen is None:
            return str(self._position)
        resume = self._position if oldest is None else oldest.resume
        positions = [resume, self._seen or self._position]
        if self._released.order > resume.order:
            positions.append(self._released)
        return JOINER.join(map(str, positions))

    def add(self, event: WatchEvent, now: float, *, replaces: bool = False) -> Iterator[WatchEvent]:
        """Take in an event, and yield the events that must not wait.

        `replaces` says that the new path of a rename was in use.
        """
        position = WatchCursor.parse(event.cursor)
        is_notice = event.attr is None  # about the watch itself, such as RESCAN or READY
        if is_notice:
            self._listing = event.what == RESCAN
            self._position = position
            if event.what != READY:
                self._seen = None
                self._released = _START
                self._held.clear()
                self._queue.clear()
            yield event._replace(cursor=self.cursor)
        elif self._listing:
            yield event
        elif self._seen is not None and position.order <= self._seen.order:
            self._take_in(event, position, now, replaces)  # The consumer has the result already.
            self.advance(position)
        else:
            self._end_replay()
            yield from self._add_new(event, position, now, replaces)

    def _add_new(
        self, event: WatchEvent, position: WatchCursor, now: float, replaces: bool
    ) -> Iterator[WatchEvent]:
        """Take in an event that is not part of a replay.

        If `seconds` is 0, a file settles within this call unless its name looks temporary.
        """
        if self._has_rebuilt and not self._seconds:  # The watch before the restart had `--settle`.
            self._has_rebuilt = False
            yield from self._settle([h for h in self._queue if not looks_temporary(h.event.path)])
        passing = self._take_in(event, position, now, replaces)
        self._position = position
        held = None if looks_temporary(event.path) else self._held.get(event.path)
        if not self._seconds and held is None:
            self._released = position
        if passing is not None:
            yield passing._replace(cursor=self.cursor)
        if not self._seconds and held is not None:
            yield from self._settle([held])
        for oldest in [*islice(self._queue, max(0, len(self._held) - MAX_HELD))]:
            self._drop(oldest)
            yield oldest.event._replace(cursor=self.cursor)

    def advance(self, position: WatchCursor) -> None:
        """Record that all events up to `position` were added."""
        if position.order > self._position.order:
            self._position = position
        if self._seen is not None and position.order >= self._seen.order:
            self._end_replay()

    def due(self, now: float) -> Iterator[WatchEvent]:
        """Yield the events that have settled. All changes up to `now` must have been added."""
        due = [held for held in self._queue if held.due <= now]
        return self._settle(due if self._seen is None else [])

    def _settle(self, due: list[_HeldEvent]) -> Iterator[WatchEvent]:
        """Yield held events in the order of their last changes, which `released` relies on."""
        waiting = self._placeholders(due)
        in_turn = True
        for held in sorted(due, key=lambda held: held.last.order):
            if held in waiting:
                in_turn = False  # If `released` passed this file, a restart would drop it.
                continue
            self._drop(held)
            if in_turn and not looks_temporary(held.event.path):
                self._released = max(self._released, held.last, key=lambda cursor: cursor.order)
            yield held.event._replace(cursor=self.cursor)

    def _end_replay(self) -> None:
        """Drop the rebuilt events that the consumer got before the restart."""
        if self._seen is None:
            return
        self._seen = None
        self._has_rebuilt = True
        for held in [*self._queue]:
            if held.last.order <= self._released.order and not looks_temporary(held.event.path):
                self._drop(held)

    def _take_in(
        self, event: WatchEvent, position: WatchCursor, now: float, replaces: bool
    ) -> WatchEvent | None:
        """Update the held events, and return the event that the consumer must get at once."""
        is_dir = event.attr is not None and event.attr.is_dir
        held = self._held.get(event.path)
        if event.what == RENAMED and is_dir:
            for below in self._below(event.old_path or ""):
                self._move(below, event.path + below.event.path.removeprefix(event.old_path or ""))
        elif event.what == RENAMED:
            return self._rename(event, position, now, replaces)
        elif event.what == REMOVED:
            for gone in self._below(event.path) if is_dir else [held] if held else []:
                self._drop(gone)
            if held is not None and _is_unknown(held):
                return None
        elif held is not None or (event.attr is not None and event.attr.is_file):
            held = held or self._hold(event, position, now)
            what = event.what if held.event.what == ATTRIBUTES else held.event.what
            self._touch(held, event._replace(what=what), position, now)
            return None
        return event

    def _rename(
        self, event: WatchEvent, position: WatchCursor, now: float, replaces: bool
    ) -> WatchEvent | None:
        """Take in the rename of a file.

        It is an *arrival* if it ends an upload: the consumer does not know the file yet, or knows
        it by a temporary name. The new path is then held as created, or as changed if the consumer
        knows a file there.
        """
        old_path = event.old_path or ""
        source = self._held.get(old_path)
        target = self._held.get(event.path)
        is_new = source is not None and source.event.what == CREATED
        is_file = event.attr is not None and event.attr.is_file
        was_temporary = is_file and looks_temporary(old_path)
        is_arrival = is_new or (was_temporary and not looks_temporary(event.path))
        if not is_arrival:
            if target is not None:
                self._drop(target)
            if source is not None:
                self._move(source, event.path)
            return event
        # Of the two, the event that was held first stays, because it has the earlier `resume`.
        both = [held for held in (source, target) if held is not None]
        both.sort(key=lambda held: held.resume.order)
        target_is_known = replaces and (target is None or target.event.what != CREATED)
        arrival = event._replace(what=CHANGED if target_is_known else CREATED, old_path=None)
        removal = event._replace(what=REMOVED, path=old_path, old_path=None)
        source_is_unknown = source is not None and _is_unknown(source)
        for later in both[1:]:
            self._drop(later)
        held = both[0] if both else self._hold(arrival, position, now)
        self._move(held, event.path)
        held.repeated = self._seen is not None or (target is not None and target.repeated)
        if is_new and target is None and not (was_temporary or looks_temporary(event.path)):
            held.event = arrival  # Its wait goes on, so `released` still tells if it had settled.
        else:
            self._touch(held, arrival, position, now)
        return None if source_is_unknown else removal

    def _hold(self, event: WatchEvent, position: WatchCursor, now: float) -> _HeldEvent:
        held = _HeldEvent(event, self._position, now, repeated=self._seen is not None)
        self._held[event.path] = held
        self._queue[held] = None
        return held

    def _touch(
        self, held: _HeldEvent, event: WatchEvent, position: WatchCursor, now: float
    ) -> None:
        """Record a change of a held file, which begins its wait anew."""
        temporary = looks_temporary(event.path)
        held.event = event
        held.last = position
        held.due = now + max(self._seconds, LINGER if temporary else 0.0)
        # A long upload must not outlast the cursor. Its rename needs no earlier event.
        if temporary and now - held.since > MAX_PINNED:
            del self._queue[held]
            self._queue[held] = None
            held.resume = self._position
            held.since = now

    def _below(self, path: str) -> list[_HeldEvent]:
        return [held for other, held in self._held.items() if other.startswith(f"{path}/")]

    def _move(self, held: _HeldEvent, path: str) -> None:
        del self._held[held.event.path]
        held.event = held.event._replace(path=path)
        self._held[path] = held

    def _drop(self, held: _HeldEvent) -> None:
        del self._held[held.event.path], self._queue[held]

    def _placeholders(self, candidates: Iterable[_HeldEvent]) -> set[_HeldEvent]:
        """The new, empty files that a held download will replace.

        Firefox reserves the name `a.pdf`, and writes to `a.pdf.part` or `a.RANDOM.pdf.part`.
        """
        empty = [
            held
            for held in candidates
            if held.event.what == CREATED and held.event.attr and not held.event.attr.size
        ]
        if not empty or not self._seconds:
            return set()
        downloads = {_stem(path) for path in self._held if path.endswith(PLACEHOLDER_SUFFIX)}
        return {
            held
            for held in empty
            if _stem(held.event.path) in downloads and not looks_temporary(held.event.path)
        }


def _is_unknown(held: _HeldEvent) -> bool:
    """Whether the consumer has certainly never heard of the file."""
    return held.event.what == CREATED and not held.repeated


def _stem(path: str) -> tuple[str, str]:
    directory, _, name = path.rpartition("/")
    return directory, name.partition(".")[0]
