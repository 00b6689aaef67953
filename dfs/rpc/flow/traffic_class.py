"""The classes of traffic, each of which has its own connection to a peer.

Nothing overtakes a frame that has begun, or the bytes in the kernel's buffer, and on a slow link
those take minutes. TCP shares a link among connections, so no class waits for another or starves.

A reply returns on the connection of its request. The classes carry these messages:

- `control`: metadata requests, urgent data and journal messages of up to 64 KiB, and gossip.
- `large`: the same above 64 KiB.
- `bulk`: file data, and reads of more than eight tree nodes.
- `background`: repair and garbage collection.
- `lease`: the watches that renew a session's leases, once it is 1 s old.
- `heartbeat`: a session's sign of life, while slow replies have left it without contact for 4 s,
  and its reports of slow writes.

A mount also opens lanes (`dfs.rpc.lanes`) for its small reads.
"""

from typing import Literal

from dfs.env import Priority

TrafficClass = Literal["heartbeat", "lease", "control", "large", "bulk", "background"]

BULK_SIZE = 64 << 10  # bytes; a larger message never uses the control connection
DATA_CLASSES: frozenset[TrafficClass] = frozenset({"large", "bulk", "background"})
_OWN_CLASSES: dict[int, TrafficClass] = {
    Priority.HEARTBEAT: "heartbeat",
    Priority.LEASE: "lease",
    Priority.BULK: "bulk",
    Priority.BACKGROUND: "background",
}


def classify(priority: int, size: int) -> TrafficClass:
    """The class of a message of `size` bytes, and of its reply."""
    return _OWN_CLASSES.get(priority) or ("large" if size > BULK_SIZE else "control")
