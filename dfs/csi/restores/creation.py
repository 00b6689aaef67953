"""Decides what a new volume of a claim starts with, and turns a staging volume into it."""

from dataclasses import replace
from typing import NamedTuple

from dfs.client.registry import SEALED_KEY, Registry, VolumeInfo
from dfs.client.states import State
from dfs.client.volumes.usage import change_limits
from dfs.csi.names import FILLED, RECORD, stored_record
from dfs.csi.refusal import Refused, invalid
from dfs.csi.restores.annotations import NO_BACKUP, RestoreAnnotations
from dfs.csi.restores.bindings import record_bindings
from dfs.csi.restores.filling import ClaimRestores, find_past_state
from dfs.csi.restores.orders import OrderTable, RestoreTask
from dfs.csi.restores.staging import ClaimStaging
from dfs.csi.specs import CsiVolumeSpec
from dfs.errors import VolumeNotFound
from dfs.volume.parameters import HISTORY_PARAMS, stored_limit


class FirstContents(NamedTuple):
    """The source of a new volume. Without either field, the CSI request alone decides."""

    wanted: CsiVolumeSpec
    restored: VolumeInfo | None = None  # the finished volume, from a backup
    past: tuple[VolumeInfo, State] | None = None  # what to clone


async def first_contents(
    restores: ClaimRestores, volumes: Registry, wanted: CsiVolumeSpec
) -> FirstContents:
    """Follow the claim of a volume that does not exist yet. Raises `Refused` while it must wait."""
    table = OrderTable(volumes.cluster, timeout=volumes.session.deadline)
    if (facts := await restores.read(wanted.claim, wanted.given)) is None:
        await table.withdraw(wanted.name, wanted.given)
        raise Refused("FAILED_PRECONDITION", f"claim {wanted.claim} was deleted")
    asked = RestoreAnnotations.parse(facts.annotations)
    cluster = restores.cluster or ""
    if restores.cluster is None and (asked.names_source or restores.folder):
        raise Refused(
            "FAILED_PRECONDITION",
            "other Kubernetes clusters may use this dfs: restores need the Helm value clusterName",
        )
    if asked.names_source:
        if wanted.source or wanted.links.join:
            raise invalid("a claim with a data source or a joining site cannot be restored too")
        await record_bindings(volumes, restores.claims, cluster)
    wanted = replace(wanted, restore=asked.as_record(), cluster=cluster)
    # A claim that already waits goes on waiting, even if the driver has lost its option.
    placed = await table.order_of(wanted.name, wanted.given)
    folder = restores.folder or (placed.task.folder if placed else "")
    may_restore = asked.backup != NO_BACKUP and not wanted.links.join
    if may_restore and (folder or asked.names_backup):
        task = RestoreTask(
            wanted.name,
            wanted.given,
            wanted.claim,
            facts.created,
            asked,
            folder,
            wanted.block,
            is_encrypted=SEALED_KEY in wanted.params,
            has_data_source=bool(wanted.source),
            cluster=cluster,
        )
        if (staged := await restores.staged(volumes, task)) is not None:
            return FirstContents(wanted, restored=await _publish(volumes, task, wanted, staged))
        if not asked.names_source:
            message = f"{folder} has no backup of this claim"
            await restores.claims.notify(wanted.claim, "NotRestored", message, is_warning=False)
    if asked.time:
        claim = asked.source_claim(wanted.claim)
        past = await find_past_state(volumes, claim, asked.time, facts.created, cluster)
        return FirstContents(wanted, past=past)
    return FirstContents(wanted)


async def _publish(
    volumes: Registry, task: RestoreTask, wanted: CsiVolumeSpec, staged: VolumeInfo
) -> VolumeInfo:
    """The volume keeps larger quotas, because a manifest seldom shows that they were raised."""
    size = stored_limit(staged.params.get("quota_bytes"))
    if not wanted.room.fits(size and max(size, wanted.room.least)):
        raise Refused("OUT_OF_RANGE", "the backup exceeds limit_bytes: ask for a larger volume")
    registered = wanted.registered()
    files = stored_limit(staged.params.get("quota_inodes"))
    asked_files = stored_limit(registered.get("quota_inodes"))
    record = {**stored_record(registered), FILLED: stored_record(staged.params)[FILLED]}
    history = {name: registered[name] for name in HISTORY_PARAMS if name in registered}
    try:
        await change_limits(
            volumes, staged.name, _raised(size, wanted.room.least), _raised(files, asked_files)
        )
        return await ClaimStaging(volumes, task).publish(staged, {**history, RECORD: record})
    except VolumeNotFound as e:
        raise Refused("ABORTED", f"another call came between ({e}): retry") from e


def _raised(quota: int, least: int) -> int | None:
    """Return the new value of a quota, or None to keep it. 0 is unlimited."""
    return least if 0 < quota < least else None


async def require_same_wish(restores: ClaimRestores, wanted: CsiVolumeSpec) -> None:
    """Refuse to complete an empty volume for a claim that has named a source since it began."""
    facts = await restores.read(wanted.claim, wanted.given)
    if facts is not None and RestoreAnnotations.parse(facts.annotations).names_source:
        raise Refused(
            "FAILED_PRECONDITION",
            "the claim has named a source after its empty volume was begun: remove the annotations"
            " until it is bound, and then create it again with them",
        )


async def finish_claim(
    restores: ClaimRestores, volumes: Registry, wanted: CsiVolumeSpec, info: VolumeInfo
) -> None:
    """End the restore of a claim whose volume exists. Each repeated call does this again."""
    table = OrderTable(volumes.cluster, timeout=volumes.session.deadline)
    await table.withdraw(wanted.name, wanted.given)
    if source := stored_record(info.params).get(FILLED):
        message = f"the volume has the data of {source}"
        await restores.claims.notify(wanted.claim, "Restored", message, is_warning=False)
