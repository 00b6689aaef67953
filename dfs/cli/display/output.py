"""Writes command output to standard output, pipes and devices, which are never replaced."""

import io
import os
import stat
from collections.abc import Callable, Sequence
from functools import partial

import trio

from dfs.base.buffers import write_all
from dfs.base.codec import Buffer
from dfs.base.formatting import printable
from dfs.cli.common.invocation import STANDARD_OUTPUT, standard_stream
from dfs.client.filesystem import FileSystem

PIECE = 4 << 20  # bytes asked for at once

Write = Callable[[memoryview], int]  # may write only a part; returns its size


def shown_path(path: bytes | str) -> str:
    """Format a local path for a message."""
    return printable(os.fsdecode(path))


class OutputStream:
    """A destination for bytes whose reader may be arbitrarily slow."""

    def __init__(self, name: bytes | str, opened: Callable[[], Write]) -> None:
        """`name` is for messages.  `opened` is called on a thread, because opening may block."""
        self._name = name
        self._opened = opened
        self._write: Write | None = None

    def __str__(self) -> str:
        """The name with control characters escaped."""
        return shown_path(self._name)

    @property
    def is_stdout(self) -> bool:
        """Whether this is standard output, where nothing else may then be printed."""
        return self._name == STANDARD_OUTPUT

    async def write_file(
        self, fs: FileSystem, ino: int, done: Callable[[int], None] | None = None
    ) -> None:
        """Write a whole file, and call `done` with the size of each piece."""
        handle = await fs.open(ino)
        at = 0
        try:
            while data := await fs.read(handle, at, PIECE):
                # An abandoned thread ends with the process.
                await trio.to_thread.run_sync(self._put, data, abandon_on_cancel=True)
                at += len(data)
                if done is not None:
                    done(len(data))
        finally:
            await fs.release(handle)

    async def put(self, buffers: Sequence[Buffer]) -> None:
        """Write all the buffers."""
        await trio.to_thread.run_sync(self._put, *buffers, abandon_on_cancel=True)

    def _put(self, *buffers: Buffer) -> None:
        try:
            if self._write is None:
                self._write = self._opened()
            write_all(self._write, *buffers)
        except OSError as e:
            raise OSError(e.errno, e.strerror, self._name) from e


def standard_output() -> OutputStream:
    """Return the stream for the target `-`; raises `ConfigError` if stdout is closed."""
    stream = standard_stream("stdout")
    stream.flush()
    try:
        # Bypass the buffer, whose lock a blocked thread would still hold at exit.
        write: Write = partial(os.write, stream.fileno())
    except io.UnsupportedOperation:  # a test has replaced the stream
        write = stream.write
    return OutputStream(STANDARD_OUTPUT, lambda: write)


def output_stream(path: bytes) -> OutputStream | None:
    """Return the stream for a descriptor name, pipe or device, or None for any other target.

    Call this before the command opens descriptors of its own.
    """
    number = _descriptor(path)
    if path == b"-" or number == 1:
        return standard_output()
    if number is not None:
        # Opening the path again would write a file from its beginning.
        write = partial(os.write, os.dup(number))
        return OutputStream(path, lambda: write)
    try:
        mode = os.stat(path).st_mode
    except OSError:  # creating the file will report the error
        return None
    if stat.S_ISREG(mode) or stat.S_ISDIR(mode):
        return None
    return OutputStream(path, lambda: partial(os.write, os.open(path, os.O_WRONLY | os.O_CLOEXEC)))


def _descriptor(path: bytes) -> int | None:
    """The number that a name such as `/dev/stdout` or `/dev/fd/63` stands for."""
    ours = os.fsencode(f"/proc/{os.getpid()}/fd")
    for _ in range(10):  # links that lead to links
        directory, name = os.path.split(path)
        if name.isdigit() and os.path.realpath(directory) == ours:
            return int(name)
        if not os.path.islink(path):
            return None
        path = os.path.join(directory, os.readlink(path))
    return None
