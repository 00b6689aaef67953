"""The kinds of sessions that the leader treats differently.

Requests and journal entries have no field for the kind, so a session's name encodes it. Only this
module knows how. Clients of every release send these names, which therefore cannot change.
"""

from enum import Enum, StrEnum, auto

from dfs.volume.entries import OWNER_SEPARATOR


class SessionKind(Enum):
    """What has opened a session."""

    PROGRAM = auto()  # any other client
    MOUNT = auto()  # It may delay another site's update for longer.
    CREATION = auto()  # It completes a new volume.
    RECONFIGURATION = auto()  # `dfs volume set`, which may change the redundancy
    GEO_WORKER = auto()
    COLLECTOR = auto()
    YIELDING = auto()  # a worker that gives way to any other request, and displaces no session

    @property
    def is_housekeeping(self) -> bool:
        """Whether it opens a volume for writing, but changes nothing that a program could read."""
        return self in (SessionKind.COLLECTOR, SessionKind.YIELDING)


class WorkerName(StrEnum):
    """The session names that are reserved for the cluster's own workers."""

    GEO = "geo-replication"
    COLLECTOR = "the collector"
    YIELDING = "erasure conversion"


COLLECTOR_CONNECTION = "collector"  # the name of its connections, and not of its sessions
CREATION_NAME = "volume create"
MOUNT_PREFIX = "mount "  # followed by the mount point
RECONFIGURATION_PROGRAM = "dfs volume set"
_WORKERS: dict[str, SessionKind] = {
    WorkerName.GEO: SessionKind.GEO_WORKER,
    WorkerName.COLLECTOR: SessionKind.COLLECTOR,
    WorkerName.YIELDING: SessionKind.YIELDING,
}


def session_kind(label: str) -> SessionKind:
    """Decode the kind from a session's name, which its owner may follow."""
    name, _, _ = label.partition(OWNER_SEPARATOR)
    if name.startswith(MOUNT_PREFIX):
        return SessionKind.MOUNT
    if name.startswith(f"{RECONFIGURATION_PROGRAM} on "):
        return SessionKind.RECONFIGURATION
    if name == CREATION_NAME:
        return SessionKind.CREATION
    return _WORKERS.get(name, SessionKind.PROGRAM)


def name_to_send(chosen: str) -> str:
    """The name under which a session opens. Only a `WorkerName` itself makes it a worker's.

    A program may choose the same text. The leader would then overlook its writes when an exclusive
    client returns, or close its session in favor of another.
    """
    if isinstance(chosen, WorkerName):
        return chosen.value
    name, _, _ = chosen.partition(OWNER_SEPARATOR)
    return f"{name} (a program)" if name in _WORKERS else chosen
