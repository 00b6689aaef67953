"""`--settle`: holds back the events of a file until it has stopped changing."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from dfs.client.history.versions import ATTRIBUTES, CREATED, REMOVED, RENAMED
from dfs.client.watch.events import RESCAN, WatchEvent

MAX_HELD = 10_000  # files; beyond that the oldest is reported early


class _HeldEvent(NamedTuple):
    event: WatchEvent
    due: float
    resume: str  # the cursor before the file's first held event


class EventSettler:
    """Merges and delays events, so that applying its output still reproduces the tree.

    The cursor of its output stays before all held events, so a restarted watch loses none.
    """

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._held: dict[str, _HeldEvent] = {}  # by path, in the order of `resume`
        self._cursor = ""  # of the last event that was taken in completely
        self._listing = False

    def __len__(self) -> int:
        return len(self._held)

    def add(self, event: WatchEvent, now: float) -> Iterator[WatchEvent]:
        """Take in an event, and yield the events that must not wait."""
        what, attr, held = event.what, event.attr, self._held
        passes = True
        if attr is None:
            self._listing = what == RESCAN
            held.clear()
        elif what == RENAMED:
            names = (event.old_path or "", event.path)
            yield from self._release([p for name in names for p in self._at(name, attr.is_dir)])
        elif what == REMOVED:
            passes = event.path not in held or held[event.path].event.what != CREATED
            for path in self._at(event.path, attr.is_dir):
                del held[path]
        elif not self._listing and (attr.is_file or event.path in held):
            passes = False
            first = held.get(event.path) or _HeldEvent(event, now, self._cursor)
            what = what if first.event.what == ATTRIBUTES else first.event.what
            held[event.path] = _HeldEvent(
                event._replace(what=what), now + self._seconds, first.resume
            )
        self._cursor = event.cursor
        if passes:
            yield self._with_safe_cursor(event)
        if len(held) > MAX_HELD:
            yield from self._release([next(iter(held))])

    def due(self, now: float) -> Iterator[WatchEvent]:
        """Yield the events that have settled. All changes up to `now` must have been added."""
        return self._release([path for path, held in self._held.items() if held.due <= now])

    def _at(self, path: str, is_dir: bool) -> list[str]:
        """The held paths that are `path` or below it."""
        if is_dir:
            return [other for other in self._held if other.startswith(f"{path}/")]
        return [path] if path in self._held else []

    def _release(self, paths: Iterable[str]) -> Iterator[WatchEvent]:
        for path in paths:
            yield self._with_safe_cursor(self._held.pop(path).event)

    def _with_safe_cursor(self, event: WatchEvent) -> WatchEvent:
        oldest = next(iter(self._held.values()), None)
        return event._replace(cursor=self._cursor if oldest is None else oldest.resume)
