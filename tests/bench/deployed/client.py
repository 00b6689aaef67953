"""A machine that mounts a deployed system.  It is one column of the tables."""

import itertools
import os
from concurrent.futures import ThreadPoolExecutor

from deployed.system import CLIENT, on
from systems import shell


class Client:
    """The mounts of one machine.  If `only_claim` is given, it replaces every other claim."""

    def __init__(self, name, system, machine=CLIENT, only_claim=None):
        self.name = name
        self.system = system
        self.machine = system.rig[machine]
        self.link_command = on(self.machine, "cat /proc/net/dev")
        self.pids_command = f"ip netns pids {self.machine.netns}"
        self._only_claim = only_claim
        self._mounts = {}  # by claim
        self._numbers = itertools.count()

    def mounts(self, claim, count=1):
        """Return mounts of the claim's volume.  They stay for later calls, unless they die."""
        claim = self._only_claim or claim
        if claim not in self._mounts:
            self.system.provide(self._volume(claim), claim)
        alive = list(filter(os.path.ismount, self._mounts.get(claim, [])))
        new = [self._new_directory() for _ in range(count - len(alive))]
        self._mounts[claim] = alive + new
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(shell, (self._mount_command(claim, where) for where in new)))
        return self._mounts[claim][:count]

    def unmount(self, claim):
        for where in filter(os.path.ismount, self._mounts.get(claim, [])):
            shell(self.system.umount_command(self.machine, where))

    def remount_command(self, claim, where):
        """A shell command after which only the kernel still caches file data."""
        steps = (
            self.system.umount_command(self.machine, where),
            self.system.evict_command(),
            self._mount_command(self._only_claim or claim, where),
        )
        return " && ".join(steps)

    def _mount_command(self, claim, where):
        return self.system.mount_command(self.machine, where, self._volume(claim), claim)

    def _volume(self, claim):
        return f"{self.name}-{claim.storage_class}-{claim.access_mode}".lower()

    def _new_directory(self):
        where = self.system.base / f"{self.name}-mount{next(self._numbers)}"
        where.mkdir()
        return where
