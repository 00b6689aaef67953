"""Connects a daemon's gossip to its `MapKeeper`, so that newer cluster maps spread quickly."""

from abc import ABC, abstractmethod
from collections.abc import Callable

import trio

from dfs.cluster.map import ClusterMap
from dfs.daemon.gossip_driver import AnnouncedLoad, GossipDriver
from dfs.env import Answer, Env, Handler, RequestContext
from dfs.errors import DfsError
from dfs.gossip.effects import MemberSnapshot
from dfs.rpc import calls
from dfs.rpc.mapkeeper import MapKeeper
from dfs.wire.methods import node_rpc


class DaemonMembership(ABC):
    """Runs gossip and fetches the maps that it announces; subclasses handle status changes."""

    def __init__(
        self,
        env: Env,
        number: int,
        role: str,
        keeper: MapKeeper,
        *,
        boot: int,
        load: Callable[[], float],
        on_duplicate: Callable[[str], None] | None = None,
        silent: Callable[[], bool] = bool,
    ) -> None:
        """`boot` is higher at every start; `load` counts requests under way."""
        self._env = env
        self._keeper = keeper
        self._load = load
        self._news = trio.Event()
        self._source = ("", 0)  # address and epoch of the newest map heard of
        self.last_error = ""
        self.gossip = GossipDriver(
            env,
            number,
            role,
            keeper,
            boot=boot,
            info=self._info,
            address=keeper.known_as,
            on_duplicate=on_duplicate,
            silent=silent,
        )
        self.gossip.on_epoch(self._heard)
        self.gossip.subscribe(self._status)
        self._disk_faults: dict[tuple[int, str], str] = {}
        self.gossip.subscribe(self._forget_disk_fault)

    def handlers(self) -> dict[str, Handler]:
        """The handlers of the gossip and of `node.fault`."""
        return self.gossip.handlers() | dict([calls.serve(node_rpc.FAULT, self._on_disk_fault)])

    def disk_faults(self) -> tuple[tuple[int, str, str], ...]:
        """Return (number, role, text) of the faults that peers have reported about their disks."""
        return tuple((*member, text) for member, text in self._disk_faults.items())

    def _on_disk_fault(
        self, _ctx: RequestContext, request: node_rpc.NodeFaultRequest, _data: memoryview
    ) -> Answer[tuple[()]]:
        member = request.number, request.role
        if any((m.number, m.role) == member for m in self.gossip.members()):
            self._disk_faults[member] = request.fault
        return (), b""

    def _forget_disk_fault(self, member: MemberSnapshot, _old: str, new: str) -> None:
        if new == "alive":
            self._disk_faults.pop((member.number, member.role), None)

    async def run(self) -> None:
        """Run until cancelled; raises `DuplicateNodeError` as `GossipDriver.run` does."""
        unsubscribe = self._keeper.subscribe(self._switched)
        try:
            with self._keeper.skipping_polls(self.gossip.shares_map_with):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self.gossip.run)
                    nursery.start_soon(self._follow)
        finally:
            unsubscribe()

    @abstractmethod
    def _status(self, member: MemberSnapshot, old: str, new: str) -> None:
        """A member's status changed, or it started again."""

    def _info(self) -> AnnouncedLoad:
        total, free = self._env.disk.usage()
        return AnnouncedLoad(total, free, self._load())

    def _switched(self, _old: ClusterMap, _new: ClusterMap) -> None:
        self.gossip.map_changed()

    def _heard(self, address: str, epoch: int, digest: bytes) -> None:
        if self._keeper.heard(epoch, digest, address):
            self._source = (address, epoch)
            self._news.set()

    async def _follow(self) -> None:
        """Fetch each newer map, first from the member that announced it."""
        while True:
            await self._news.wait()
            self._news = trio.Event()
            address, epoch = self._source
            try:
                await self._keeper.catch_up(epoch, [address])
            except DfsError as e:  # gossip announces the map again within about a second
                self.last_error = str(e)
