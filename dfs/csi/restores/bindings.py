"""Records when an administrator has bound a claim's volume to another claim.

A restore finds a volume by the claim in its record, and backups copy that record. After a move to
another namespace, the volume's history and later backups must belong to the new claim.
"""

import logging
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import trio

from dfs.client.registry import Registry, change_params
from dfs.csi.connection import registry_as_caller
from dfs.csi.names import BOUND, RECORD, VolumeId, own_record, owning_claim, stored_record
from dfs.csi.restores.filling import KubernetesClaims
from dfs.errors import DfsError, VolumeNotFound

log = logging.getLogger(__name__)

INTERVAL = 60.0  # seconds


async def record_bindings(volumes: Registry, bindings: Sequence[tuple[str, str]]) -> None:
    """Give each volume whose claim no longer binds it to a claim that does."""
    by_name: dict[str, list[tuple[VolumeId, str]]] = defaultdict(list)
    for handle, claim in bindings:
        try:
            volume = VolumeId.parse(handle)
        except VolumeNotFound as e:
            log.debug("claim %s has no volume: %s", claim, e)
        else:
            by_name[volume.name].append((volume, claim))
    for info in await volumes.list():
        claims = [c for v, c in by_name[info.name] if v.matches(info.volume_id, info.params)]
        owner = owning_claim(own_record(info.name, info.params))
        if owner and claims and owner not in claims:
            change = partial(_bound_to, min(claims))
            await volumes.session.transact(partial(change_params, info=info, change=change))
            log.info("volume %s has moved from claim %s to %s", info.name, owner, min(claims))


def _bound_to(claim: str, params: dict[str, object]) -> dict[str, object]:
    return {**params, RECORD: {**stored_record(params), BOUND: claim}}


async def follow_bindings(file: Path, claims: KubernetesClaims) -> None:
    """Call `record_bindings` after each change, until cancelled."""
    recorded: Sequence[tuple[str, str]] = ()
    while True:
        try:
            if (bindings := await claims.bindings()) != recorded and bindings:
                async with registry_as_caller(file, {}) as volumes:
                    await record_bindings(volumes, bindings)
                recorded = bindings
        except* DfsError as group:
            log.warning("the claims of the volumes are not checked: %s", group.exceptions[0])
        await trio.sleep(INTERVAL)
