"""The troubles of the operator test. None of them ends by itself."""

import logging
from collections.abc import Awaitable, Callable
from random import Random

import trio

from dfs.errors import DfsError
from dfs.testing.operator.machines import MachineRoom, SimDaemon

log = logging.getLogger(__name__)

SLOW_REPAIR = 2000.0  # bytes per second, at which a change outlasts the next trouble


class TroubleMaker:
    """Stages troubles in a cluster, each on another disk."""

    def __init__(self, room: MachineRoom, random: Random, *, metadata_disk: bool) -> None:
        """With `metadata_disk`, the first disk that fails is that of a metadata node."""
        self._metadata_disk = metadata_disk
        self._may_destroy = not metadata_disk  # Two lost metadata nodes need a forced recovery.
        self._room = room
        self._random = random
        self._struck: set[str] = set()  # disks and machines

    def victim(self) -> SimDaemon:
        """Choose a chunkserver that no trouble has struck."""
        room = self._room
        disks = [x for x in room.map.chunkservers() if x.name not in self._struck]
        name = self._random.choice([x for x in disks if x.host not in self._struck] or disks).name
        self._struck.add(name)
        log.info("the trouble strikes %s", name)
        return room.daemons[name]

    def _failing(self) -> SimDaemon:
        if not self._metadata_disk:
            return self.victim()
        self._metadata_disk = False
        name = self._random.choice([x for x in self._room.map.nodes if x.metadata_addr]).name
        log.info("the trouble strikes the metadata disk of %s", name)
        return self._room.daemons[name]

    async def dead_disk(self) -> None:
        victim = self._failing()
        victim.disk.fault = "dead"
        if self._random.random() < 0.7:
            victim.stop()

    async def hung_disk(self) -> None:
        self._failing().disk.fault = "hung"

    async def unreadable_disk(self) -> None:
        self._failing().disk.fault = "unreadable"

    async def full_disk(self) -> None:
        """Shrink a disk to little more than its data."""
        disk = self.victim().disk
        total, free = disk.usage()
        disk.capacity = max(int((total - free) / 0.96), 16 << 20)

    async def emptied_disk(self) -> None:
        """Let a chunkserver come back without its data, as a pod does on a new volume."""
        victim = self.victim()
        victim.exchange_disk()
        if victim.member.host not in self._struck:
            await self._room.install(self._room.map, victim.member)

    async def dead_node(self) -> None:
        """Cut the power of a machine. The first one may be destroyed with all its disks."""
        room = self._room
        hosts = sorted({member.host for member in room.map.nodes})
        destroyed = self._may_destroy and self._random.random() < 0.5
        self._may_destroy = False
        host = self._random.choice([x for x in hosts if x not in self._struck])
        self._struck.add(host)
        log.info("%s is %s", host, "destroyed" if destroyed else "off")
        for daemon in room.daemons.values():
            if daemon.member.host == host:
                daemon.stop(power_cut=True)
                if destroyed:
                    room.destroyed.add(host)
                    daemon.exchange_disk()

    async def change(self) -> None:
        """Begin to remove a disk or, if the cluster refuses that, to add one."""
        room = self._room
        running = [x for x in room.map.chunkservers() if self._struck.isdisjoint((x.host, x.name))]
        disk = self._random.choice(running)
        room.repair_rate = SLOW_REPAIR
        for removes in (True, False)[self._random.random() < 0.3 :]:
            log.info("a change %s %s", "removes" if removes else "adds a disk beside", disk.name)
            try:
                with room.disk_commands(disk.host) as disks, trio.move_on_after(3):
                    if removes:
                        await disks.remove(disk.name, lost=False)
                    else:
                        await disks.add(
                            disk.host, [room.new_path()], weight=1.0, allow_directory=True
                        )
            except DfsError as e:
                log.info("the change is refused: %s", e)
            else:
                return

    async def restart(self) -> None:
        """Cut the power of all machines, and boot those that were running."""
        for daemon in self._room.daemons.values():
            daemon.stop(power_cut=True)
        await trio.sleep(1)
        async with trio.open_nursery() as nursery:
            for daemon in self._room.daemons.values():
                if daemon.member.host not in self._struck:
                    nursery.start_soon(_boot, daemon)


async def _boot(daemon: SimDaemon) -> None:
    try:
        await daemon.start()
    except DfsError as e:
        log.info("%s", e)


TROUBLES: dict[str, Callable[[TroubleMaker], Awaitable[None]]] = {
    "dead-disk": TroubleMaker.dead_disk,
    "hung-disk": TroubleMaker.hung_disk,
    "full-disk": TroubleMaker.full_disk,
    "emptied-disk": TroubleMaker.emptied_disk,
    "unreadable-disk": TroubleMaker.unreadable_disk,
    "dead-node": TroubleMaker.dead_node,
    "change": TroubleMaker.change,
    "restart": TroubleMaker.restart,
}
