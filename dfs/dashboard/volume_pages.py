"""The table of volumes and the summary of one. Both come from the report and ask no node."""

import math
from collections.abc import Callable
from dataclasses import replace

from starlette.responses import Response

from dfs.dashboard.files import no_such_volume
from dfs.dashboard.visit import PageVisit
from dfs.monitor.report import VolumeCondition, VolumeSummary


def _quota_share(volume: VolumeSummary) -> float:
    """The used share of the tighter quota, or -1 if there is none or the usage is unknown."""
    size = None if volume.bytes is None else volume.counted_bytes
    limits = (size, volume.quota_bytes), (volume.inodes, volume.quota_inodes)
    return max((used / most for used, most in limits if most and used is not None), default=-1)


def _last_backup(volume: VolumeSummary) -> float:
    """The time of the newest backup: 0 if none has succeeded, and infinite without a policy."""
    return max((b.last_success or 0 for b in volume.backups if b.target), default=math.inf)


_ORDERS: dict[str, Callable[[VolumeSummary], str | float | tuple[str, int]]] = {
    "name": lambda volume: volume.name.lower(),
    "state": lambda volume: [*VolumeCondition].index(volume.health.state),
    "scheme": lambda volume: (volume.erasure or "", volume.copies),
    "size": lambda volume: volume.counted_bytes,
    "quota": _quota_share,
    "files": lambda volume: volume.inodes or 0,
    "mounts": lambda volume: len(volume.clients),
    "snapshots": lambda volume: volume.snapshots,
    "history": lambda volume: volume.history.total_bytes if volume.history else -1,
    "sites": lambda volume: len(volume.peers),
    "backup": _last_backup,
}


def _visible(visit: PageVisit) -> list[VolumeSummary]:
    """The user's volumes, without the details that only operators can get from the cluster."""
    user = visit.user()
    volumes = visit.feed.report.volumes
    if user.is_operator:
        return volumes
    granted = (volume for volume in volumes if user.may_read(bytes.fromhex(volume.id)))
    return [
        replace(
            volume,
            clients=[],
            backups=[],
            snapshots=0,
            history=volume.history if user.may_read_history(bytes.fromhex(volume.id)) else None,
            health=replace(volume.health, reasons=(), damaged_snapshots=()),
        )
        for volume in granted
    ]


async def table(visit: PageVisit) -> Response:
    """One page of the volumes whose names contain the search text."""
    order = visit.choice("sort", [sign + key for key in _ORDERS for sign in ("", "-")])
    search = visit.text("q").strip().lower()
    found = [volume for volume in _visible(visit) if search in volume.name.lower()]
    found.sort(key=_ORDERS[order.lstrip("-")], reverse=order.startswith("-"))
    return visit.render(
        "volumes",
        page=visit.paginate(found),
        order=order,
        quota_share=_quota_share,
        last_backup=_last_backup,
    )


async def summary(visit: PageVisit) -> Response:
    """The usage, history, mounts, sites and backups of one volume."""
    name = visit.request.path_params["volume"]
    for volume in _visible(visit):
        if volume.name == name:
            page = visit.paginate(volume.clients)
            history = visit.user().may_read_history(bytes.fromhex(volume.id))
            return visit.render(
                "volume", name=name, volume=volume, page=page, may_read_history=history
            )
    raise no_such_volume(name)
