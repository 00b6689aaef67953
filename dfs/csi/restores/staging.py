"""The staging volume of a claim, which the backup pod fills and the driver renames.

The backup pod *seals* a complete staging volume with the token of its task, and unseals it before
it changes or deletes it. The transaction that renames the volume checks the seal. A claim thus gets
all data of its present task, however long either process stalls.
"""

from contextlib import suppress
from functools import partial

from dfs.admin.backups.restoring import SUFFIX
from dfs.client.backup.increment import staging_name
from dfs.client.registry import Registry, VolumeInfo, change_params
from dfs.client.snapshots import delete_snapshot, list_snapshots
from dfs.csi.names import RECORD, CsiRecord, stored_record
from dfs.csi.restores.orders import RestoreTask
from dfs.errors import AlreadyExists, VolumeNotFound


class ClaimStaging:
    """The staging volume for one task."""

    def __init__(self, volumes: Registry, task: RestoreTask) -> None:
        self._volumes = volumes
        self._task = task
        self._name = staging_name(task.volume, SUFFIX)

    async def sealed(self) -> VolumeInfo | None:
        """Return the staging volume if it is complete for this task."""
        with suppress(VolumeNotFound):
            info = await self._volumes.find(self._name)
            if stored_record(info.params).get("task") == self._task.token:
                return info
        return None

    async def seal(self, description: str) -> None:
        """Offer the complete volume to the driver."""
        # The snapshot of the backup would keep the volume after its claim is deleted.
        for state in await list_snapshots(self._volumes, self._name):
            await delete_snapshot(self._volumes, self._name, state.name)
        record = CsiRecord(task=self._task.token, filled=description)
        await self._volumes.update_params(self._name, {RECORD: record})

    async def unseal(self) -> None:
        """Withdraw the volume from the driver, for any task. Raises `AlreadyExists`."""
        with suppress(VolumeNotFound):
            info = await self._volumes.find_any_state(self._name)
            # The volume of a site's claim may be called like this.
            if info.params.get("name") != self._task.volume:
                raise AlreadyExists(f"volume {self._name} is in the way: use another claim name")
            unseal = partial(change_params, info=info, change=_unsealed)
            await self._volumes.session.transact(unseal)

    async def discard(self, by: str) -> None:
        """Delete the staging volume, if there is one."""
        with suppress(AlreadyExists, VolumeNotFound):
            await self.unseal()
            await self._volumes.delete(self._name, force=True, by=by)

    async def publish(self, sealed: VolumeInfo, params: dict[str, object]) -> VolumeInfo:
        """Give a volume from `sealed` its name. Raises `VolumeNotFound` if it was unsealed."""
        seal = {RECORD: stored_record(sealed.params)}
        return await self._volumes.rename(self._name, self._task.volume, params, expected=seal)


def _unsealed(params: dict[str, object]) -> dict[str, object]:
    return {name: value for name, value in params.items() if name != RECORD}
