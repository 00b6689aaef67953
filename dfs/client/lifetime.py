"""A `FileSystem` for the length of a block: its session, its chunk client, and its last commit."""

import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Any

import trio

from dfs.client.chunks.store import ChunkStore
from dfs.client.connect import Cluster
from dfs.client.filesystem import FileSystem
from dfs.client.session.recovery import SessionRecovery
from dfs.client.session.session import DEADLINE, Session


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
    **options: Any,
) -> AsyncIterator[FileSystem]:
    """A `FileSystem` for the length of the block; at its end dirty data is committed.

    Opens a session and goes on as `filesystem_of`.
    """
    session = Session(
        *(cluster, volume),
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
    **options: Any,
) -> AsyncIterator[FileSystem]:
    """A `FileSystem` on a session that runs for the length of the block.

    `chunks(session)` makes the chunk client (whose `run` is started here).  `warm`: for long, so
    what will be looked at is fetched before (`dfs.client.session.warmup`).  `options` go to
    `make`.  Errors are raised as they are, not wrapped in a group; so is a failed last commit.
    """
    error: BaseException | None = None
    async with trio.open_nursery() as nursery:
        try:
            await nursery.start(session.run)
            if warm:
                nursery.start_soon(session.keep_warm)
            client = chunks(session)
            await nursery.start(client.run)
            fs = make(session, client, **options)
            await nursery.start(fs.run)
            try:
                yield fs
            except trio.Cancelled:
                raise  # the tasks that would commit are cancelled too: this is a crash
            except BaseException as e:
                if e is not fs.loss:  # that was the end already, with all its patience
                    await fs.shut_down()
                raise
            await fs.shut_down()
        except trio.Cancelled:
            raise
        except BaseException as e:
            error = e
        finally:
            with trio.CancelScope(shield=True):
                await session.close()
            nursery.cancel_scope.cancel()
    if error is not None:
        raise error
