"""What all chunk transfers of an endpoint share, because they share its link and its disks."""

from collections import defaultdict
from math import inf
from weakref import WeakKeyDictionary

from dfs.base.clock import Clock
from dfs.client.scheduler.disk import LocalDiskQueue
from dfs.client.scheduler.lane import Lane
from dfs.client.scheduler.speeds import ServerSpeeds
from dfs.env import Rpc
from dfs.rpc.peers import peers_of

READ_PATIENCE = 0.1, 2.0  # seconds; the bounds of `Lane.patience`
WRITE_PATIENCE = 2.0, 4.0  # longer, because servers sync, and a stand-in must hand its copy over
MAX_EXPRESS_READ = 128 << 10  # bytes; a longer reply would hold up the replies to syncs


class TransferScheduler:
    """The lanes, local disks and measurements of one endpoint."""

    def __init__(self, rpc: Rpc, clock: Clock) -> None:
        self.up = Lane(rpc, writes=True, patience=WRITE_PATIENCE, max_express=inf)
        self.down = Lane(rpc, writes=False, patience=READ_PATIENCE, max_express=MAX_EXPRESS_READ)
        self.speeds = ServerSpeeds(peers_of(rpc, clock), clock.monotonic)
        self.disks = defaultdict[int, LocalDiskQueue](LocalDiskQueue)  # by node number


_of_endpoints: WeakKeyDictionary[Rpc, TransferScheduler] = WeakKeyDictionary()


def scheduler_of(rpc: Rpc, clock: Clock) -> TransferScheduler:
    """Return the scheduler that all volumes of an endpoint share."""
    found = _of_endpoints.get(rpc)
    if found is None:
        found = _of_endpoints[rpc] = TransferScheduler(rpc, clock)
    return found
