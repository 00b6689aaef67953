"""`dfs.open_volume` and `dfs.connect` for programs that do not run under trio.

    with dfs.blocking.open_volume("cluster.json", "photos") as photos:
        photos.write_bytes("hello.txt", b"hello")

Each `with` block starts a background thread that does the work. Calls wait for that thread, and any
thread may make them. A forked child does not have the background thread, so its calls raise
`ConfigError`. Leaving the block in the child does nothing: the parent's files and session stay
open.
"""

import contextlib
import functools
import os
import shutil
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from typing import BinaryIO, Concatenate, Unpack

import trio

from dfs.client import kv
from dfs.client.fileio import VolumeIO
from dfs.client.keys import store
from dfs.client.keys.store import KeyStore
from dfs.client.opening import OpenOptions
from dfs.client.opening import open_volume as open_async
from dfs.client.posix.attributes import Attr
from dfs.client.volume import BLOCK, Path, Volume
from dfs.system.contexts import ClusterChoice
from dfs.system.scheduling.trio_thread import TrioThread


class _Twin[S]:
    """Something asynchronous, and the thread that it lives in."""

    def __init__(self, thread: TrioThread[object], inner: S) -> None:
        self._thread = thread
        self._inner = inner


def _call[S, **P, T](
    method: Callable[Concatenate[S, P], Awaitable[T]],
) -> Callable[Concatenate[_Twin[S], P], T]:
    """The same method, waited for."""

    @functools.wraps(method)
    def call(self: _Twin[S], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._thread.run(lambda: method(self._inner, *args, **kwargs))

    return call


class _InterruptibleIterator[T]:
    """A generator that can be closed while it waits, as it does after Ctrl-C in the caller."""

    def __init__(self, inner: AsyncGenerator[T]) -> None:
        self._inner = inner
        self._running = trio.Semaphore(1)
        self._scope = trio.CancelScope()

    async def advance(self) -> T:
        self._running.acquire_nowait()
        try:
            with trio.CancelScope() as self._scope:
                return await anext(self._inner)
            raise StopAsyncIteration
        finally:
            self._running.release()

    async def close(self) -> None:
        self._scope.cancel()
        async with self._running:
            await self._inner.aclose()


def _each[S, **P, T](
    method: Callable[Concatenate[S, P], AsyncGenerator[T]],
) -> Callable[Concatenate[_Twin[S], P], Iterator[T]]:
    """The same method as an iterator."""

    @functools.wraps(method)
    def iterate(self: _Twin[S], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        found = _InterruptibleIterator(method(self._inner, *args, **kwargs))
        try:
            while True:
                try:
                    yield self._thread.run(found.advance)
                except StopAsyncIteration:
                    return
        finally:
            self._thread.clean_up(found.close)

    return iterate


class BlockingFile(VolumeIO):
    """An open binary file with all methods of `io.BufferedIOBase`, and the locks of `File`.

    `flush` and `close` commit the writes. Only `readline` reads ahead; any other read, a seek or
    a lock discards that data.
    """

    def size(self) -> int:
        """Return the size in bytes, including writes that are not committed yet."""
        return self._run(self._inner.size)

    def stat(self) -> Attr:
        """Return the attributes, including the effects of writes that are not committed yet."""
        return self._run(self._inner.stat)

    def sync(self) -> None:
        """Commit the writes, like `flush`."""
        self.flush()

    def lock(
        self, start: int = 0, length: int = 0, *, shared: bool = False, wait: bool = True
    ) -> None:
        """Lock a byte range against all clients; see `File.lock`."""
        # Other threads may use the file during the wait.
        self._thread.run(lambda: self._inner.lock(start, length, shared=shared, wait=wait))
        self.seek(0, os.SEEK_CUR)  # what was read ahead may predate the previous holder's writes

    def unlock(self, start: int = 0, length: int = 0) -> None:
        """Commit the writes and release the lock on a byte range."""
        self._run(self._inner.unlock, start, length)

    @contextlib.contextmanager
    def locked(self, *, shared: bool = False) -> Iterator[None]:
        """Hold a lock on the whole file for the duration of a `with` block."""
        self.lock(shared=shared)
        try:
            yield
        finally:
            if not self.closed:  # a wrapper may have closed the file, which released the lock
                self._thread.clean_up(self._inner.unlock)


class BlockingVolume(_Twin[Volume]):
    """A `Volume` whose methods block instead of being awaited."""

    read_bytes = _call(Volume.read_bytes)
    write_bytes = _call(Volume.write_bytes)
    read_text = _call(Volume.read_text)
    write_text = _call(Volume.write_text)
    stat = _call(Volume.stat)
    exists = _call(Volume.exists)
    list = _call(Volume.list)
    scandir = _each(Volume.scandir)
    walk = _each(Volume.walk)
    watch = _each(Volume.watch)
    mkdir = _call(Volume.mkdir)
    rename = _call(Volume.rename)
    remove = _call(Volume.remove)
    symlink = _call(Volume.symlink)
    readlink = _call(Volume.readlink)
    link = _call(Volume.link)
    copy = _call(Volume.copy)
    chmod = _call(Volume.chmod)
    chown = _call(Volume.chown)
    utime = _call(Volume.utime)
    getxattr = _call(Volume.getxattr)
    listxattr = _call(Volume.listxattr)
    setxattr = _call(Volume.setxattr)
    removexattr = _call(Volume.removexattr)

    def open(self, path: Path, mode: str = "rb") -> BlockingFile:
        """Open a binary file. Closing it, or leaving its `with` block, commits the writes."""
        inner = self._thread.run(self._inner.open_file, path, mode)
        return BlockingFile(self._thread, inner, os.fsdecode(path), mode)

    # These two use the caller's file in the caller's thread, so that file may block.

    def copy_in(self, source: BinaryIO, path: Path) -> int:
        """Copy an open binary file into the volume and return the number of bytes."""
        with self.open(path, "wb") as file:
            shutil.copyfileobj(source, file, BLOCK)
            return file.tell()

    def copy_out(self, path: Path, sink: BinaryIO) -> int:
        """Copy a file of the volume to an open binary file and return the number of bytes."""
        with self.open(path) as file:
            shutil.copyfileobj(file, sink, BLOCK)
            return file.tell()


class BlockingKeys(_Twin[KeyStore]):
    """A `KeyStore` whose methods block instead of being awaited."""

    get = _call(KeyStore.get)
    put = _call(KeyStore.put)
    delete = _call(KeyStore.delete)
    scan = _each(KeyStore.scan)
    page = _call(KeyStore.page)
    increment = _call(KeyStore.increment)
    add = _call(KeyStore.add)
    remove = _call(KeyStore.remove)
    delete_prefix = _call(KeyStore.delete_prefix)
    export_keys = _call(KeyStore.export_keys)
    import_keys = _call(KeyStore.import_keys)
    keyspaces = _call(KeyStore.keyspaces)
    keyspace_of = _call(KeyStore.keyspace_of)
    create_keyspace = _call(KeyStore.create_keyspace)
    change_keyspace = _call(KeyStore.change_keyspace)
    drop_keyspace = _call(KeyStore.drop_keyspace)


@contextlib.contextmanager
def open_volume(
    cluster: ClusterChoice, volume: str, **options: Unpack[OpenOptions]
) -> Iterator[BlockingVolume]:
    """Open a volume for the duration of a `with` block. Takes the options of `dfs.open_volume`."""
    with contextlib.closing(TrioThread(open_async(cluster, volume, **options))) as thread:
        yield BlockingVolume(thread, thread.value)


@contextlib.contextmanager
def connect(
    cluster: ClusterChoice = None, *, timeout: float = kv.TIMEOUT, zone: str | None = None
) -> Iterator[BlockingKeys]:
    """Connect to the key-value store for a `with` block. Takes the options of `dfs.connect`."""
    connecting = store.connect(cluster, timeout=timeout, zone=zone)
    with contextlib.closing(TrioThread(connecting)) as thread:
        yield BlockingKeys(thread, thread.value)
