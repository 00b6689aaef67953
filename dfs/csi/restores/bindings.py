"""Keeps the tenures of the volumes equal to the bindings of Kubernetes."""

import logging
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import trio

from dfs.client.cluster.agreed_time import cluster_now
from dfs.client.registry import Registry, VolumeInfo, change_params
from dfs.csi.connection import registry_as_caller
from dfs.csi.names import RECORD, TENURES, VolumeId, stored_record
from dfs.csi.restores.filling import Binding, KubernetesClaims
from dfs.csi.restores.tenures import Tenure, tenures_of
from dfs.errors import DfsError, VolumeNotFound

log = logging.getLogger(__name__)

INTERVAL = 60.0  # seconds


async def record_bindings(volumes: Registry, claims: KubernetesClaims) -> None:
    """Begin a tenure for each new binding, and end those that the new ones displace."""
    # The registry is read first. A volume that is created in between is then not displaced by the
    # outdated binding of its claim.
    infos = await volumes.list()
    bound = _by_volume(infos, await claims.bindings())
    now = await cluster_now(volumes.cluster)
    known = {info.volume_id: tenures_of(info.name, info.params) for info in infos}
    latest: dict[str, int] = defaultdict(int)  # the start of each claim's last tenure
    for tenure in (tenure for tenures in known.values() for tenure in tenures):
        latest[tenure.claim] = max(latest[tenure.claim], tenure.since)
    begun = {key: _begun(known[key], each, latest, now) for key, each in bound.items()}
    # When each bound claim has got its present volume.
    present = {claim: latest[claim] for each in bound.values() for claim in each}
    present |= {tenure.claim: tenure.since for tenures in begun.values() for tenure in tenures}
    for info in infos:
        old = known[info.volume_id]
        added = begun.get(info.volume_id, [])
        taken = min((tenure.since for tenure in added), default=now)
        new = [_ended(t, bound.get(info.volume_id, {}), taken, present) for t in old] + added
        if new != old:
            change = partial(_replace_tenures, info, new)
            await volumes.session.transact(partial(change_params, info=info, change=change))
            log.info("volume %s now has the tenures %s", info.name, new)


def _by_volume(
    infos: Sequence[VolumeInfo], bindings: Sequence[Binding]
) -> dict[bytes, dict[str, int]]:
    """Return the claims of each volume, with the time since which each is bound."""
    by_name = {info.name: info for info in infos}
    found: dict[bytes, dict[str, int]] = defaultdict(dict)
    for handle, claim, since in bindings:
        try:
            volume = VolumeId.parse(handle)
        except VolumeNotFound as e:
            log.debug("claim %s has no volume: %s", claim, e)
            continue
        if (info := by_name.get(volume.name)) and volume.matches(info.volume_id, info.params):
            found[info.volume_id][claim] = since
    return found


def _begun(
    old: list[Tenure], bound: dict[str, int], latest: dict[str, int], now: int
) -> list[Tenure]:
    """Return the tenures that a volume lacks for the claims that bind it."""
    current = {t.claim for t in old if not t.until and t.since == latest[t.claim]}
    return [
        Tenure(claim, max(min(since or now, now), latest[claim] + 1))
        for claim, since in bound.items()
        if claim not in current
    ]


def _ended(tenure: Tenure, bound: dict[str, int], taken: int, present: dict[str, int]) -> Tenure:
    """End a tenure if other claims have `taken` the volume, or its claim has a later one."""
    if tenure.until or tenure.claim in bound:
        return tenure
    ends = [taken] if bound else []
    if present.get(tenure.claim, 0) > tenure.since:
        ends.append(present[tenure.claim])
    return tenure._replace(until=min(ends, default=0))


def _replace_tenures(
    seen: VolumeInfo, new: list[Tenure], params: dict[str, object]
) -> dict[str, object]:
    record = stored_record(params)
    if record.get(TENURES) != stored_record(seen.params).get(TENURES):
        return params  # Another driver was faster.
    return {**params, RECORD: {**record, TENURES: [*map(tuple, new)]}}


async def follow_bindings(file: Path, claims: KubernetesClaims) -> None:
    """Call `record_bindings` after each change, until cancelled."""
    recorded: Sequence[Binding] = []
    while True:
        try:
            if (bindings := await claims.bindings()) != recorded:
                async with registry_as_caller(file, {}) as volumes:
                    await record_bindings(volumes, claims)
                recorded = bindings
        except* DfsError as group:
            log.warning("the claims of the volumes are not checked: %s", group.exceptions[0])
        await trio.sleep(INTERVAL)
