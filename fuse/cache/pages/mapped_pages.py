"""Writes back only the bytes that a mapping has changed, so that it undoes no other client's work.

The kernel writes whole pages. When another client changes a file that may be mapped, the mount
therefore keeps the *base* of the kernel's pages: the content from before the change, and what READs
and writes put into the pages afterwards. It keeps that until the kernel has dropped the old pages.

A page is merged with the file under the right to buffer, so no change comes in between. Without
that right, the mount commits the page only if its range is unchanged, and otherwise merges again.
If both sides have changed the same word, the result may be a number that neither wrote, so the
mapping's `msync` or `close` fails. A byte that both have changed keeps the other client's value.
"""

import errno
import logging
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from math import inf

import trio

from dfs.base.codec import Buffer
from dfs.client.data.earlier_content import EarlierContent
from dfs.client.data.openfile import OpenFile
from dfs.client.data.writing.overwritten import OverwrittenRanges
from dfs.client.filesystem import FileSystem
from dfs.client.session.state import timeline_of
from dfs.errors import FsError
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.protocol import PAGE
from dfs.volume import effects, items, thin
from dfs.volume.effects import OMITTED, OP
from dfs.volume.view import Txn

log = logging.getLogger(__name__)

LINGER = 0.5  # seconds; before Linux 6.16, a page can be gone before its WRITE has arrived
MAX_REPLACED = 64 << 20  # bytes of a base above which it does not linger
CONTACT_WAIT = 5.0  # seconds that a page waits for the leader even after the session's deadline
MERGE_WAIT = 5.0  # seconds that the return of a lease waits for the merges under it
_MASK = b"\0" + b"\xff" * 255  # turns each byte other than 0 into all ones


class _Overtaken(Exception):
    """Another client has changed the file or taken the right during a merge."""


@dataclass(slots=True, eq=False)
class _PageWrite:
    base: EarlierContent | None
    cleared_from: list[int]
    is_overtaken: bool = False
    has_right: bool = False  # It had the right to buffer when its merge began.
    done: trio.Event = field(default_factory=trio.Event)


@dataclass(slots=True)
class _MappableFile:
    handles: set[int] = field(default_factory=set)
    writes: list[_PageWrite] = field(default_factory=list)  # that are not buffered yet
    # Where the kernel may have cleared the rest of a page that it has written, by page.
    cleared_from: dict[int, int] = field(default_factory=dict)
    active_at: float = 0.0  # the last change by another client, or the last WRITE of pages


def merge(base: Buffer, ours: Buffer, theirs: Buffer) -> tuple[bytes, bool]:
    """Apply our changes of `base` to `theirs`. Also returns whether both have changed a word."""
    length = len(theirs)
    old, mine, other = (int.from_bytes(each[:length], "little") for each in (base, ours, theirs))
    by_us = _nonzero_bytes(old ^ mine, length)
    by_them = _nonzero_bytes(old ^ other, length)
    merged = other ^ ((other ^ mine) & by_us & ~by_them)
    has_conflict = _nonzero_words(by_us, length) & _nonzero_words(by_them, length) != 0
    return merged.to_bytes(length, "little"), has_conflict


def _without_cleared(ours: Buffer, base: Buffer, offsets: list[int]) -> Buffer:
    """Put the base back where the kernel's zeros reach from one of the offsets to a page's end."""
    restored = bytearray(ours)
    for start in (each for each in offsets if 0 <= each < len(ours)):
        end = min(len(ours), start + -start % PAGE)
        pairs = zip(ours[start:end], base[start:end], strict=True)
        restored[start:end] = bytes(mine or old for mine, old in pairs)
    return restored


def _nonzero_bytes(number: int, length: int) -> int:
    return int.from_bytes(number.to_bytes(length, "little").translate(_MASK), "little")


