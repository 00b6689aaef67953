"""Context managers that start a `FileSystem` with its session and chunk client, and stop them."""

import contextlib
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Unpack

import trio

from dfs.client.chunks.store import ChunkStore
from dfs.client.chunks.waiting import WaitingChunkStore
from dfs.client.connect import Cluster
from dfs.client.filesystem import FileSystem
from dfs.client.options import FileSystemOptions
from dfs.client.session.recovery import SessionRecovery
from dfs.client.session.session import DEADLINE, Session


class StartOptions(FileSystemOptions, total=False):
    """The options of a `FileSystem`, and the function that creates it from them."""

    make: Callable[..., FileSystem]
    retries_chunks: bool


@contextlib.asynccontextmanager
async def open_filesystem(
    cluster: Cluster,
    volume: bytes,
    chunks: Callable[[Session], ChunkStore],
    *,
    mode: str = "rw",
    name: str = "",
    deadline: float = DEADLINE,
    delegate: bool = True,
    succession: SessionRecovery | None = None,
    warm: bool = False,
    **options: Unpack[StartOptions],
) -> AsyncIterator[FileSystem]:
    """Open a session on a volume, and run a `FileSystem` on it as `filesystem_of` does."""
    session = Session(
        cluster,
        volume,
        mode=mode,
        name=name,
        deadline=deadline,
        delegate=delegate,
        succession=succession,
    )
    async with filesystem_of(session, chunks, warm=warm, **options) as fs:
        yield fs


@contextlib.asynccontextmanager
async def filesystem_of(
    session: Session,
    chunks: Callable[[Session], ChunkStore],
    *,
    warm: bool = False,
    make: Callable[..., FileSystem] = FileSystem,
    retries_chunks: bool = False,
    **options: Unpack[FileSystemOptions],
) -> AsyncIterator[FileSystem]:
    """Run a session and its `FileSystem` in a `with` block. Leaving the block commits dirty data.

    `chunks(session)` creates the chunk client. `warm` prefetches tree nodes for a long-lived client
    (`dfs.client.session.view.warmup`). With `retries_chunks`, an outage of the chunkservers is an
    error only after the session's deadline. `options` are passed to `make`. Errors, including that
    of the final commit, are raised without an exception group.
    """
    error: BaseException | None = None
    fs: FileSystem | None = None
    async with trio.open_nursery() as nursery:
        try:
            await nursery.start(session.run)
            if warm:
                nursery.start_soon(session.keep_warm)
            client = chunks(session)
            if session.hard:
                client = WaitingChunkStore(client, session.retrier)
            elif retries_chunks:
                client = WaitingChunkStore(client, session.retrier.until(session.deadline))
            await nursery.start(client.run)
            fs = make(session, client, **options)
            table = fs.files.table
            session.follow_on_demand(lambda: bool(table.files))
            await nursery.start(fs.run)
            try:
                with _watching_outages(fs, nursery) if session.hard else contextlib.nullcontext():
                    yield fs
            except trio.Cancelled:
                raise  # the tasks that would commit are cancelled too, as in a crash
            except BaseException as e:
                if e is not fs.loss:  # otherwise the block has already called `shut_down`
                    await fs.shut_down()
                raise
            await fs.shut_down()
            await fs.files.drainer.finish()
            if not fs.stores_inline and fs.chunk_store.encrypts:
                await fs.files.cleaner.finish()
        except trio.Cancelled:
            raise
        except BaseException as e:
            error = e
        finally:
            if fs is not None:
                fs.report_unfinished()
            with trio.CancelScope(shield=True):
                await session.close()
            nursery.cancel_scope.cancel()
    if error is not None:
        raise error


@contextlib.contextmanager
def _watching_outages(fs: FileSystem, nursery: trio.Nursery) -> Iterator[None]:
    nursery.start_soon(fs.outages.run)
    try:
        yield
    finally:
        fs.outages.limit_waiting()
