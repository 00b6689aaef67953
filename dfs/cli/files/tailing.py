"""Finds, prints and follows the ends of files for `dfs tail`."""

import contextlib
import errno
import io
import os
import select
import sys
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

import trio

from dfs.base.codec import Buffer
from dfs.cli.common.client import volume
from dfs.cli.common.invocation import warn
from dfs.cli.common.location import VolumeLocation
from dfs.cli.common.lookup import expand_locations, prefix_errors, stat_location
from dfs.cli.display.output import PIECE, standard_output
from dfs.cli.display.problems import ErrorReporter
from dfs.client.filesystem import FileSystem

SEARCH_BLOCK = 64 << 10  # bytes that are searched for newlines at once

Read = Callable[[int, int], Awaitable[Buffer]]  # gets an offset and a length


class TailAmount(NamedTuple):
    """A number of lines or bytes at the end, or the position of the first one, counted from 1."""

    number: int
    from_start: bool = False


async def find_start(read: Read, size: int, amount: TailAmount, *, in_lines: bool) -> int:
    """Return the offset at which the output of a file of `size` bytes begins."""
    if amount.from_start:
        skipped = max(0, amount.number - 1)
        return await _skip_lines(read, size, skipped) if in_lines else min(size, skipped)
    if in_lines and amount.number:
        return await _last_lines(read, size, amount.number)
    return max(0, size - amount.number)


async def _skip_lines(read: Read, size: int, lines: int) -> int:
    for start in range(0, size, SEARCH_BLOCK):
        block = bytes(await read(start, SEARCH_BLOCK))
        newlines = block.count(b"\n")
        if newlines >= lines:
            *_, rest = block.split(b"\n", lines)
            return start + len(block) - len(rest)
        lines -= newlines
        await trio.lowlevel.checkpoint()  # Reading a hole never waits.
    return size


async def _last_lines(read: Read, size: int, lines: int) -> int:
    # The last byte belongs to the last line, whether it is a newline or not.
    for end in range(size - 1, 0, -SEARCH_BLOCK):
        start = max(0, end - SEARCH_BLOCK)
        block = bytes(await read(start, end - start))
        newlines = block.count(b"\n")
        if newlines >= lines:
            before, *_ = block.rsplit(b"\n", lines)
            return start + len(before) + 1
        lines -= newlines
        await trio.lowlevel.checkpoint()
    return 0


@dataclass(slots=True)
class _TailedFile:
    """An open file, which is printed up to `offset`."""

    fs: FileSystem
    place: VolumeLocation
    ino: int
    handle: int
    offset: int = 0


class TailPrinter:
    """One run of `dfs tail`."""

    def __init__(
        self,
        amount: TailAmount,
        problems: ErrorReporter,
        *,
        in_lines: bool,
        quiet: bool,
        interval: float | None,
    ) -> None:
        """`interval` is the seconds between checks for growth, or None to print only once."""
        self._find_start = partial(find_start, amount=amount, in_lines=in_lines)
        self._problems = problems
        self._quiet = quiet
        self._interval = interval
        self._out = standard_output()
        self._has_several = False
        self._last_heading: _TailedFile | None = None
        self._followed: list[_TailedFile] = []

    async def run(self, cluster: Path, places: Sequence[VolumeLocation], at: str | None) -> None:
        """Print the files, and follow them until none is left that can be read."""
        opened: dict[str, FileSystem] = {}
        async with contextlib.AsyncExitStack() as stack:
            for operand in places:
                with self._problems.reporting():
                    if operand.volume not in opened:
                        opening = volume(cluster, operand.volume, mode="ro", at=at)
                        opened[operand.volume], _ = await stack.enter_async_context(opening)
                    fs = opened[operand.volume]
                    matches = await expand_locations(fs, operand)
                    self._has_several = len(places) > 1 or len(matches) > 1
                    for place in matches:
                        with self._problems.reporting(), prefix_errors(place):
                            await self._print_end(fs, place, stack)
            while self._interval is not None and self._followed:
                await trio.sleep(self._interval)
                _require_reader()
                await self._print_growth()

    async def _print_end(
        self, fs: FileSystem, place: VolumeLocation, until_exit: contextlib.AsyncExitStack
    ) -> None:
        ino = (await stat_location(fs, place)).ino
        file = _TailedFile(fs, place, ino, await fs.open(ino))
        async with contextlib.AsyncExitStack() as closing:
            closing.push_async_callback(fs.release, file.handle)
            size = (await fs.getattr(ino)).size
            file.offset = await self._find_start(partial(fs.read, file.handle), size)
            await self._print_heading(file)
            await self._print_up_to(file, size)
            if self._interval is not None:
                self._followed.append(file)
                until_exit.push_async_exit(closing.pop_all())

    async def _print_growth(self) -> None:
        """Check each file once, and stop following those that fail."""
        readable = []
        for file in self._followed:
            with self._problems.reporting(), prefix_errors(file.place):
                await file.fs.session.refresh(file.ino)
                size = (await file.fs.getattr(file.ino)).size
                if size < file.offset:
                    warn(f"{file.place}: file truncated")
                    file.offset = 0
                await self._print_up_to(file, size)
                self._problems.note_progress()
                readable.append(file)
        self._followed = readable

    async def _print_up_to(self, file: _TailedFile, size: int) -> None:
        """Stop at `size`, so that a file that grows quickly does not hold up the others."""
        while file.offset < size:
            data = await file.fs.read(file.handle, file.offset, min(PIECE, size - file.offset))
            if not data:  # It has shrunk meanwhile.
                return
            await self._print_heading(file)
            await self._out.put([data])
            file.offset += len(data)

    async def _print_heading(self, file: _TailedFile) -> None:
        if self._has_several and not self._quiet and file is not self._last_heading:
            gap = "" if self._last_heading is None else "\n"
            await self._out.put([os.fsencode(f"{gap}==> {file.place} <==\n")])
            self._last_heading = file


def _require_reader() -> None:
    """Raise `BrokenPipeError` without a write, so that `tail -f | grep -m1 ready` ends."""
    poll = select.poll()
    try:
        poll.register(sys.stdout, select.POLLERR)
    except io.UnsupportedOperation:  # The stream has no descriptor, so it is no pipe.
        return
    if poll.poll(0):
        raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE))
