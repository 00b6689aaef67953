"""What has ended follows the map, too: new homes hear of it before the old ones are left.

Of a deleted volume its homes know only that it has ended.  Were that lost when its partition moves,
a creation that comes late would make the volume anew at homes that never heard of it.  So each old
home tells the new ones, and says that its list of journals is complete
(`dfs.cluster.joint_quorum.MetadataProgress`) when a majority of them has heard.
"""

import logging
from itertools import islice

import trio

from dfs.base.hashing import digest, partition_of
from dfs.cluster.map import METADATA, ClusterMap
from dfs.env import Env, Priority
from dfs.errors import DfsError, UnknownMethod
from dfs.metadata.journal.host import JournalHost
from dfs.rpc.mapkeeper import MapKeeper

log = logging.getLogger(__name__)

LOOK = 0.5  # seconds between looks while homes change
PAGE = 1000  # volumes in one request, or looked at without giving others a turn
TIMEOUT = 10.0  # seconds for a request


class _Share:
    """What has ended in partitions that get the same new homes."""

    __slots__ = ("told", "volumes")

    def __init__(self, homes: tuple[int, ...]) -> None:
        self.volumes: list[bytes] = []
        self.told = dict.fromkeys(homes, 0)  # home -> of so many of them it knows


class DeletedVolumeMoves:
    """The worker."""

    def __init__(self, env: Env, number: int, keeper: MapKeeper, journals: JournalHost) -> None:
        """Nothing happens before `run`."""
        self._env = env
        self._number = number
        self._keeper = keeper
        self._journals = journals
        self._epoch = 0  # what the rest is about
        self._looked = 0  # so many of `ended`, which only grows, at its end
        self._shares: dict[tuple[int, ...], _Share] = {}

    def complete(self) -> bool:
        """Whether of all that has ended, as is known here, a majority of the new homes knows."""
        current, ended = self._keeper(), self._journals.deleted
        if not ended or current.phase(METADATA) != 1:
            return True
        if self._epoch != current.epoch or self._looked < len(ended):
            return False
        return all(
            sum(n == len(share.volumes) for n in share.told.values()) > len(homes) // 2
            for homes, share in self._shares.items()
        )

    async def run(self) -> None:
        """Tell new homes until cancelled."""
        while True:
            current = self._keeper()
            if current.phase(METADATA):
                await self._look(current)
                async with trio.open_nursery() as nursery:
                    for share in self._shares.values():
                        for home in share.told:
                            nursery.start_soon(self._tell, current, share, home)
            else:
                self._shares = {}
            with trio.move_on_after(LOOK if current.phase(METADATA) else float("inf")):
                await self._keeper.wait_for(current.epoch + 1)

    async def _look(self, current: ClusterMap) -> None:
        """Find out what is to be told of what has ended since the last look."""
        if self._epoch != current.epoch:
            self._epoch, self._looked, self._shares = current.epoch, 0, {}
        for volume in list(islice(self._journals.deleted, self._looked, None)):
            if current.old_replicas(METADATA, partition_of(digest(volume))):
                homes = current.volume_replicas(volume)
                share = self._shares.get(homes) or self._shares.setdefault(homes, _Share(homes))
                share.volumes.append(volume)
            self._looked += 1
            if not self._looked % PAGE:
                await trio.lowlevel.checkpoint()

    async def _tell(self, current: ClusterMap, share: _Share, home: int) -> None:
        """Tell a home, a page at a time, as long as it answers."""
        while page := tuple(share.volumes[share.told[home] :][:PAGE]):
            try:
                if home != self._number:
                    await self._env.rpc.call(
                        current.address(METADATA, home),
                        "jrnl.forget",
                        (page,),
                        timeout=TIMEOUT,
                        priority=Priority.BACKGROUND,
                        epoch=current.epoch,
                    )
            except UnknownMethod:
                log.info("node %d runs a version that does not record deleted volumes", home)
            except DfsError as e:
                log.info("cannot report deleted volumes to node %d: %s", home, e)
                return
            share.told[home] += len(page)
