"""Judges old values where the witnesses (`pull.py`) are fewer than a read quorum.

Such witnesses may all lack an acknowledged write. A transition needs only a quorum of the new
replicas, so one of them can even serve without any old row. The waiting replicas therefore testify
too.

A purge needs all replicas of its epoch, and the horizon records the epoch of the last one. An
intact copy (`rejoin.py`) has *missed no purge* if its node has followed the maps up to that epoch.
It then holds no ghost, and counts as a witness although it waits. This proof needs the horizons of
an undamaged read quorum, which together know of every purge.

A value that a horizon covers is doubtful if there are witnesses and none knows it. If there are
none, it is doubtful only if an undamaged read quorum lacks it, as a damaged copy may have lost it.

The functions yield the effects of `steps.py`. `now` is wall time in microseconds.
"""

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from dfs.errors import Busy, UnknownMethod
from dfs.metadata.digests import REGISTERS
from dfs.metadata.kv import horizon, versions
from dfs.metadata.kv.receipts import Sibling
from dfs.metadata.kv.versions import Register
from dfs.metadata.sync.antientropy import AntiEntropy
from dfs.metadata.sync.exchange import BATCH_ITEMS
from dfs.metadata.sync.handover import merge_all
from dfs.metadata.sync.steps import Steps, ask
from dfs.wire.methods import sync_rpc


class Testimony(NamedTuple):
    """What one replica has of the rows in question."""

    copies: dict[bytes, bytes]  # row -> register
    purged: Register  # its horizon
    intact_since: int | None  # See `PullFirst.intact_since`.


class Hearing:
    """The testimonies of this node and its peers, by node number."""

    def __init__(
        self,
        testimonies: dict[int, Testimony],
        serving: Collection[int],
        eligible: Collection[int],
        is_read_quorum: Callable[[set[int]], bool],
    ) -> None:
        """Find the witnesses among the `eligible` replicas. The `serving` ones need not testify."""
        self._testimonies = testimonies
        self._is_read_quorum = is_read_quorum
        self._purged = versions.EMPTY
        intact: dict[int, int] = {}
        for number, testimony in testimonies.items():
            self._purged = versions.merge(self._purged, testimony.purged)
            if number in eligible and testimony.intact_since is not None:
                intact[number] = testimony.intact_since
        self._undamaged = {*serving, *intact}
        self._witnesses = set(serving)
        if is_read_quorum(self._undamaged):
            for number, epoch in intact.items():
                if not horizon.may_have_purged_after(self._purged, epoch):
                    self._witnesses.add(number)

    def doubts(self, row: bytes, copy: Register, known: Register, now: int) -> tuple[Sibling, ...]:
        """The siblings of a copy that must be set aside. `known` is a register without ghosts."""
        for number in self._witnesses.intersection(self._testimonies):
            known = versions.merge(known, self._copy(number, row))
        doubts = horizon.doubtful(copy, known, self._purged, now)
        if self._witnesses:
            return doubts
        return tuple(sibling for sibling in doubts if self._is_unknown_to_quorum(row, sibling))

    def _is_unknown_to_quorum(self, row: bytes, sibling: Sibling) -> bool:
        actor, hlc, _ = sibling
        lacking = {
            number
            for number in self._undamaged
            if not versions.covers(self._copy(number, row)[versions.F_VECTOR], actor, hlc)
        }
        return self._is_read_quorum(lacking)

    def _copy(self, number: int, row: bytes) -> Register:
        return merge_all([self._testimonies[number].copies.get(row, b"")])


def testimony_of(
    node: AntiEntropy, partition: int, peer: int, rows: Sequence[bytes]
) -> Steps[Testimony]:
    """Read a peer's rows and horizon, and only then ask whether it has lost data."""
    horizon_row = horizon.row_for(partition)
    copies = yield from _salvage(node, peer, [*rows, horizon_row])
    recorded = merge_all([copies.pop(horizon_row, b"")])
    request = sync_rpc.SyncHorizonRequest(from_node=node.me, partition=partition)
    try:
        reply = yield from ask(peer, sync_rpc.HORIZON, request, node.get_map().epoch)
    except Busy, UnknownMethod:  # It may be damaged. COMPAT(0.5): it cannot tell.
        return Testimony(copies, recorded, intact_since=None)
    return Testimony(copies, merge_all([reply.horizon]), reply.intact_since)


def _salvage(node: AntiEntropy, peer: int, rows: Sequence[bytes]) -> Steps[dict[bytes, bytes]]:
    epoch = node.get_map().epoch
    copies: dict[bytes, bytes] = {}
    at = 0
    while batch := tuple(rows[at : at + BATCH_ITEMS]):
        request = sync_rpc.SyncItemsRequest(from_node=node.me, table=REGISTERS, rows=batch)
        try:
            reply = yield from ask(peer, sync_rpc.SALVAGE, request, epoch)
        except UnknownMethod:  # COMPAT(0.4): it lacks the method.
            reply = yield from ask(peer, sync_rpc.ITEMS, request, epoch)
        copies.update(reply.items)
        at += max(1, reply.answered)
    return copies
