"""The stream of events of a watch: its start, the journal's entries, and rescans.

Nothing runs between two events, and the servers keep nothing for a particular watch. A consumer may
therefore pause for any time. If its cursor has expired by then, the consumer gets a rescan.

A cursor has expired if the next entry is trimmed or the view's tree is collected. The rescan then
starts from the end of the journal. A valid cursor rebuilds the view from a retained checkpoint
before it, and skips the delivered events of its entry.

After a gap, the watch does not report the difference from a restore point. That restore point is
older than the cursor, so the difference would miss files that were created before the cursor and
deleted after it.
"""

import errno
import os
from collections.abc import AsyncGenerator
from contextlib import aclosing
from math import inf
from typing import NamedTuple

import trio

from dfs.base.clock import Clock
from dfs.client.connect import Cluster
from dfs.client.history.tree_paths import Names
from dfs.client.paths import split
from dfs.client.posix.attributes import Attr, fs_error
from dfs.client.session.naming import parse_session_name
from dfs.client.watch.commit_changes import WatchedChange, commit_changes, listing
from dfs.client.watch.cursor import WatchCursor
from dfs.client.watch.events import READY, RESCAN, WatchEvent
from dfs.client.watch.journal import JournalGap, JournalReader
from dfs.client.watch.settling import JOINER, EventSettler
from dfs.client.watch.tree_state import NameHints, WatchedTree
from dfs.errors import InvalidArgument
from dfs.volume import entries
from dfs.volume.overlay import Overlay
from dfs.volume.records.entry_types import CheckpointEntry, parts_in, typed_entry
from dfs.volume.watching import MAX_CURSOR_LAG
from dfs.wire.geo_report import SESSION_NAME

POLL_WAIT = 2.0  # seconds that the leader may hold a request
SETTLE_WAIT = 0.25  # the same while events are held back
PAUSE = 0.05  # seconds between requests, in which entries accumulate
MAX_SETTLE = 3600.0  # seconds
CURSOR_PAUSE = MAX_CURSOR_LAG / 2  # seconds without an event after which `ready` renews the cursor


class _Observed(NamedTuple):
    """An event as the journal has it, before it is settled."""

    event: WatchEvent
    replaces: bool = False  # see `WatchedChange`


_Events = AsyncGenerator[_Observed]


async def watch_path(
    cluster: Cluster,
    volume: bytes,
    path: bytes,
    *,
    since: str | None = None,
    settle: float = 0.0,
    list_files: bool = False,
    deadline: float,
) -> AsyncGenerator[WatchEvent]:
    """Yield events without end; see `Volume.watch`. `deadline` limits only the start."""
    names = tuple(name for name in split(path) if name != b".")
    if b".." in names:
        raise InvalidArgument("a watched path cannot contain `..`: give the path without it")
    if not 0 <= settle <= MAX_SETTLE:
        raise InvalidArgument(f"the time to settle must be from 0 to 1 hour, not {settle:g} s")
    positions = [] if since is None else [*map(WatchCursor.parse, since.split(JOINER, 2))]
    cursor, seen, released = [*positions, None, None, None][:3]
    reader = JournalReader(cluster, volume, deadline)
    settler = EventSettler(settle, seen, released)
    watch = _PathWatch(reader, cluster.clock, names, list_files=list_files)
    events = watch.start(cursor)
    read_until = -inf
    given, given_at = "", 0.0  # the consumer's last cursor, and when it got that cursor
    while True:
        try:
            async with aclosing(events):
                async for event, replaces in events:
                    for ready in settler.add(event, trio.current_time(), replaces=replaces):
                        given, given_at = ready.cursor, trio.current_time()
                        yield ready
            reader.deadline = inf
            settler.advance(WatchCursor(reader.view.seq, reader.stamp))
            for ready in settler.due(read_until):
                given, given_at = ready.cursor, trio.current_time()
                yield ready
            # Changes elsewhere in the volume would otherwise let the consumer's cursor expire.
            if settler.cursor != given and trio.current_time() - given_at >= CURSOR_PAUSE:
                given, given_at = settler.cursor, trio.current_time()
                yield watch.notice(READY, given)
            if not reader.backlog:
                await trio.sleep(PAUSE)
                asked_at = trio.current_time()
                if await reader.receive(SETTLE_WAIT if settler and settle else POLL_WAIT):
                    read_until = asked_at
            events = watch.follow()
        except JournalGap:
            events = watch.rescan()


