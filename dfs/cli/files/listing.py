"""Collects and orders the entries of `dfs ls`, in bounded memory."""

import errno
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import NamedTuple

from dfs.base.formatting import count
from dfs.cli.common.location import VolumeLocation
from dfs.cli.common.lookup import expand_locations, stat_location
from dfs.cli.display.progress_line import ProgressLine
from dfs.client.filesystem import FileSystem
from dfs.client.paths import walk
from dfs.client.posix.attributes import Attr
from dfs.errors import FsError
from dfs.system.scratch import Scratch, ScratchSet, ScratchSorter
from dfs.system.scratch_list import ScratchList


class ListingOptions(NamedTuple):
    """The flags of `dfs ls` that select and order entries."""

    dots: bool
    directory: bool
    recursive: bool
    by_time: bool
    reverse: bool


class ListedEntry(NamedTuple):
    """A line of a listing."""

    name: bytes
    path: str  # VOLUME:/PATH
    attr: Attr


class ListingSection(NamedTuple):
    """The contents of a directory, or the operands that are shown themselves."""

    directory: VolumeLocation | None
    entries: ScratchList[ListedEntry]


class _ListedDirectory(NamedTuple):
    place: VolumeLocation
    rows: range  # of its entries


class OperandListing:
    """The entries of all operands."""

    def __init__(self, options: ListingOptions) -> None:
        self._options = options
        self._files = ScratchList[ListedEntry]()
        self._contents = ScratchList[ListedEntry]()  # One list bounds the memory of all.
        self._directories: list[_ListedDirectory] = []

    @property
    def is_empty(self) -> bool:
        """Whether no operand could be listed."""
        return not (self._files or self._directories)

    async def add(self, fs: FileSystem, place: VolumeLocation) -> None:
        """List an operand. Raises `FsError`."""
        with ProgressLine(f"listing {place}", self._progress):
            matches = await expand_locations(fs, place)
            if len(matches) > 1 or matches[0] != place:
                await self._add_matches(fs, matches)
            else:
                await self._add_path(fs, place)

    def sections(self) -> Iterator[ListingSection]:
        """Yield the files, and then each directory in the order of the operands."""
        if self._files:
            yield ListingSection(None, self._ordered(self._files, range(len(self._files))))
        for place, rows in self._directories:
            yield ListingSection(place, self._ordered(self._contents, rows))

    def _progress(self) -> str:
        return count(len(self._files) + len(self._contents), "name")

    async def _add_matches(self, fs: FileSystem, matches: Sequence[VolumeLocation]) -> None:
        scratch = Scratch()
        walked = ScratchSet[bytes](scratch)
        depth = None if self._options.recursive and not self._options.directory else 0
        for match in matches:
            if scratch.tag(match.path) in walked:
                continue
            top = await stat_location(fs, match, follow=False)
            async for path, attr in walk(fs, match.path, top, max_depth=depth):
                self._files.append(ListedEntry(path, match._replace(path=path).text, attr))
                if depth is None:  # A later match may be below this one.
                    walked.add(scratch.tag(path))

    async def _add_path(self, fs: FileSystem, place: VolumeLocation) -> None:
        try:
            top = await stat_location(fs, place, follow=not self._options.directory)
        except FsError as e:
            if e.errno not in (errno.ENOENT, errno.ELOOP):
                raise
            top = await stat_location(fs, place, follow=False)  # a dangling link
        if self._options.directory or not top.is_dir:
            self._files.append(ListedEntry(place.name or b"/", place.text, top))
            return
        first = len(self._contents)
        async for name, attr in self._below(fs, top):
            self._contents.append(ListedEntry(name, (place / name).text, attr))
        self._directories.append(_ListedDirectory(place, range(first, len(self._contents))))

    async def _below(self, fs: FileSystem, top: Attr) -> AsyncIterator[tuple[bytes, Attr]]:
        if self._options.dots:
            yield b".", top
            yield b"..", await fs.lookup(top.ino, b"..")
        depth = None if self._options.recursive else 1
        async for name, attr in walk(fs, b"", top, max_depth=depth):
            if name:
                yield name, attr

    def _ordered(self, entries: ScratchList[ListedEntry], rows: range) -> ScratchList[ListedEntry]:
        if self._options.by_time:
            sign = -1 if self._options.reverse else 1
            sorter = ScratchSorter[tuple[int, int, ListedEntry]](Scratch())
            for row in rows:
                entry = entries[row]
                sorter.add((-sign * entry.attr.mtime, sign * row, entry))
            return ScratchList(entry for _, _, entry in sorter)
        if self._options.reverse:
            rows = rows[::-1]
        if rows == range(len(entries)):
            return entries
        return ScratchList(entries[row] for row in rows)
