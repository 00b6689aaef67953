"""Keeps the tenures of the volumes equal to the bindings of Kubernetes.

The clock of Kubernetes may be wrong, and a move is noticed up to `INTERVAL` late. Between two
namespaces, the earlier estimate therefore ends the old tenure, and the later one begins the new.
"""

import logging
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import trio

from dfs.base.codec import pack
from dfs.client.cluster.agreed_time import cluster_now
from dfs.client.registry import Registry, VolumeInfo, change_params
from dfs.csi.connection import registry_as_caller
from dfs.csi.deletion import original_name
from dfs.csi.names import RECORD, TENURES, VolumeId, stored_record
from dfs.csi.restores.filling import Binding, KubernetesClaims
from dfs.csi.restores.tenures import Tenure, all_tenures
from dfs.errors import DfsError, VolumeNotFound

log = logging.getLogger(__name__)

INTERVAL = 60.0  # seconds
MAX_BYTES = 3000  # of one volume's tenures; all its parameters may have 8 KiB


async def record_bindings(volumes: Registry, claims: KubernetesClaims, cluster: str = "") -> None:
    """Begin a tenure for each new binding, and end those that the new ones displace."""
    # The registry is read first. A volume that is created in between is then not displaced by the
    # outdated binding of its claim.
    infos = await volumes.list()
    bindings = [Binding(*fields) for fields in await claims.bindings()]
    survey = _Survey(infos, bindings, cluster, await cluster_now(volumes.cluster))
    for info in infos:
        new = _within_limit(survey.tenures_for(info))
        if new != all_tenures(original_name(info), info.params):
            change = partial(_replace_tenures, info, new)
            await volumes.session.transact(partial(change_params, info=info, change=change))


class _Survey:
    """Compares the tenures of one Kubernetes cluster with its bindings."""

    def __init__(
        self, infos: Sequence[VolumeInfo], bindings: Sequence[Binding], cluster: str, now: int
    ) -> None:
        self._cluster = cluster
        self._now = now
        self._bindings = _by_volume(infos, bindings)
        self._old = {info.volume_id: self._read(info) for info in infos}
        self._latest: dict[str, int] = defaultdict(int)  # the start of each claim's last tenure
        for tenure in (t for each in self._old.values() for t in each if t.cluster == cluster):
            self._latest[tenure.claim] = max(self._latest[tenure.claim], tenure.since)
        self._begun = {info.volume_id: self._begin(info.volume_id) for info in infos}
        # When each bound claim has got its present volume.
        self._present = {b.claim: self._latest[b.claim] for b in bindings if b.is_bound}
        self._present |= {t.claim: t.since for each in self._begun.values() for t in each}

    def _read(self, info: VolumeInfo) -> list[Tenure]:
        """The clock that has dated the creation may have been ahead."""
        tenures = all_tenures(original_name(info), info.params)
        return [t._replace(since=min(t.since, self._now)) if t.is_creator else t for t in tenures]

    def _time_of(self, binding: Binding) -> int:
        return min(binding.since or self._now, self._now)

    def _begin(self, volume_id: bytes) -> list[Tenure]:
        old = self._old[volume_id]
        begun = []
        for binding in (b for b in self._bindings[volume_id] if b.is_bound):
            claim = binding.claim
            last = Tenure(claim, self._latest[claim], cluster=self._cluster)
            if last in old and min(binding.since, self._now) <= last.since:
                continue
            is_moved = any(_namespace(t.claim) != _namespace(claim) for t in old)
            since = self._now if is_moved else self._time_of(binding)
            begun.append(last._replace(since=max(since, last.since + 1)))
        return begun

    def tenures_for(self, info: VolumeInfo) -> list[Tenure]:
        """Return all tenures that a volume should have."""
        old = self._old[info.volume_id]
        return [self._ended(tenure, info) for tenure in old] + self._begun[info.volume_id]

    def _ended(self, tenure: Tenure, info: VolumeInfo) -> Tenure:
        bindings = self._bindings[info.volume_id]
        bound = [binding for binding in bindings if binding.is_bound]
        if tenure.until or tenure.cluster != self._cluster:
            return tenure
        if any(binding.claim == tenure.claim for binding in bound):
            return tenure
        namespaces = {_namespace(binding.claim) for binding in bindings}
        is_first_look = TENURES not in stored_record(info.params)
        if is_first_look and namespaces and _namespace(tenure.claim) not in namespaces:
            # COMPAT(0.6): it recorded nothing, so the volume may have moved at any time.
            return tenure._replace(until=tenure.since + 1)
        ends = []
        if bound:
            new = {begun.claim for begun in self._begun[info.volume_id]}
            ends.append(min((self._time_of(b) for b in bound if b.claim in new), default=self._now))
        if self._present.get(tenure.claim, 0) > tenure.since:
            ends.append(self._present[tenure.claim])
        return tenure._replace(until=min(ends, default=0))


def _namespace(claim: str) -> str:
    return claim.partition("/")[0]


def _by_volume(
    infos: Sequence[VolumeInfo], bindings: Sequence[Binding]
) -> dict[bytes, list[Binding]]:
    by_name = {info.name: info for info in infos}
    found: dict[bytes, list[Binding]] = defaultdict(list)
    for binding in bindings:
        try:
            volume = VolumeId.parse(binding.handle)
        except VolumeNotFound as e:
            log.debug("claim %s has no volume: %s", binding.claim, e)
            continue
        if (info := by_name.get(volume.name)) and volume.matches(info.volume_id, info.params):
            found[info.volume_id].append(binding)
    return found


def _within_limit(tenures: list[Tenure]) -> list[Tenure]:
    """Drop the oldest ended tenures, then repeated ones, and then those of the latest claims."""
    kept = [*tenures]
    while len(pack([*map(tuple, kept)])) > MAX_BYTES:
        ended = (tenure for tenure in kept if tenure.until)
        repeated = (
            tenure
            for index, tenure in enumerate(kept)
            if not tenure.is_creator and any(t.claim == tenure.claim for t in kept[index + 1 :])
        )
        kept.remove(next(ended, None) or next(repeated, None) or kept[-1])
    return kept


def _replace_tenures(
    seen: VolumeInfo, new: list[Tenure], params: dict[str, object]
) -> dict[str, object]:
    record = stored_record(params)
    if record.get(TENURES) != stored_record(seen.params).get(TENURES):
        return params  # Another driver was faster.
    return {**params, RECORD: {**record, TENURES: [*map(tuple, new)]}}


async def follow_bindings(file: Path, claims: KubernetesClaims, cluster: str) -> None:
    """Call `record_bindings` after each change, until cancelled."""
    recorded: Sequence[object] = []
    while True:
        try:
            if (bindings := await claims.bindings()) != recorded:
                async with registry_as_caller(file, {}) as volumes:
                    await record_bindings(volumes, claims, cluster)
                recorded = bindings
        except* DfsError as group:
            log.warning("the claims of the volumes are not checked: %s", group.exceptions[0])
        await trio.sleep(INTERVAL)
