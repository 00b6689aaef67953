"""Passes the records of deleted volumes to a partition's new replicas.

If those records were lost in a move, a delayed creation could recreate a deleted volume. Each old
replica therefore sends them, and reports its journals as complete (`MetadataProgress`)
only when a majority of the new replicas has them.
"""

import logging
from itertools import islice

import trio

from dfs.base.hashing import digest, partition_of
from dfs.cluster.map import METADATA, ClusterMap
from dfs.env import Env, Priority
from dfs.errors import DfsError, UnknownMethod
from dfs.metadata.journal.host import JournalHost
from dfs.rpc import calls
from dfs.rpc.mapkeeper import MapKeeper
from dfs.wire.methods import journal_rpc

log = logging.getLogger(__name__)

POLL_INTERVAL = 0.5  # seconds between checks while replicas move
PAGE = 1000  # volumes per request, and per step without yielding to other tasks
TIMEOUT = 10.0  # seconds for a request


class _Share:
    """The deleted volumes of the partitions that have the same new replicas."""

    __slots__ = ("sent", "volumes")

    def __init__(self, replicas: tuple[int, ...]) -> None:
        self.volumes: list[bytes] = []
        self.sent = dict.fromkeys(replicas, 0)  # replica -> number of volumes that it has


class DeletedVolumeMoves:
    """The background task that sends the records."""

    def __init__(self, env: Env, number: int, keeper: MapKeeper, journals: JournalHost) -> None:
        self._env = env
        self._number = number
        self._keeper = keeper
        self._journals = journals
        self._epoch = 0  # the map epoch to which the other fields refer
        self._looked = 0  # entries of `JournalHost.deleted` seen so far; it only grows
        self._shares: dict[tuple[int, ...], _Share] = {}

    def complete(self) -> bool:
        """Whether a majority of the new replicas has each deletion that is known here."""
        current = self._keeper()
        ended = self._journals.deleted
        if not ended or current.phase(METADATA) != 1:
            return True
        if self._epoch != current.epoch or self._looked < len(ended):
            return False
        return all(
            sum(n == len(share.volumes) for n in share.sent.values()) > len(replicas) // 2
            for replicas, share in self._shares.items()
        )

    async def run(self) -> None:
        """Send records to new replicas until cancelled."""
        while True:
            current = self._keeper()
            if current.phase(METADATA):
                await self._assign(current)
                async with trio.open_nursery() as nursery:
                    for share in self._shares.values():
                        for replica in share.sent:
                            nursery.start_soon(self._send, current, share, replica)
            else:
                self._shares = {}
            with trio.move_on_after(POLL_INTERVAL if current.phase(METADATA) else float("inf")):
                await self._keeper.wait_for(current.epoch + 1)

    async def _assign(self, current: ClusterMap) -> None:
        """Assign the volumes that were deleted since the last call to their new replicas."""
        if self._epoch != current.epoch:
            self._epoch = current.epoch
            self._looked = 0
            self._shares = {}
        for volume in list(islice(self._journals.deleted, self._looked, None)):
            if current.old_replicas(METADATA, partition_of(digest(volume))):
                replicas = current.volume_replicas(volume)
                share = self._shares.get(replicas) or self._shares.setdefault(
                    replicas, _Share(replicas)
                )
                share.volumes.append(volume)
            self._looked += 1
            if not self._looked % PAGE:
                await trio.lowlevel.checkpoint()

    async def _send(self, current: ClusterMap, share: _Share, replica: int) -> None:
        """Send the records to one replica, a page at a time, until a call fails."""
        while page := tuple(share.volumes[share.sent[replica] :][:PAGE]):
            try:
                if replica != self._number:
                    await calls.call(
                        self._env.rpc,
                        current.address(METADATA, replica),
                        journal_rpc.FORGET,
                        journal_rpc.JournalVolumes(volumes=page),
                        timeout=TIMEOUT,
                        priority=Priority.BACKGROUND,
                        epoch=current.epoch,
                    )
            except UnknownMethod:
                log.info("node %d runs a version that does not record deleted volumes", replica)
            except DfsError as e:
                log.info("cannot report deleted volumes to node %d: %s", replica, e)
                return
            share.sent[replica] += len(page)
