"""Bit rot and wrong clocks in a simulated cluster."""

from dfs.cluster.map import CHUNK
from dfs.testing.clusters.chunk_cluster import SimClock

SECOND = 10**9
HOUR, DAY = 3600 * SECOND, 86400 * SECOND


class WrongClock(SimClock):
    def __init__(self, ahead):
        self.ahead = ahead

    def time_ns(self):
        return super().time_ns() + self.ahead


def set_all_clocks(world, ahead):
    """All daemons and clients of a `WholeCluster` share one clock."""
    world.clock.time_ns = WrongClock(ahead).time_ns


def rot(machines, data):
    """Flip a bit in the stored copies of incompressible data, and return their number."""
    hits = 0
    for disk in (machine.disks[CHUNK] for machine in machines):
        for name in (f"segments/{name}" for name in disk.listdir("segments")):
            file = disk.open(name)
            at = file.pread(file.size(), 0).rfind(data[1000:1032])
            file.close()
            if at >= 0:
                disk.flip(name, at)
                hits += 1
    return hits
