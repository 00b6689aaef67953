"""Keeps the results of local rewriting in the windows that an arriving version does not change.

A rewrite makes no version, so the shared state still has the extents from before it. The shared
extents of the bound version have the same content as the local ones. Where the arriving version
repeats them, the local extents can therefore stay, and no data has to be read.
"""

import logging
from collections.abc import Iterable
from typing import NamedTuple

from dfs.client.posix.object_marks import CONTENT_XATTR
from dfs.errors import NotFound
from dfs.geo.merge.content import WINDOW, StoredContent, VisitExtent
from dfs.geo.merge.records import XATTR, ContentVersion, FileId
from dfs.geo.merge.state import SharedState
from dfs.volume import items

log = logging.getLogger(__name__)


class _ExtentPair(NamedTuple):
    """The values of two files' extents that begin at one offset."""

    offset: bytes
    old: bytes | None
    new: bytes | None

    @property
    def start(self) -> int:
        return int.from_bytes(self.offset)

    @property
    def end(self) -> int:
        return self.start + max(_length(self.old), _length(self.new))


class LocalLayout:
    """Compares one local file, which has the version `bound`, with that of `state`.

    `earlier` is a former shared state. Unless it has the bound version, no local extent stays.
    """

    def __init__(
        self,
        state: SharedState,
        earlier: SharedState,
        file_id: FileId,
        bound: ContentVersion | None,
    ) -> None:
        self._state = state
        self._earlier = earlier
        self._file_id = file_id
        self._bound = bound

    async def compare(self, own: StoredContent, size: int, visit: VisitExtent) -> None:
        """Visit the offsets of both files in any order. An extent that stays appears unchanged.

        `size` is that of the arriving version. The choice is made for each *stretch*, a shortest
        range whose borders no extent of either file crosses.
        """
        arriving = self._state.content(self._file_id)
        # The record of an S3 object is tied to the extents with which it arrives.
        is_object = (await self._state.file(self._file_id)).value(XATTR + CONTENT_XATTR)
        changed = None if is_object else await self._changed_windows(arriving)
        if changed is None:
            await own.compare(arriving, visit)
            return
        stretch: list[_ExtentPair] = []
        end = 0

        async def visit_stretch() -> None:
            stays = (
                _is_improved(stretch)
                and end <= size
                and changed.isdisjoint(_windows(stretch[0].start, end))
            )
            for offset, old, new in stretch:
                await visit(offset, old, old if stays else new)
            stretch.clear()

        async def add(offset: bytes, old: bytes | None, new: bytes | None) -> None:
            nonlocal end
            if old == new:  # It overlaps no other extent.
                await visit(offset, old, new)
                return
            pair = _ExtentPair(offset, old, new)
            if pair.start >= end:
                await visit_stretch()
            stretch.append(pair)
            end = max(end, pair.end)

        await own.compare(arriving, add)
        await visit_stretch()

    async def _changed_windows(self, arriving: StoredContent) -> set[int] | None:
        """The windows in which the two shared versions differ, or None if that is unknown."""
        changed: set[int] = set()

        async def note(offset: bytes, old: bytes | None, new: bytes | None) -> None:
            if old != new:
                pair = _ExtentPair(offset, old, new)
                changed.update(_windows(pair.start, pair.end))

        try:
            file = await self._earlier.find(self._file_id)
            if file is None or self._bound is None or file.version != self._bound:
                return None
            await self._earlier.content(self._file_id).compare(arriving, note)
        except NotFound as e:  # No name protects the earlier state from garbage collection.
            log.info("an updated file gets all extents of the other site: %s", e)
            return None
        return changed


def _is_improved(stretch: list[_ExtentPair]) -> bool:
    """Whether the local extents need less metadata, and no repair has cut data out of them."""
    own = [pair.old for pair in stretch if pair.old]
    shared = [pair.new for pair in stretch if pair.new]
    is_smaller = sum(map(len, own)) < sum(map(len, shared))
    return is_smaller and sum(map(_length, own)) >= sum(map(_length, shared))


def _length(value: bytes | None) -> int:
    return items.decode_extent(value)[0] if value else 0


def _windows(start: int, end: int) -> Iterable[int]:
    return range(start // WINDOW, -(-end // WINDOW))
