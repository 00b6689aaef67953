"""Passes a call of a background protocol to the part of a simulated node that answers it."""

from dfs.metadata.sync.antientropy import AntiEntropy
from dfs.metadata.sync.hints import HintStore
from dfs.metadata.sync.steps import Steps
from dfs.metadata.sync.tombstones import Tombstones
from dfs.wire.message_format import WireTuple
from dfs.wire.methods import hints_rpc, sync_rpc, tomb_rpc


def answer_call(
    antientropy: AntiEntropy,
    hints: HintStore,
    tombstones: Tombstones,
    method: str,
    epoch: int,
    fields: WireTuple,
    now: int,
) -> Steps[WireTuple]:
    """Return the protocol that answers the request with these fields."""
    match method:
        case sync_rpc.TOTALS.name:
            return antientropy.on_totals(epoch, sync_rpc.TOTALS.request.decode(fields))
        case sync_rpc.BUCKETS.name:
            return antientropy.on_buckets(epoch, sync_rpc.BUCKETS.request.decode(fields))
        case sync_rpc.KEYS.name:
            return antientropy.on_keys(epoch, sync_rpc.KEYS.request.decode(fields), now)
        case sync_rpc.ITEMS.name:
            return antientropy.on_items(epoch, sync_rpc.ITEMS.request.decode(fields), now)
        case sync_rpc.SALVAGE.name:
            return antientropy.on_salvage(epoch, sync_rpc.SALVAGE.request.decode(fields))
        case sync_rpc.HORIZON.name:
            return antientropy.on_horizon(epoch, sync_rpc.HORIZON.request.decode(fields), now)
        case sync_rpc.PUSH.name:
            return antientropy.on_push(epoch, sync_rpc.PUSH.request.decode(fields), now)
        case hints_rpc.DELIVER.name:
            request = hints_rpc.DELIVER.request.decode(fields)
            return hints.handle(request.from_node, epoch, request.items, now)
        case tomb_rpc.PREPARE.name:
            return tombstones.on_prepare(epoch, tomb_rpc.PREPARE.request.decode(fields))
        case tomb_rpc.PURGE.name:
            return tombstones.on_purge(epoch, tomb_rpc.PURGE.request.decode(fields))
    raise ValueError(f"{method} is no method of a background protocol")
