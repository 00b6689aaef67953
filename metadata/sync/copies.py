"""Tells commands and voters about the KV copies on this node that no read of the replicas finds.

An acknowledged write may be only in a hint, in a doubtful value, or in a row outside the node's
partitions. A command that would hide or remove such a copy asks here first.
"""

from collections.abc import Callable, Container, Iterator
from functools import partial

import trio

from dfs.base.hashing import PARTITIONS
from dfs.base.ids import USER_SPACE
from dfs.env import Answer, Handler, RequestContext
from dfs.errors import Busy
from dfs.metadata.digests import REGISTERS, Op, OrderedRows
from dfs.metadata.kv import versions
from dfs.metadata.kv.replica import HEAD
from dfs.metadata.sync import doubtful, hints
from dfs.metadata.sync.antientropy import members
from dfs.metadata.sync.exchange import BATCH_BYTES, BATCH_ITEMS
from dfs.metadata.sync.steps import Steps, WriteLocal
from dfs.metadata.sync.synchronise import Synchroniser
from dfs.rpc import calls
from dfs.rpc.mapkeeper import MapKeeper
from dfs.wire.methods import hints_rpc, kv_rpc

_ROWS = b"r"
_SPACE_AT = HEAD - 1  # in a row, after the partition


class CopyService:
    """Serves `hints.find`, `hints.remaining` and `hints.seal`."""

    def __init__(
        self,
        sync: Synchroniser,
        seal: Callable[[int], list[Op]],
        unpushed: Callable[[], Container[int]],
    ) -> None:
        """`seal` acts like that of `KvReplica`, and `unpushed` like that of `Rebalance`."""
        self._unpushed = unpushed
        self._sync = sync
        self._seal = seal

    def handlers(self) -> dict[str, Handler]:
        """For the node's dispatch table."""
        return dict(
            [
                calls.serve(hints_rpc.FIND, self._find),
                calls.serve(hints_rpc.REMAINING, self._on_remaining),
                calls.serve(hints_rpc.SEAL, self._on_seal),
            ]
        )

    async def _find(
        self, _ctx: RequestContext, request: kv_rpc.KeyPrefixRequest, _data: memoryview
    ) -> Answer[hints_rpc.HintsFindReply]:
        """Search one snapshot, because a copy can move between rows, hints and doubtful values."""
        wanted = bytes((USER_SPACE,)) + request.prefix
        for number, (row, is_doubtful) in enumerate(_values(self._sync.store.snapshot(), wanted)):
            if row[_SPACE_AT:].startswith(wanted):
                return hints_rpc.HintsFindReply(key=row[HEAD:], is_doubtful=is_doubtful), b""
            if number % BATCH_ITEMS == 0:
                await trio.lowlevel.checkpoint()
        return hints_rpc.HintsFindReply(key=b"", is_doubtful=False), b""

    async def _on_remaining(
        self, ctx: RequestContext, _request: tuple[()], _data: memoryview
    ) -> Answer[hints_rpc.HintsRemainingReply]:
        await self._catch_up(ctx.epoch)
        return self._unsettled(), b""

    async def _on_seal(
        self, ctx: RequestContext, request: hints_rpc.HintsSealRequest, _data: memoryview
    ) -> Answer[hints_rpc.HintsRemainingReply]:
        """Seal only an empty node, so that a removal which gives up costs no availability.

        A write may be queued ahead of the seal, so only the second count is final.
        """
        sync = self._sync
        await self._catch_up(ctx.epoch)
        if request.node == sync.me:  # A replacement reuses the address.
            before = self._unsettled()
            if before.partitions or before.hints or before.has_doubtful:
                return before, b""
            await sync.run(self._sealing(ctx.epoch))
        return self._unsettled(), b""

    async def _catch_up(self, epoch: int) -> None:
        """Raise `Busy` unless this node can count its copies under the caller's map."""
        sync = self._sync
        if isinstance(sync.get_map, MapKeeper):  # An old map may still show it as a replica.
            await sync.get_map.catch_up(epoch)
        if not sync.digests.built(REGISTERS):
            raise Busy("this node is still building its digests")

    def _sealing(self, epoch: int) -> Steps[None]:
        yield WriteLocal(partial(self._seal, epoch))

    def _unsettled(self) -> hints_rpc.HintsRemainingReply:
        """A partition that is moving away keeps its rows, so it counts only until it is pushed."""
        sync = self._sync
        cluster = sync.get_map()
        unpushed = self._unpushed()
        stored = (p for p in range(PARTITIONS) if sync.digests.total(REGISTERS, p))
        return hints_rpc.HintsRemainingReply(
            node=sync.me,
            partitions=sum(
                p in unpushed or sync.me not in members(cluster, p) or sync.pull_first.waiting(p)
                for p in stored
            ),
            hints=sum(target.count for target in sync.hints.targets.values()),
            has_doubtful=bool(sync.store.scan(doubtful.PREFIX, b"", 1, skip_lost=True)),
        )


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
