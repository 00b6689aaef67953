"""Lets an operator list, restore and discard the doubtful values (`doubtful.py`) of this node.

The cluster's own records are only named, and cannot be restored. They hold secrets, and deleting
one is how access is revoked.

A KV value is *doubtful* if no replica knows it, and it is so old that the replicas may have purged
its tombstone. It is either deleted data or the last copy of a write, so the operator decides.

A `row` is a key in the local store. `row[3]` is its *space*: `USER_SPACE` for plain keys,
`ledger.SPACE` for the keys of keyspaces, and any other for the cluster's own records. A *register*
is the stored form of an entry, and begins with (version vector, siblings). `hlc` is the time of a
write on the hybrid logical clock.
"""

from collections.abc import Callable, Sequence
from functools import partial

from dfs.base.formatting import count
from dfs.base.ids import USER_SPACE
from dfs.cluster.keyspaces import KeyspaceCatalog
from dfs.env import Answer, Handler, RequestContext
from dfs.errors import InvalidArgument
from dfs.metadata.digests import Op
from dfs.metadata.kv import versions
from dfs.metadata.kv.keyspaces import counters, datatypes, ledger
from dfs.metadata.kv.replica import HEAD
from dfs.metadata.sync.doubtful import ID_SIZE, PREFIX, DoubtfulValue
from dfs.metadata.sync.exchange import BATCH_BYTES, BATCH_ITEMS
from dfs.metadata.sync.steps import Steps, WriteLocal
from dfs.metadata.sync.synchronise import Synchroniser
from dfs.rpc import calls
from dfs.wire.methods import hints_rpc


def _is_users(kept: DoubtfulValue) -> bool:
    return kept.row[3] in (USER_SPACE, ledger.SPACE)


class DoubtfulService:
    """Serves `hints.doubtful` and `hints.resolve`."""

    def __init__(self, sync: Synchroniser, catalog: Callable[[], KeyspaceCatalog]) -> None:
        self._sync = sync
        self._catalog = catalog

    def handlers(self) -> dict[str, Handler]:
        """For the node's dispatch table."""
        return dict(
            [
                calls.serve(hints_rpc.DOUBTFUL, self._list),
                calls.serve(hints_rpc.RESOLVE, self._resolve),
            ]
        )

    def warning(self) -> str:
        """The text for `dfs health`, or "" if this node keeps no such value."""
        found = self._sync.store.scan(
            PREFIX, b"", BATCH_ITEMS, skip_lost=True, max_bytes=BATCH_BYTES
        )
        if not found:
            return ""
        return f"keeps at least {count(len(found), 'value')} that may have been deleted"

    def _list(
        self, _ctx: RequestContext, request: hints_rpc.HintsDoubtfulRequest, _data: memoryview
    ) -> Answer[hints_rpc.HintsDoubtfulReply]:
        rows = self._sync.store.scan(
            PREFIX, PREFIX + request.after, BATCH_ITEMS, skip_lost=True, max_bytes=BATCH_BYTES
        )
        values = tuple(self._describe(DoubtfulValue.decode(data)) for _, data in rows)
        return hints_rpc.HintsDoubtfulReply(values), b""

    def _describe(self, kept: DoubtfulValue) -> hints_rpc.DoubtfulValueReport:
        key = kept.row[HEAD:]
        kind, value = ("plain", kept.value) if _is_users(kept) else ("system", b"")
        if kept.row[3] == ledger.SPACE:
            key = kept.row[ledger.ID.stop :]
            kind = "dropped"
            if (keyspace := self._catalog().by_id.get(kept.row[ledger.ID])) is not None:
                key = keyspace.prefix + key
                kind = keyspace.type
                (value,), _ = datatypes.contents(kind, kept.rewritten(kept.hlc))
        return {"id": kept.id, "key": key, "type": kind, "value": value, "written": kept.hlc}

    async def _resolve(
        self, _ctx: RequestContext, request: hints_rpc.HintsResolveRequest, _data: memoryview
    ) -> Answer[hints_rpc.HintsResolveReply]:
        ids = request.ids
        if len(ids) > BATCH_ITEMS or any(len(each) != ID_SIZE for each in ids):
            raise InvalidArgument(f"give at most {BATCH_ITEMS} IDs of {ID_SIZE} bytes each")
        found = await self._sync.run(self._remove(ids, restore=request.restore))
        return hints_rpc.HintsResolveReply(found), b""

    def _read_counters(self, ids: Sequence[bytes]) -> Steps[dict[bytes, versions.Register]]:
        """What the replicas have of the counters among these values, by row."""
        is_counter = partial(ledger.is_counter, self._catalog)
        handover = self._sync.handover(is_counter)
        found: dict[bytes, versions.Register] = {}
        for each in ids:
            data = self._sync.store.get(PREFIX + each)
            if data is not None and is_counter(row := DoubtfulValue.decode(data).row):
                found[row] = yield from handover.stored(row)
        return found

    def _remove(self, ids: Sequence[bytes], *, restore: bool) -> Steps[int]:
        """A restored value becomes a hint in the batch that removes it, so no crash loses it."""
        sync = self._sync
        found = 0
        stored_counters = (yield from self._read_counters(ids)) if restore else {}

        def make() -> list[Op]:
            nonlocal found
            ops: list[Op] = []
            for key in dict.fromkeys(PREFIX + each for each in ids):
                if (data := sync.store.get(key)) is None:
                    continue
                if restore:
                    kept = DoubtfulValue.decode(data)
                    now = sync.now()
                    if not _is_users(kept):
                        continue
                    register = kept.rewritten(now)
                    if (known := stored_counters.get(kept.row)) is not None:
                        # The register has one sibling. Its increments must count despite earlier
                        # resets, but not twice if the replicas still count them.
                        register = counters.as_new_write(register[1][0], known)
                    ops += sync.hints.retain(kept.row, versions.encode(register), now)
                found += 1
                ops.append((key, None))
            return ops

        yield WriteLocal(make)
        return found
