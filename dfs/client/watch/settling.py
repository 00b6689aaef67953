"""`--settle`: holds back the events of a file until it has stopped changing."""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import NamedTuple

from dfs.client.history.versions import ATTRIBUTES, CREATED, REMOVED, RENAMED
from dfs.client.watch.cursor import WatchCursor
from dfs.client.watch.events import READY, RESCAN, WatchEvent

MAX_HELD = 10_000  # files; beyond that the oldest is reported early
JOINER = "_"  # between the two positions in a cursor


class _HeldEvent(NamedTuple):
    event: WatchEvent
    due: float
    resume: str  # the cursor before the file's first held event
    repeated: bool = False  # the consumer may have got it before the watch was restarted


class EventSettler:
    """Merges and delays events, so that applying its output still reproduces the tree.

    While events are held, a cursor has two positions: before the oldest held event, and after the
    last event that was taken in. A restarted watch reads the events between them again, but only to
    rebuild the held ones. It thereby loses none, and repeats no rename or removal.
    """

    def __init__(self, seconds: float, seen: WatchCursor | None = None) -> None:
        """`seen` is the second position in the cursor of a restarted watch."""
        self._seen = seen  # until the watch is past it
        self._seconds = seconds
        self._held: dict[str, _HeldEvent] = {}  # by path, in the order of `resume`
        self._cursor = ""  # of the last event that was taken in completely
        self._listing = False

    def __len__(self) -> int:
        return len(self._held)

    def add(self, event: WatchEvent, now: float) -> Iterator[WatchEvent]:
        """Take in an event, and yield the events that must not wait."""
        seen = self._seen
        if seen is not None and event.what == READY:
            self._cursor = event.cursor
            yield event._replace(cursor=f"{event.cursor}{JOINER}{seen}")
            return
        if seen is not None and event.what != RESCAN:
            order = WatchCursor.parse(event.cursor).order
            if order <= seen.order:
                list(self._take_in(event, now, repeated=True))  # The consumer has these already.
                self._seen = None if order == seen.order else seen
                return
        self._seen = None
        yield from self._take_in(event, now, repeated=False)
        yield from self._release([*islice(self._held, max(0, len(self._held) - MAX_HELD))])

    def _take_in(self, event: WatchEvent, now: float, *, repeated: bool) -> Iterator[WatchEvent]:
        what, attr, held = event.what, event.attr, self._held
        passes = True
        if attr is None:
            self._listing = what == RESCAN
            held.clear()
        elif what == RENAMED and attr.is_dir:
            self._move_held(event.old_path or "", event.path)
        elif what == RENAMED:
            yield from self._release([p for p in (event.old_path, event.path) if p and p in held])
        elif what == REMOVED:
            last = held.get(event.path)
            passes = last is None or last.repeated or last.event.what != CREATED
            for path in self._at(event.path, attr.is_dir):
                del held[path]
        elif not self._listing and (attr.is_file or event.path in held):
            passes = False
            first = held.get(event.path) or _HeldEvent(event, now, self._cursor, repeated)
            what = what if first.event.what == ATTRIBUTES else first.event.what
            held[event.path] = first._replace(
                event=event._replace(what=what), due=now + self._seconds
            )
        self._cursor = event.cursor
        if passes:
            yield self._with_safe_cursor(event)

    def due(self, now: float) -> Iterator[WatchEvent]:
        """Yield the events that have settled. All changes up to `now` must have been added."""
        return self._release([path for path, held in self._held.items() if held.due <= now])

    def _at(self, path: str, is_dir: bool) -> list[str]:
        """The held paths that are `path` or below it."""
        if is_dir:
            return [other for other in self._held if other.startswith(f"{path}/")]
        return [path] if path in self._held else []

    def _move_held(self, old: str, new: str) -> None:
        """Give the held files in a renamed directory their new paths, and keep their order."""
        moved = {path: new + path.removeprefix(old) for path in self._at(old, is_dir=True)}
        if moved:
            before, self._held = self._held, {}
            for path, held in before.items():
                event = held.event._replace(path=moved.get(path, path))
                self._held[event.path] = held._replace(event=event)

    def _release(self, paths: Iterable[str]) -> Iterator[WatchEvent]:
        for path in paths:
            yield self._with_safe_cursor(self._held.pop(path).event)

    def _with_safe_cursor(self, event: WatchEvent) -> WatchEvent:
        oldest = next(iter(self._held.values()), None)
        before = "" if oldest is None else oldest.resume + JOINER
        return event._replace(cursor=before + self._cursor)