def _nonzero_words(mask: int, length: int) -> int:
    """Return a number that has the lowest bit of each word of 4 bytes in which `mask` has one."""
    mask |= mask >> 16
    mask |= mask >> 8
    return mask & int.from_bytes(b"\1\0\0\0" * (length // 4 + 1), "little")


class MappedPages:
    """The files that have a handle which allows a writable mapping."""

    def __init__(self, fs: FileSystem, invalidator: Invalidator) -> None:
        self._fs = fs
        self._invalidator = invalidator
        self._now = fs.session.cluster.clock.monotonic
        self._timeline = timeline_of(fs.session.params)
        self._returning: Collection[int] = ()
        self._gave_up_at = -inf  # the last time that a page has waited for the leader in vain
        self.files: dict[int, _MappableFile] = {}  # by inode
        self.bases: dict[int, EarlierContent] = {}  # by inode
        self.on_opened: Callable[[int], None] = lambda _ino: None
        self.on_released: Callable[[int], None] = lambda _ino: None  # after its last such handle
        self.on_overtaken: Callable[[int], None] = lambda _ino: None  # precedes the change
        if not fs.session.exclusive:
            fs.session.before_change(self._before_change)
            fs.session.on_fenced(self._check_timeline)
            fs.files.writeback.rights.last_steps.append(self._finish_merges)

    def opened(self, handle: int, ino: int) -> None:
        """Register a handle with O_RDWR."""
        self.files.setdefault(ino, _MappableFile()).handles.add(handle)
        self.on_opened(ino)

    def released(self, handle: int, ino: int) -> None:
        """Unregister a handle of any kind."""
        if (file := self.files.get(ino)) is not None:
            file.handles.discard(handle)
            if not file.handles:
                del self.files[ino]
                self.bases.pop(ino, None)
                self.on_released(ino)

    def _before_change(self, changes: Sequence[effects.Effect] | None) -> None:
        if not self.files:
            return
        for ino in [*self.bases]:
            self._base(ino)
        inos = self.files.keys() if changes is None else self.files.keys() & _contents_in(changes)
        for ino in inos & self._fs.files.table.files.keys():
            base = self._keep_base(ino)
            for write in self.files[ino].writes:
                write.base = write.base or base
                write.is_overtaken = True

    def _check_timeline(self, _discard: bool, _inos: set[int]) -> None:
        """Keep the stores from before a rollback out of the restored files."""
        timeline = timeline_of(self._fs.session.params)
        if timeline != self._timeline:
            self._timeline = timeline
            for ino in self.files.keys() & self._fs.files.table.files.keys():
                self.lose_base(ino)

    def _keep_base(self, ino: int) -> EarlierContent:
        files = self._fs.files
        self.on_overtaken(ino)
        if ino not in self.bases:
            self.bases[ino] = EarlierContent(self._fs.session, files.reader, files.table.files[ino])
        self.files[ino].active_at = self._now()
        return self.bases[ino]

    def _base(self, ino: int) -> EarlierContent | None:
        """Return the base of a file's pages, or None if that is the file itself."""
        base = self.bases.get(ino)
        if base is None or not self._invalidator.is_current(ino):
            return base
        file = self.files[ino]
        lingers = file.writes or self._now() < file.active_at + LINGER
        if lingers and base.replaced.size <= MAX_REPLACED:
            return base
        del self.bases[ino]
        file.cleared_from.clear()
        return None

    def is_settled(self, ino: int) -> bool:
        """Return whether the pages of a file are from its current content."""
        return self._base(ino) is None

    def may_be_writing(self, ino: int) -> bool:
        """Return whether a file's pages are on their way, or an invalidation may send them."""
        file = self.files.get(ino)
        return file is not None and (bool(file.writes) or not self._invalidator.is_current(ino))

    async def wait_for_writes(self, ino: int) -> None:
        """Wait until the pages of a file that have arrived so far are buffered."""
        if (file := self.files.get(ino)) is not None:
            for write in [*file.writes]:
                await write.done.wait()

    def was_writing(self, seconds: float) -> bool:
        """Return whether a WRITE of pages is being served, or was within this time."""
        since = self._now() - seconds
        return any(file.writes or file.active_at > since for file in self.files.values())

    @contextmanager
    def returning_leases_of(self, inos: Collection[int]) -> Iterator[None]:
        """Surround the wait of a lease's return for the pages of these files.

        If the lease expires meanwhile, a request for a new one would wait for that very return.
        """
        self._returning = inos
        try:
            yield
        finally:
            self._returning = ()

    def lose_base(self, ino: int) -> None:
        """Refuse the dirty pages that the kernel has now, if the file may be mapped."""
        if ino in self.files:
            self._keep_base(ino).lose()

    def bypassed(self, ino: int) -> None:
        """Precede an uncached write, which the pages miss like the change of another client."""
        if ino in self.files and not self._fs.session.exclusive:
            self._keep_base(ino)

    def cleared(self, ino: int, start: int, end: int) -> None:
        """Note a range that the kernel clears. It drops the pages that lie wholly within it."""
        if ino in self.bases:
            head = min(end, start + -start % PAGE)
            tail = max(head, end - end % PAGE)
            self.note_pages(ino, start, bytes(head - start))
            self.note_pages(ino, tail, bytes(end - tail))

    def note_pages(self, ino: int, offset: int, data: Buffer, padded_to: int = 0) -> None:
        """Note the bytes that a READ or a write(2) puts into the pages of one of the `bases`."""
        if (base := self._base(ino)) is not None:
            base.replaced.write(offset, data)
            cleared_from = self.files[ino].cleared_from
            for page in [each for each in cleared_from if offset <= each < offset + padded_to]:
                del cleared_from[page]
            if padded_to > len(data):
                base.replaced.write(offset + len(data), bytes(-len(data) % PAGE))

    async def write(self, handle: int, ino: int, offset: int, pages: Buffer) -> int:
        """Serve a WRITE of dirty pages. Raises `FsError`."""
        mappable = self.files.get(ino)
        if mappable is None or self._fs.session.exclusive:
            return await self._fs.write(handle, offset, pages, cached=True)
        end = offset + len(pages)
        if end % PAGE and end != self._fs.handles.file(handle).file.known_end:
            # From Linux 6.17 on, the kernel clears the page beyond its size, which may be stale.
            self._keep_base(ino)
            mappable.cleared_from.setdefault(end - end % PAGE, end)
            self._invalidator.queue_inode(ino)
        write = _PageWrite(self._base(ino), [*mappable.cleared_from.values()])
        mappable.writes.append(write)
        try:
            has_conflict = await self._merge(handle, write, offset, pages)
        finally:
            mappable.writes.remove(write)
            mappable.active_at = self._now()
            write.done.set()
        if ino in self.bases:
            self.note_pages(ino, offset, pages)
        if has_conflict:
            raise FsError(
                f"a mapping of inode {ino:x} has changed the same word as another client, so its"
                " value may be wrong: let the programs take turns with a lock",
                errno.EIO,
            )
        return len(pages)

    async def _merge(self, handle: int, write: _PageWrite, offset: int, pages: Buffer) -> bool:
        files = self._fs.files
        file = self._fs.handles.file(handle).file
        waiting = files.writeback.page_waits.waiting

        def check() -> None:
            has_right = files.writeback.rights.allow(file)
            if write.is_overtaken or (write.has_right and not has_right):
                raise _Overtaken
            if not has_right:
                files.commits.guard(file)

        while True:
            write.has_right = False
            may_commit = files.writeback.rights.allow(file)
            if not may_commit:
                with waiting():
                    may_commit = await self._acquire_right(file)
            write.has_right = files.writeback.rights.allow(file)
            write.is_overtaken = False
            merged, has_conflict = pages, False
            if write.base is not None:
                base = await write.base.read(offset, len(pages))
                theirs = await self._fs.read(handle, offset, len(pages))
                ours = _without_cleared(pages, base, [at - offset for at in write.cleared_from])
                merged, has_conflict = merge(base, ours, theirs)
                if merged == theirs and not write.is_overtaken:
                    return has_conflict
            with suppress(_Overtaken):
                if may_commit and not write.has_right and self._fs.session.has_peers:
                    with waiting():
                        if await self._commit(handle, write, offset, merged):
                            return has_conflict
                await files.writeback.write(file, offset, merged, True, check)
                return has_conflict

    async def _commit(self, handle: int, write: _PageWrite, offset: int, merged: Buffer) -> bool:
        """Commit pages without the right. False: the cluster has failed. Raises `_Overtaken`."""
        file = self._fs.handles.file(handle).file
        earlier = OverwrittenRanges(file.ino, [range(offset, offset + len(merged))])
        timeline = self._timeline

        def is_untouched(txn: Txn) -> bool:
            self._fs.handles.file(handle)  # The wait for a new session may have revoked it.
            return timeline == self._timeline and earlier.are_untouched(txn)

        try:
            if self._fs.quota.limited:
                await self._fs.files.writeback.admit(file, offset, offset + len(merged))
            await self._fs.session.read(earlier.remember)
            overwrite = self._fs.ranges.overwrite_if_untouched
            if write.is_overtaken or not await overwrite(file, offset, merged, is_untouched):
                raise _Overtaken
        except FsError as e:  # The kernel would discard a page that is refused.
            log.warning("pages of inode %x wait for their commit: %s", file.ino, e)
            return False
        return True

    async def _acquire_right(self, file: OpenFile) -> bool:
        """Try to get the right to buffer. False: a commit would have to wait for too long."""
        session = self._fs.session
        if file.ino in self._returning:
            return False
        if not session.in_touch and not (session.has_peers and await self._reach_leader()):
            return False
        try:
            await session.acquire_buffer_right(file.ino)
        except FsError as e:
            log.info("pages of inode %x are written without a lease: %s", file.ino, e)
            return session.in_touch
        return True

    async def _reach_leader(self) -> bool:
        """Wait for an answer as long as a write(2) would, but from the start of the outage.

        A mapping has many pages, which the kernel writes in turns. A long silence may also mean
        that this process was paused.
        """
        session = self._fs.session
        if self._gave_up_at > self._now() - session.contact_age:
            return False
        left = inf if session.hard else session.deadline - session.contact_age
        with trio.move_on_after(max(left, CONTACT_WAIT)), suppress(FsError):
            await session.refresh()
            return True
        self._gave_up_at = self._now()
        return False

    async def _finish_merges(self) -> None:
        """Two mounts would otherwise take the lease from each other before either has merged."""
        writes = [write for file in self.files.values() for write in file.writes if write.has_right]
        with trio.move_on_after(MERGE_WAIT):
            for write in writes:
                await write.done.wait()


def _contents_in(changes: Sequence[effects.Effect]) -> set[int]:
    """Return the inodes whose extents these effects may change."""
    keys: list[bytes] = []
    for effect in changes:
        if effect[OP] == OMITTED:
            keys += thin.changed_keys(effect)
        else:
            keys.append(effect[effects.KEY])
    return {int.from_bytes(key[:8]) for key in keys if key[effects.TYPE_BYTE] == items.EXTENT}
