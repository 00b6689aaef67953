"""The snapshot calls of the CSI controller service.

CSI snapshots are ordinary dfs snapshots.  A CSI name is unique in the cluster, but a dfs name only
within its volume.  A repeated CreateSnapshot therefore searches all volumes, and considers only the
snapshots that the driver made (`CREATOR`).
"""

from functools import partial
from pathlib import Path

from dfs.client import states
from dfs.client.registry import CREATED, Registry, VolumeInfo
from dfs.client.snapshots import MAX_SNAPSHOTS, StateCapture, check_there, list_found
from dfs.client.states import State
from dfs.csi import messages
from dfs.csi.connection import registry_as_caller as registry
from dfs.csi.deletion import is_deleted, is_lasting, original_name, remove_if_unneeded
from dfs.csi.late_calls import check_not_late
from dfs.csi.named_locks import NamedLocks
from dfs.csi.names import CREATOR, SnapshotId, VolumeId, dfs_name
from dfs.csi.refusal import invalid
from dfs.csi.requests import page, require_fields
from dfs.csi.sizes import record_size, snapshot_size
from dfs.csi.volumes import find, find_snapshot, flush_mounts
from dfs.errors import AlreadyExists, NotFound
from dfs.volume import items
from dfs.volume.lineage import VolumeLineage
from dfs.volume.view import Txn

Found = list[tuple[VolumeInfo, State]]


def volume_of(info: VolumeInfo) -> str:
    """The id of a snapshot's volume, which may have been deleted since."""
    return str(VolumeId(original_name(info), info.volume_id.hex()))


def _former(info: VolumeInfo) -> list[str]:
    """The ids that a volume had before its cluster was restored."""
    former = VolumeLineage.of(info.name, info.params).former_ids
    return [str(VolumeId(info.name, old.hex())) for old in former]


def snapshot_message(info: VolumeInfo, state: State) -> messages.CsiSnapshot:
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
    there = [info for info in await volumes.list() if info.state == CREATED]

    def look(txn: Txn) -> Found:
        return [
            (info, state)
            for info in there
            for state in states.snapshots(txn, info.volume_id)
            if is_lasting(state) and name in ("", state.name)
        ]

    return await volumes.session.read(look)


def _own_snapshot(txn: Txn, name: str) -> tuple[VolumeInfo, State] | None:
    """The snapshot that the driver has made under this name, of whichever volume."""
    # One dependency on all snapshots keeps the commit small, however many volumes there are.
    txn.reads(items.group(items.REGISTRY_INO, items.SNAPSHOT))
    unrecorded = Txn(txn.view)
    for key, value in unrecorded.scan(items.group(items.REGISTRY_INO, items.VOLUME)):
        info = VolumeInfo(key[items.GROUP_SIZE :].decode(), *items.decode_volume(value))
        state = states.snapshot(unrecorded, info.volume_id, name)
        if state is not None and state.made_by == (CREATOR,) and info.state == CREATED:
            return info, state
    return None


async def _take(volumes: Registry, source: str, name: str) -> tuple[VolumeInfo, State]:
    """Take a snapshot, or return the one that a concurrent call has taken under this name."""
    since = volumes.session.view.seq
    try:
        info = await _find_undeleted(volumes, source)
        await flush_mounts(volumes, info)
        info = await record_size(volumes, info)
        add = partial(_add, info=info, name=name, since=since)
        return await list_found(volumes, StateCapture(volumes, info).find_dated, add)
    except NotFound:
        # After this error, the caller assumes that no snapshot exists, and deletes none.
        if found := await volumes.read(partial(_own_snapshot, name=name)):
            return found
        raise


async def _find_undeleted(volumes: Registry, source: str) -> VolumeInfo:
    info = await find(volumes, source)
    if is_deleted(info):
        raise NotFound(f"volume {original_name(info)} is deleted, and gets no new snapshots")
    return info


def _add(txn: Txn, now: State, info: VolumeInfo, name: str, since: int) -> tuple[VolumeInfo, State]:
    if found := _own_snapshot(txn, name):
        return found
    check_there(txn, info)  # `dfs.csi.deletion` relies on this.
    check_not_late(txn, items.snapshot_key(info.volume_id, name.encode()), since)
    if states.snapshot(txn, info.volume_id, name) is not None:
        raise AlreadyExists(
            f"volume {info.name} has a snapshot {name} that the driver did not make: choose another"
            f" name, or `dfs snapshot delete {info.name} {name}` first"
        )
    if states.count(txn, info.volume_id) >= MAX_SNAPSHOTS:
        raise invalid(f"volume {info.name} has its limit of {MAX_SNAPSHOTS} snapshots: delete some")
    state = now._replace(name=name, made_by=(CREATOR,))
    states.put_snapshot(txn, info.volume_id, state)
    return info, state


class SnapshotController:
    """The handlers for snapshots; see `dfs.csi.server.find_handlers`."""

    def __init__(self, file: Path, locks: NamedLocks) -> None:
        self._file = file
        self._locks = locks

    async def create_snapshot(
        self, request: messages.CreateSnapshotRequest
    ) -> messages.CreateSnapshotResponse:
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
            found = await volumes.read(partial(_own_snapshot, name=name))
            info, state = found or await _take(volumes, request.source_volume_id, name)
            sources = volume_of(info), original_name(info), *_former(info)
            if request.source_volume_id not in sources:
                raise AlreadyExists(f"snapshot {request.name} exists, of volume {info.name}")
            return {"snapshot": snapshot_message(info, state)}

    async def delete_snapshot(
        self, request: messages.DeleteSnapshotRequest
    ) -> messages.DeleteSnapshotResponse:
        """Delete a snapshot.  The last snapshot of a deleted volume takes the volume with it."""
        require_fields(request, "snapshot_id")
        wanted = SnapshotId.parse(request.snapshot_id)
        if wanted is None:
            return {}
        async with (
            self._locks.hold(f"snapshot {wanted.name}"),
            registry(self._file, request.secrets) as volumes,
        ):
            volume_id = bytes.fromhex(wanted.volume)
            drop = partial(states.drop_snapshot, volume_id=volume_id, name=wanted.name)
            await volumes.session.transact(drop)
            await remove_if_unneeded(volumes, volume_id, CREATOR)
        return {}

    async def list_snapshots(
        self, request: messages.ListSnapshotsRequest
    ) -> messages.ListSnapshotsResponse:
        """List the snapshots that match the request, including those made outside the driver."""
        page([], request)
        async with registry(self._file, request.secrets) as volumes:
            found = sorted(
                (one["snapshot_id"], messages.ListSnapshotsEntry(snapshot=one))
                for one in (snapshot_message(*each) for each in await find_snapshots(volumes))
                if request.snapshot_id in ("", one["snapshot_id"])
                and request.source_volume_id in ("", one["source_volume_id"])
            )
        entries, token = page(found, request)
        return {"entries": entries, "next_token": token}

    async def get_snapshot(
        self, request: messages.GetSnapshotRequest
    ) -> messages.GetSnapshotResponse:
        """Describe one snapshot."""
        require_fields(request, "snapshot_id")
        async with registry(self._file, request.secrets) as volumes:
            return {
                "snapshot": snapshot_message(*await find_snapshot(volumes, request.snapshot_id))
            }
