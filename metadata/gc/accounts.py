"""Removes referenced chunks from the users' accounts on the chunkservers.

See "Accounts of users" in `chunkserver/README.md`.
"""

from collections.abc import Awaitable, Callable, Iterable

from dfs.base.ids import whole_id
from dfs.errors import DfsError, UnknownMethod
from dfs.metadata.gc.refcounts import CHUNK, RefCounts
from dfs.wire.methods import chunk_rpc

PAGE = 1000  # chunks in one answer

AccountsPage = tuple[int, tuple[tuple[bytes, bool], ...]]  # the next position, (chunk, urgent)
Ask = Callable[[int, chunk_rpc.ChunkAccountsRequest], Awaitable[AccountsPage]]


async def settle(
    counts: RefCounts, servers: Iterable[int], ask: Ask, *, believe: bool
) -> dict[int, DfsError]:
    """Settle the accounts on all servers through `ask` (`chunk.accounts`); return the errors.

    With `believe`, some trees were unreadable, so every chunk counts as referenced. An unreferenced
    chunk that a server marks as urgent loses its grace period.
    """
    failed: dict[int, DfsError] = {}
    for number in servers:
        at = 0
        named = tuple[bytes, ...]()
        try:
            while True:
                request = chunk_rpc.ChunkAccountsRequest(at=at, limit=PAGE, named=named)
                after, page = await ask(number, request)
                known = (
                    {i for i, _ in page}
                    if believe
                    else counts.referenced(CHUNK, [i for i, _ in page])
                )
                urgent = {i for i, hurry in page if hurry and i not in known}
                counts.end_grace(CHUNK, sorted(urgent | {*map(whole_id, urgent)}))
                named = tuple(sorted(known))
                if after == at:
                    break
                at = after
        except UnknownMethod:  # of a version without accounts
            continue
        except DfsError as e:
            failed[number] = e
    return failed
