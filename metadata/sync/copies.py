"""Tells an operator's command about the KV copies on this node that no read of the replicas finds.

An acknowledged write may be only in a hint, in a doubtful value, or in a row outside the node's
partitions. A command that would hide or remove such a copy asks here first.
"""

from collections.abc import Callable, Iterator
from typing import Any

import trio

from dfs.base.ids import USER_SPACE
from dfs.env import Handler, Reply, RequestContext
from dfs.errors import Busy
from dfs.metadata.digests import REGISTERS, OrderedRows
from dfs.metadata.kv import versions
from dfs.metadata.kv.replica import HEAD
from dfs.metadata.sync import doubtful, hints
from dfs.metadata.sync.exchange import BATCH_BYTES, BATCH_ITEMS
from dfs.metadata.sync.synchronise import Synchroniser
from dfs.rpc.mapkeeper import MapKeeper

_ROWS = b"r"
_SPACE_AT = HEAD - 1  # in a row, after the partition


class CopyService:
    """Serves `hints.find` and `hints.backlog`."""

    def __init__(self, sync: Synchroniser, foreign: Callable[[], set[int]]) -> None:
        """`foreign` returns the partitions with KV entries of which this node is no replica."""
        self._sync = sync
        self._foreign = foreign

    def handlers(self) -> dict[str, Handler]:
        """For the node's dispatch table; see `dfs.wire.catalogue`."""
        return {"hints.find": self._find, "hints.backlog": self._backlog}

    async def _find(self, _ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        """Search one snapshot, because a copy can move between rows, hints and doubtful values."""
        wanted = bytes((USER_SPACE,)) + args[0]
        for number, (row, is_doubtful) in enumerate(_values(self._sync.store.snapshot(), wanted)):
            if row[_SPACE_AT:].startswith(wanted):
                return (row[HEAD:], is_doubtful), b""
            if number % BATCH_ITEMS == 0:
                await trio.lowlevel.checkpoint()
        return (b"", False), b""

    async def _backlog(
        self, ctx: RequestContext, _args: tuple[Any, ...], _data: memoryview
    ) -> Reply:
        sync = self._sync
        if isinstance(sync.get_map, MapKeeper):  # An old map may still show it as a replica.
            await sync.get_map.catch_up(ctx.epoch)
        if not sync.digests.built(REGISTERS):
            raise Busy("this node is still building its digests")
        partitions = self._foreign().union(sync.pull_first.partitions())
        kept = sum(target.count for target in sync.hints.targets.values())
        is_doubtful = bool(sync.store.scan(doubtful.PREFIX, b"", 1, skip_lost=True))
        return (sync.me, len(partitions), kept, is_doubtful), b""


def _values(view: OrderedRows, wanted: bytes) -> Iterator[tuple[bytes, bool]]:
    """Yield (row, whether it is doubtful) for all copies that may be wanted.

    A step that finds no value yields the row b"", so that the caller can pause.
    """
    for _, data in _scan(view, doubtful.PREFIX):
        yield doubtful.DoubtfulValue.decode(data).row, True
    for key, data in _scan(view, hints.PREFIX):
        hint = hints.decode(key, data)
        yield b"" if versions.is_encoded_tombstone(hint.register) else hint.row, False
    after = b""
    while first := view.scan(_ROWS, after, 1):
        partition = first[0][0][:_SPACE_AT]
        for row, data in _scan(view, partition + wanted):
            yield b"" if versions.is_encoded_tombstone(data) else row, False
        yield b"", False
        after = (int.from_bytes(partition) + 1).to_bytes(_SPACE_AT)


def _scan(view: OrderedRows, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
    after = b""
    while rows := view.scan(prefix, after, BATCH_ITEMS, max_bytes=BATCH_BYTES):
        yield from rows
        after = rows[-1][0]
