"""The snapshot calls of the CSI controller service.

CSI snapshots are ordinary dfs snapshots.  A CSI name is unique in the cluster, but a dfs name only
within its volume.  A repeated CreateSnapshot therefore searches all volumes, and considers only the
snapshots that the driver made (`CREATOR`).
"""

import contextlib
from pathlib import Path
from typing import Any

from dfs.client import states
from dfs.client.registry import CREATED, Registry, VolumeInfo
from dfs.client.snapshots import create_snapshot, delete_snapshot
from dfs.client.states import State
from dfs.csi.connection import registry_as_caller as registry
from dfs.csi.named_locks import NamedLocks
from dfs.csi.names import CREATOR, RECORD, SnapshotId, VolumeId, dfs_name
from dfs.csi.refusal import invalid
from dfs.csi.requests import page, require_fields
from dfs.csi.sizes import record_size, snapshot_size
from dfs.csi.volumes import find, find_snapshot, flush_mounts, is_deleted, lasting_snapshots
from dfs.errors import AlreadyExists, NotFound
from dfs.volume.lineage import VolumeLineage
from dfs.volume.view import Txn

Found = list[tuple[VolumeInfo, State]]


def volume_of(info: VolumeInfo) -> str:
    """The id of a snapshot's volume, which may have been deleted since."""
    name = info.params.get(RECORD, {}).get("was", info.name) if is_deleted(info) else info.name
    return str(VolumeId(name, info.volume_id.hex()))


def _former(info: VolumeInfo) -> list[str]:
    """The ids that a volume had before its cluster was restored."""
    former = VolumeLineage.of(info.name, info.params).former_ids
    return [str(VolumeId(info.name, old.hex())) for old in former]


def snapshot_message(info: VolumeInfo, state: State) -> dict[str, Any]:
    """Return the fields of the CSI message Snapshot."""
    seconds, nanos = divmod(state.time, 10**9)
    return {
        "snapshot_id": str(SnapshotId(state.name, info.volume_id.hex())),
        "source_volume_id": volume_of(info),
        "size_bytes": snapshot_size(info, state),
        "creation_time": {"seconds": seconds, "nanos": nanos},
        "ready_to_use": True,
    }


async def find_snapshots(volumes: Registry, name: str = "") -> Found:
    """All snapshots, or those of one name."""
    if name.startswith(states.INTERNAL):
        return []
    there = [info for info in await volumes.list() if info.state == CREATED]

    def look(txn: Txn) -> Found:
        found: Found = []
        for info in there:
            if name:
                one = states.snapshot(txn, info.volume_id, name)
                found += [(info, one)] if one is not None else []
            else:
                every = states.snapshots(txn, info.volume_id)
                found += [(info, state) for state in every if not states.until(state.name)]
        return [(info, state) for info, state in found if not states.is_backup_base(state)]

    return await volumes.session.read(look)


class SnapshotController:
    """The handlers for snapshots; see `dfs.csi.server.find_handlers`."""

    def __init__(self, file: Path, locks: NamedLocks) -> None:
        self._file = file
        self._locks = locks

    async def create_snapshot(self, request: Any) -> dict[str, Any]:
        """Create a snapshot that includes all earlier writes, or return the existing one."""
        require_fields(request, "name", "source_volume_id")
        if request.parameters:
            known = [
                name for name in request.parameters if not name.startswith("csi.storage.k8s.io/")
            ]
            if known:
                raise invalid(f"snapshots have no parameters: leave out {', '.join(known)}")
        name = dfs_name(request.name)
        async with (
            self._locks.hold(f"snapshot {name}"),
            registry(self._file, request.secrets) as volumes,
        ):
            for info, state in await find_snapshots(volumes, name):
                if state.made_by != (CREATOR,):
                    continue
                if request.source_volume_id not in (volume_of(info), info.name, *_former(info)):
                    raise AlreadyExists(f"snapshot {request.name} exists, of volume {info.name}")
                return {"snapshot": snapshot_message(info, state)}
            info = await find(volumes, request.source_volume_id)
            await flush_mounts(volumes, info)
            info = await record_size(volumes, info)
            state = await create_snapshot(volumes, info.name, name, by=CREATOR)
            return {"snapshot": snapshot_message(info, state)}

    async def delete_snapshot(self, request: Any) -> dict[str, Any]:
        """Delete a snapshot.  The last snapshot of a deleted volume takes the volume with it."""
        require_fields(request, "snapshot_id")
        wanted = SnapshotId.parse(request.snapshot_id)
        if wanted is None:
            return {}
        async with (
            self._locks.hold(f"snapshots of {wanted.volume}"),
            registry(self._file, request.secrets) as volumes,
        ):
            there = [i for i in await volumes.list() if i.volume_id.hex() == wanted.volume]
            for info in there:
                with contextlib.suppress(NotFound):  # an earlier attempt may have stopped here
                    await delete_snapshot(volumes, info.name, wanted.name)
                if is_deleted(info) and not await lasting_snapshots(volumes, info):
                    with contextlib.suppress(NotFound):  # another call has deleted it
                        await volumes.delete(info.name, by=CREATOR, volume_id=info.volume_id)
        return {}

    async def list_snapshots(self, request: Any) -> dict[str, Any]:
        """List the snapshots that match the request, including those made outside the driver."""
        page([], request)
        async with registry(self._file, request.secrets) as volumes:
            found = sorted(
                (one["snapshot_id"], {"snapshot": one})
                for one in (snapshot_message(*each) for each in await find_snapshots(volumes))
                if request.snapshot_id in ("", one["snapshot_id"])
                and request.source_volume_id in ("", one["source_volume_id"])
            )
        entries, token = page(found, request)
        return {"entries": entries, "next_token": token}

    async def get_snapshot(self, request: Any) -> dict[str, Any]:
        """Describe one snapshot."""
        require_fields(request, "snapshot_id")
        async with registry(self._file, request.secrets) as volumes:
            return {
                "snapshot": snapshot_message(*await find_snapshot(volumes, request.snapshot_id))
            }
