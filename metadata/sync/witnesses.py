"""Weighs the word of witnesses (`pull.py`) that are fewer than a read quorum.

Such witnesses may all lack an acknowledged write. A transition needs only a quorum of the new
replicas, so one of them can even serve without any of the old rows. It is then *unfilled*.

The purge horizon (`kv/horizon.py`) shows that, because a replica gets it only together with the old
values. An exchange transfers it last, a waiting replica withholds it, and a handover sends it only
when it can judge old values. If another replica has a horizon, a witness without one is unfilled.
A value that it lacks is in doubt only if an undamaged read quorum lacks it.

The functions yield the effects of `steps.py`.
"""

from collections.abc import Sequence
from typing import NamedTuple

from dfs.errors import Busy, UnknownMethod
from dfs.metadata.digests import REGISTERS
from dfs.metadata.kv import horizon
from dfs.metadata.sync.antientropy import AntiEntropy
from dfs.metadata.sync.exchange import BATCH_ITEMS
from dfs.metadata.sync.steps import Steps, ask
from dfs.wire.methods import sync_rpc

Copies = dict[bytes, bytes]  # row -> register


class ReplicaHorizons(NamedTuple):
    """The stored horizons of a partition by node, where b"" is an absent one."""

    of_waiting: dict[int, bytes]
    of_witnesses: dict[int, bytes]

    def are_witnesses_unfilled(self) -> bool:
        """Whether only waiting replicas have a horizon."""
        return any(self.of_waiting.values()) and not any(self.of_witnesses.values())


def read_horizons(
    node: AntiEntropy, partition: int, waiting: Sequence[int], witnesses: Sequence[int]
) -> Steps[ReplicaHorizons | None]:
    """Ask this node and its peers. Call it before the pull, as a fill may end at any time."""
    row = horizon.row_for(partition)
    found = ReplicaHorizons(of_waiting={node.me: node.view.get(row) or b""}, of_witnesses={})
    for peer in (*waiting, *witnesses):
        try:
            copies = yield from _salvage(node, peer, [row])
        except UnknownMethod:  # COMPAT(0.4): it lacks the method, and purges without a horizon.
            return None
        group = found.of_witnesses if peer in witnesses else found.of_waiting
        group[peer] = copies.get(row, b"")
    return found


def undamaged_copies(
    node: AntiEntropy, partition: int, peers: Sequence[int], rows: Sequence[bytes]
) -> Steps[dict[int, Copies]]:
    """The copies of `rows` on each peer that afterwards confirms that it has lost no data."""
    request = sync_rpc.SyncHorizonRequest(from_node=node.me, partition=partition)
    found = {}
    for peer in peers:
        copies = yield from _salvage(node, peer, rows)
        try:
            yield from ask(peer, sync_rpc.HORIZON, request, node.get_map().epoch)
        except (Busy, UnknownMethod):  # It may be damaged. COMPAT(0.5): it cannot tell.
            continue
        found[peer] = copies
    return found


def _salvage(node: AntiEntropy, peer: int, rows: Sequence[bytes]) -> Steps[Copies]:
    copies: Copies = {}
    at = 0
    while batch := tuple(rows[at : at + BATCH_ITEMS]):
        request = sync_rpc.SyncItemsRequest(from_node=node.me, table=REGISTERS, rows=batch)
        reply = yield from ask(peer, sync_rpc.SALVAGE, request, node.get_map().epoch)
        copies.update(reply.items)
        at += max(1, reply.answered)
    return copies
