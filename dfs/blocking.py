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
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar

import trio

from dfs.client import kv
from dfs.client.opening import open_volume as open_async
from dfs.client.volume import File, Path, Volume
from dfs.errors import ConfigError
from dfs.system.forkguard import ForkGuard

P = ParamSpec("P")
T = TypeVar("T")
S = TypeVar("S")


class _Thread(Generic[S]):
    """Enters an asynchronous block in a thread of its own, and runs what is asked inside it."""

    def __init__(self, block: contextlib.AbstractAsyncContextManager[S]) -> None:
        self.guard = ForkGuard()
        self._block = block
        self._entered = threading.Event()
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name="dfs", daemon=True)

    def __enter__(self) -> "tuple[_Thread[S], S]":
        self._thread.start()
        self._entered.wait()
        if self._error is not None:
            self._thread.join()
            raise self._error
        return self, self._value

    def __exit__(self, *_: object) -> None:
        """Commit; raises what goes wrong with that."""
        if self.guard.forked:
            return
        self._token.run_sync_soon(self._left.set)
        self._thread.join()
        if self._error is not None:
            raise self._error

    def _run(self) -> None:
        try:
            trio.run(self._main)
        except BaseException as e:  # raised in the calling thread
            self._error = e
        self._entered.set()

    async def _main(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        self._left = trio.Event()
        async with self._block as self._value:
            self._entered.set()
            await self._left.wait()

    def run(self, fn: Callable[..., Awaitable[T]], *args: Any) -> T:
        """The result of an asynchronous call."""
        self.guard.check()
        try:
            return trio.from_thread.run(fn, *args, trio_token=self._token)
        except trio.RunFinishedError:
            raise ConfigError(
                "this object is closed: use it inside its `with` block"
            ) from self._error

    def clean_up(self, fn: Callable[..., Awaitable[T]], *args: Any) -> T | None:
        """`run` for the end of a block; does nothing in a forked child, which owns nothing."""
        return None if self.guard.forked else self.run(fn, *args)


class _Twin(Generic[S]):
    """Something asynchronous, and the thread that it lives in."""

    def __init__(self, thread: _Thread[Any], inner: S) -> None:
        self._thread = thread
        self._inner = inner


def _call(
    method: Callable[Concatenate[S, P], Awaitable[T]],
) -> Callable[Concatenate[_Twin[S], P], T]:
    """The same method, waited for."""

    @functools.wraps(method)
    def call(self: _Twin[S], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._thread.run(lambda: method(self._inner, *args, **kwargs))

    return call


def _each(
    method: Callable[Concatenate[S, P], AsyncGenerator[T, None]],
) -> Callable[Concatenate[_Twin[S], P], Iterator[T]]:
    """The same method as an iterator."""

    @functools.wraps(method)
    def iterate(self: _Twin[S], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        found = method(self._inner, *args, **kwargs)
        try:
            while True:
                try:
                    yield self._thread.run(found.__anext__)
                except StopAsyncIteration:
                    return
        finally:
            self._thread.clean_up(found.aclose)

    return iterate


class BlockingFile(_Twin[File]):
    """A `File` whose methods block instead of being awaited."""

    read = _call(File.read)
    write = _call(File.write)
    seek = _call(File.seek)
    size = _call(File.size)
    truncate = _call(File.truncate)
    flush = _call(File.flush)
    sync = _call(File.sync)
    lock = _call(File.lock)
    unlock = _call(File.unlock)

    def tell(self) -> int:
        """Return the current position."""
        return self._inner.tell()

    @contextlib.contextmanager
    def locked(self, *, shared: bool = False) -> Iterator[None]:
        """Hold a lock on the whole file for the duration of a `with` block."""
        self.lock(shared=shared)
        try:
            yield
        finally:
            self._thread.clean_up(self._inner.unlock)


class BlockingVolume(_Twin[Volume]):
    """A `Volume` whose methods block instead of being awaited."""

    read_bytes = _call(Volume.read_bytes)
    write_bytes = _call(Volume.write_bytes)
    read_text = _call(Volume.read_text)
    write_text = _call(Volume.write_text)
    copy_in = _call(Volume.copy_in)
    copy_out = _call(Volume.copy_out)
    stat = _call(Volume.stat)
    exists = _call(Volume.exists)
    list = _call(Volume.list)
    walk = _each(Volume.walk)
    mkdir = _call(Volume.mkdir)
    rename = _call(Volume.rename)
    remove = _call(Volume.remove)
    symlink = _call(Volume.symlink)
    readlink = _call(Volume.readlink)

    @contextlib.contextmanager
    def open(self, path: Path, mode: str = "rb") -> Iterator[BlockingFile]:
        """Open a file for the duration of a `with` block. Leaving the block commits the writes."""
        block = self._inner.open(path, mode)
        file = self._thread.run(block.__aenter__)
        try:
            yield BlockingFile(self._thread, file)
        except BaseException as e:
            if not self._thread.clean_up(block.__aexit__, type(e), e, e.__traceback__):
                raise
        else:
            self._thread.clean_up(block.__aexit__, None, None, None)


class BlockingKeys(_Twin[kv.KV]):
    """A `KV` whose methods block instead of being awaited."""

    get = _call(kv.KV.get)
    put = _call(kv.KV.put)
    delete = _call(kv.KV.delete)
    scan = _each(kv.KV.scan)


@contextlib.contextmanager
def open_volume(
    cluster: str | os.PathLike[str], volume: str, **options: Any
) -> Iterator[BlockingVolume]:
    """Open a volume for the duration of a `with` block. Takes the options of `dfs.open_volume`."""
    with _Thread(open_async(cluster, volume, **options)) as (thread, inner):
        yield BlockingVolume(thread, inner)


@contextlib.contextmanager
def connect(cluster: str | os.PathLike[str], **options: Any) -> Iterator[BlockingKeys]:
    """Connect to the key-value store for a `with` block. Takes the options of `dfs.connect`."""
    with _Thread(kv.connect(cluster, **options)) as (thread, inner):
        yield BlockingKeys(thread, inner)
