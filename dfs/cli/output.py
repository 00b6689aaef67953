"""Targets that are no files: standard output, pipes and devices are written into."""

import io
import os
import stat
from collections.abc import Callable, Sequence
from functools import partial

import trio

from dfs.base.codec import Buffer
from dfs.base.formatting import printable
from dfs.cli.context import STANDARD_OUTPUT, standard_stream
from dfs.client.filesystem import FileSystem

PIECE = 4 << 20  # bytes asked for at once

Write = Callable[[memoryview], int]  # takes some of the bytes; says how many


class OutputStream:
    """Takes the bytes of files, one after the other; whoever reads them may take his time."""

    def __init__(self, name: bytes | str, opened: Callable[[], Write]) -> None:
        """`name` is for errors; `opened` may wait for whoever reads from a pipe."""
        self._name = name
        self._opened = opened
        self._write: Write | None = None

    def __str__(self) -> str:
        """As people are shown it."""
        return printable(os.fsdecode(self._name))

    @property
    def is_stdout(self) -> bool:
        """Whether nothing else may be printed there."""
        return self._name == STANDARD_OUTPUT

    async def write_file(
        self, fs: FileSystem, ino: int, done: Callable[[int], None] = lambda _: None
    ) -> None:
        """Write all of a file; `done` is told of each piece."""
        handle = await fs.open(ino)
        at = 0
        try:
            while data := await fs.read(handle, at, PIECE):
                # what nobody waits for any more ends with the process
                await trio.to_thread.run_sync(self._put, data, abandon_on_cancel=True)
                at += len(data)
                done(len(data))
        finally:
            await fs.release(handle)

    async def put(self, buffers: Sequence[Buffer]) -> None:
        """Write some bytes, all of them."""
        await trio.to_thread.run_sync(self._put_all, buffers, abandon_on_cancel=True)

    def _put_all(self, buffers: Sequence[Buffer]) -> None:
        for buffer in buffers:
            self._put(buffer)

    def _put(self, data: Buffer) -> None:
        try:
            if self._write is None:
                self._write = self._opened()
            view = memoryview(data)
            while view:
                view = view[self._write(view) :]
        except OSError as e:
            raise OSError(e.errno, e.strerror, self._name) from e


def standard_output() -> OutputStream:
    """What `-` as a target means; raises `ConfigError` when it is closed."""
    stream = standard_stream("stdout")
    stream.flush()
    try:
        # not through the buffer, whose lock a waiting thread would hold when the process ends
        write = partial(os.write, stream.fileno())
    except io.UnsupportedOperation:  # of a test
        write = stream.write
    return OutputStream(STANDARD_OUTPUT, lambda: write)


def output_stream(path: bytes) -> OutputStream | None:
    """What a target stands for if it is no file and no directory, or the name of a descriptor.

    To be asked before descriptors of our own are opened.
    """
    number = _descriptor(path)
    if path == b"-" or number == 1:
        return standard_output()
    if number is not None:
        # opened anew, a file would be written from its beginning
        write = partial(os.write, os.dup(number))
        return OutputStream(path, lambda: write)
    try:
        mode = os.stat(path).st_mode
    except OSError:  # whoever makes a file there will see what it is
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