class _PathWatch:
    """The events of one path. Each method may raise `JournalGap`, which calls for `rescan`."""

    def __init__(
        self, reader: JournalReader, clock: Clock, path: Names, *, list_files: bool
    ) -> None:
        self._reader = reader
        self._clock = clock
        self._path = path
        self._list_files = list_files
        self._hints = NameHints()
        self._resumed: WatchCursor | None = None
        self._known_until = 0  # the time of the last entry whose events were delivered

    async def start(self, cursor: WatchCursor | None) -> _Events:
        if cursor is not None:
            self._known_until = cursor.stamp
            await self._reader.seek(cursor)
            self._resumed = cursor
            yield _Observed(self.notice(READY, str(cursor)))
            return
        await self._reader.seek_end()
        if not (await self._tree()).top:
            hint = "a watch follows no symbolic links"
            raise fs_error(errno.ENOENT, f"{self._text(())} ({hint})")
        self._known_until = self._reader.stamp
        async with aclosing(self._begin_anew(notify=self._list_files)) as events:
            async for event in events:
                yield event

    async def rescan(self) -> _Events:
        self._resumed, self._hints = None, NameHints()
        await self._reader.seek_end()
        async with aclosing(self._begin_anew(notify=True)) as events:
            async for event in events:
                yield event

    async def _begin_anew(self, *, notify: bool) -> _Events:
        reader = self._reader
        unfinished = WatchCursor(0, self._known_until)
        if notify:
            yield _Observed(self.notice(RESCAN, str(unfinished))._replace(time_ns=unfinished.stamp))
        if self._list_files:
            async with aclosing(listing(await self._tree())) as changes:
                async for change in changes:
                    yield self._event(change, str(unfinished), reader.stamp, None)
        self._known_until = reader.stamp
        yield _Observed(self.notice(READY, str(WatchCursor(reader.view.seq, reader.stamp))))

    async def follow(self) -> _Events:
        """Yield the events of the reader's backlog."""
        reader = self._reader
        while reader.backlog:
            seq = reader.view.seq + 1
            stored = entries.decode(reader.backlog.popleft())
            entry = typed_entry(stored)
            if isinstance(entry, CheckpointEntry) and entry.rolls_back(seq):
                raise JournalGap
            resumed = self._resumed
            number = 0
            delivered = resumed.delivered if resumed is not None and resumed.seq == seq else 0
            for sid, _, _, effects in parts_in(entry):
                changes = commit_changes(reader, self._hints, self._path, effects)
                async with aclosing(changes):
                    async for change in changes:
                        if (number := number + 1) > delivered:
                            cursor = str(WatchCursor(seq, stored.stamp, number))
                            yield self._event(change, cursor, stored.stamp, reader.labels.get(sid))
                await reader.apply(seq, effects)
            reader.finish(seq, entry, stamp=stored.stamp)
            self._known_until = stored.stamp
            await trio.lowlevel.checkpoint()

    async def _tree(self) -> WatchedTree:
        tree = WatchedTree(self._reader, self._hints, Overlay(self._reader.view.get))
        await tree.resolve(self._path)
        return tree

    def notice(self, what: str, cursor: str) -> WatchEvent:
        """An event about the watch itself."""
        return WatchEvent(what, self._text(()), cursor, self._clock.time_ns())

    def _event(
        self, change: WatchedChange, cursor: str, stamp: int, label: str | None
    ) -> _Observed:
        client, has_owner, owner = (label or "").partition(entries.OWNER_SEPARATOR)
        event = WatchEvent(
            change.what,
            self._text(change.path),
            cursor,
            stamp,
            Attr(change.ino, change.inode),
            None if change.before is None else self._text(change.before),
            owner if has_owner or client == SESSION_NAME else None,  # see `owned_label`
            parse_session_name(client).host,
            client or None,
        )
        return _Observed(event, change.replaces)

    def _text(self, below: Names) -> str:
        return os.fsdecode(b"/" + b"/".join((*self._path, *below)))
