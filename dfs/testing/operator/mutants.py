"""Mutants of the operator test. Each brings back a fault of an earlier release."""

from typing import Any

from dfs.base.disk_limits import DiskLevel
from dfs.chunkserver.store.corruptions import CorruptionLog
from dfs.client.check import losses
from dfs.client.cluster import agreed_time
from dfs.client.cluster.agreed_time import MedianOffsets
from dfs.client.membership import Membership
from dfs.cluster.availability import Availability
from dfs.cluster.map import CHUNK
from dfs.daemon.disk_probe import DiskProbe
from dfs.errors import ConfigError
from dfs.metadata.gc import retentionclock
from dfs.metadata.gc.early_expiry import DiskShortage
from dfs.metadata.leader.locking.history_keeper import LockHistoryKeeper
from dfs.monitor import loss_audit
from dfs.testing.simulator.wrapping import Wrapper


async def _nothing(*_: object) -> list[object]:
    return []


def _without_stand_ins(_real: Any, model: Availability, _setting: int = 0) -> int:
    working = model.nodes(CHUNK)
    return sum(len(working.intersection(row)) < model.map.w for row in model.map.tables[1])


async def _only_when_stable(real: Any, members: Membership, *args: Any) -> None:
    if (await members.newest()).transition is not None:
        raise ConfigError("another change is under way")
    await real(members, *args)


async def _own_clock(*_: object) -> MedianOffsets:
    return MedianOffsets(0, 0)


def _needs_all(real: Any, role: str, space: Any) -> DiskShortage | None:
    return real(role, space) and DiskShortage(DiskLevel.FULL, 1, space["disk_total"])


REVERTED_FIXES: dict[str, tuple[str, list[Wrapper]]] = {
    "no_probe": ("nothing probes a disk", [(DiskProbe, "run", _nothing)]),
    "no_audit": (
        "health does not compare the volumes with the chunks that exist",
        [(loss_audit, "_judge", lambda _real, empty, *_: empty)],
    ),
    "no_snapshots": (
        "`fsck --lost` checks only the current state",
        [(losses, "list_restore_points", _nothing)],
    ),
    "no_stand_ins": (
        "health does not count stand-ins for writes",
        [(Availability, "unwritable_chunks", _without_stand_ins)],
    ),
    "own_clock": (
        "the collector and each runner believe their own clock",
        [(module, "median_offsets", _own_clock) for module in (agreed_time, retentionclock)],
    ),
    "blind_expiry": (
        "history expires whenever a disk fills up",
        [(DiskShortage, "of", _needs_all)],
    ),
    "no_corruption_log": (
        "a repaired corruption is forgotten",
        [(CorruptionLog, "add", _nothing)],
    ),
    "no_lock_history": (
        "a new leader does not know that the locks of an absent client were free",
        [(LockHistoryKeeper, "_inherit", lambda *_: None)],
    ),
    "no_amendments": (
        "a running change blocks the commands that would let it finish",
        [(Membership, "propose", _only_when_stable)],
    ),
}
