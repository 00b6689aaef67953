"""Composes the parts of a metadata node that agree on the cluster map and follow it.

These are `agreement`, `journalmoves`, `deleted_moves`, `rebalance`, `driver` and `departures`.
README.md explains how they work together.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence, Sized

import trio

from dfs.base.hashing import DIGEST_SIZE, digest, partition_of
from dfs.cluster.changes.joint_quorum import MetadataProgress
from dfs.cluster.map import METADATA
from dfs.cluster.stand_ins import KEYS_VETO, handoff_veto
from dfs.env import Deferred, Env, Handler, Reply, RequestContext
from dfs.errors import Busy, InvalidArgument
from dfs.metadata.journal.host import JournalHost
from dfs.metadata.leader.routing import VolumeDispatcher
from dfs.metadata.maps.agreement import MapService
from dfs.metadata.maps.deleted_moves import DeletedVolumeMoves
from dfs.metadata.maps.departures import SealRelease
from dfs.metadata.maps.driver import MapDriver
from dfs.metadata.maps.journalmoves import JournalMoves
from dfs.metadata.maps.rebalance import Push, Rebalance
from dfs.metadata.store.engine import Store
from dfs.rpc.mapkeeper import MapKeeper, await_reply, stale_epoch_error
from dfs.wire.message_format import WireTuple
from dfs.wire.methods import blob_rpc, journal_rpc
from dfs.wire.reports.node_status import MembershipStatus


class NodeMembership:
    """Starts and connects those parts. Run it after `JournalHost` and `VolumeDispatcher`."""

    maps_class: type[MapService] = MapService
    moves_class: type[JournalMoves] = JournalMoves
    endings_class: type[DeletedVolumeMoves] = DeletedVolumeMoves
    rebalance_class: type[Rebalance] = Rebalance
    driver_class: type[MapDriver] = MapDriver

    def __init__(
        self,
        env: Env,
        number: int,
        keeper: MapKeeper,
        store: Store,
        journals: JournalHost,
        volumes: VolumeDispatcher,
        push: Push,
        is_up: Callable[[int], bool],
        is_gone: Callable[[int], bool],
        *,
        hints: Sized = (),
        keeps_copies: Callable[[], bool] = lambda: False,
        sealed_epoch: Callable[[], int] = lambda: 0,
    ) -> None:
        """`hints` are those of the blobs that this node has yet to hand over.

        `keeps_copies` says whether it has KV entries outside its partitions. `sealed_epoch` returns
        that of `KvReplica`.
        """
        self._keeps_copies = keeps_copies
        self._hints = hints
        self._number = number
        self._journals = journals
        self.keeper = keeper
        self.maps = self.maps_class(env, number, keeper, journals, is_up)
        self.seal_release = SealRelease(keeper, self.maps.propose, sealed_epoch)
        self.moves = self.moves_class(env, number, keeper, journals, volumes)
        self.endings = self.endings_class(env, number, keeper, journals)
        self.rebalance = self.rebalance_class(env, number, keeper, store, push, is_up)
        self.driver = self.driver_class(
            env, number, keeper, self.maps, self.progress, is_gone, is_up=is_up
        )

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run all parts until cancelled."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self.maps.run)
            nursery.start_soon(self.moves.run)
            nursery.start_soon(self.endings.run)
            nursery.start_soon(self.rebalance.run)
            nursery.start_soon(self.driver.run)
            nursery.start_soon(self.seal_release.run)
            task_status.started()

    async def progress(self) -> MetadataProgress:
        """This node's progress in a transition. The fence is read before what it must cover."""
        fenced = self.keeper.fenced
        pushed = self.rebalance.pushed
        confirmed = self.moves.confirmed()
        journals = await self.moves.progress()
        if self._hints:
            journals += handoff_veto(self.keeper())
        if self._has_unsent_keys():
            journals += handoff_veto(self.keeper(), KEYS_VETO)
        return MetadataProgress(fenced, pushed, journals, self.endings.complete(), confirmed)

    def _has_unsent_keys(self) -> bool:
        """Whether this node is being removed, and may still have the only copy of a write.

        From this map on it takes no new ones (`kv/replica.py`). A push that fails counts only if no
        majority has the partition, so one dead replica or bad disk blocks no removal.

        Safety rests on `departures.py`. Waiting here as well keeps a long wait out of phase 2, in
        which the change could not be amended.
        """
        current = self.keeper()
        if self._number not in current.leaving or current.phase(METADATA) != 1:
            return False
        rebalance = self.rebalance
        todo = rebalance.todo(current)
        if any(map(rebalance.is_up, todo.keys() - rebalance.errors.keys())):
            return True
        return bool(rebalance.unpushed()) or self._keeps_copies()

    def handlers(self) -> dict[str, Handler]:
        """`map.*`."""
        return {**self.maps.handlers(), **self.driver.handlers()}

    def guarded(self, handlers: dict[str, Handler]) -> dict[str, Handler]:
        """Wrap the blob and journal handlers that depend on placement in a check of the epoch."""
        guard = self.keeper.guard
        found = dict(handlers)
        put = blob_rpc.PUT.name
        found[put] = guard(handlers[put], _of_blobs)
        hold = blob_rpc.HOLD.name
        found[hold] = guard(self._with_current_map(handlers[hold]), _of_blobs)
        # A blob verifies itself, but "absent" would mislead a reader that has an outdated map.
        for name in (blob_rpc.GET.name, blob_rpc.HAS.name):
            found[name] = guard(handlers[name], _of_names, writes=False)
        genesis = journal_rpc.GENESIS.name
        found[genesis] = guard(self._birth(handlers[genesis]), _of_volume)
        return found

    def _with_current_map(self, handler: Handler) -> Handler:
        """Refuse every older map, because its caller may count a holder that is leaving."""

        def checked(
            ctx: RequestContext, args: WireTuple, data: memoryview
        ) -> Reply | Deferred[WireTuple] | Awaitable[Reply]:
            current = self.keeper()
            if ctx.epoch < current.epoch:
                raise stale_epoch_error(current, ctx.epoch, current.epoch)
            return handler(ctx, args, data)

        return checked

    def _birth(self, genesis: Handler) -> Handler:
        """Refuse to create a journal while its replicas move, because no report would list it."""

        async def birth(ctx: RequestContext, args: WireTuple, data: memoryview) -> Reply:
            volume = journal_rpc.GENESIS.request.decode(args).volume
            (partition,) = _of_volume(args)
            current = self.keeper()
            moving = current.old_replicas(METADATA, partition)
            known = self._journals.get(volume) is not None or volume in self._journals.deleted
            if moving and not known:
                before, after = (
                    ", ".join(map(current.name_of, row))
                    for row in (moving, current.replicas(METADATA, partition))
                )
                raise Busy(
                    f"the replicas of volume {volume.hex()} are moving from {before} to {after}:"
                    " create it when `dfs cluster status` shows that the move is complete"
                )
            return await await_reply(genesis(ctx, args, data))

        return birth

    def status(self) -> MembershipStatus:
        """For `node.status`."""
        return {
            "maps": self.maps.status(),
            "waiting": self.driver.waiting,
            "volumes": self.moves.statistics(),
            "rebalance": self.rebalance.statistics(),
        }


def _of_volume(args: WireTuple) -> tuple[int]:
    volume = journal_rpc.GENESIS.request.decode(args).volume
    if type(volume) is not bytes:
        raise InvalidArgument("no volume id")
    return (partition_of(digest(volume)),)


def _of_blobs(args: WireTuple) -> Iterable[int]:
    return _partitions([name for name, *_ in blob_rpc.PUT.request.decode(args).blobs])


def _of_names(args: WireTuple) -> Iterable[int]:
    return _partitions(blob_rpc.GET.request.decode(args).hashes)


def _partitions(names: Sequence[bytes]) -> Iterable[int]:
    if any(type(name) is not bytes or len(name) != DIGEST_SIZE for name in names):
        raise InvalidArgument("a blob's name has 32 bytes")
    return map(partition_of, names)
