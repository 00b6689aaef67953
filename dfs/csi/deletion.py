"""Deletes volumes and snapshots, while other calls run in any number of processes.

Snapshots outlive their volume, and ending a volume's journal cannot be part of a transaction on the
registry. Deletion therefore has two steps:

1. `delete_claimed` *hides* the volume as `csi-deleted-ID`. The transaction that adds a snapshot
   checks the volume's name, so the snapshots of a hidden volume only become fewer.
2. `remove_if_unneeded` deletes a hidden volume that has no snapshots.

DeleteVolume and DeleteSnapshot each commit their change before step 2 reads the registry, so the
later of them sees both changes. Both find the volume by its ID, so a repeated call resumes.
"""

import contextlib
from functools import partial
from typing import Final

import trio

from dfs.client import states
from dfs.client.check.clients import list_clients
from dfs.client.registry import Registry, VolumeInfo
from dfs.client.session.requests.volume_deletion import SESSION_EXPIRY
from dfs.client.session.router import ALIVE_MARGIN
from dfs.client.states import State
from dfs.csi.names import RECORD, deleted_name, stored_record
from dfs.errors import InUse, NotFound, UnknownMethod, VolumeNotFound
from dfs.volume import items
from dfs.volume.view import Txn

FORMER_NAME: Final = "was"  # a key of `RECORD` in a hidden volume
CLIENT_POLL = 0.25  # seconds between the checks whether a volume's clients have left


def is_deleted(info: VolumeInfo) -> bool:
    """Whether the driver has hidden a volume.

    A clone or a received backup of such a volume has another id, whatever it is called.
    """
    return info.name == deleted_name(info.volume_id)


def original_name(info: VolumeInfo) -> str:
    """The name that a volume has, or had before it was hidden."""
    record = stored_record(info.params) if is_deleted(info) else {}
    return str(record.get(FORMER_NAME, info.name))


def is_lasting(state: State) -> bool:
    """Whether a snapshot keeps its volume, unlike those of readers and cluster backups."""
    return not (states.until(state.name) or states.is_backup_base(state))


async def lasting_snapshots(volumes: Registry, info: VolumeInfo) -> list[State]:
    """Return the snapshots that keep a volume, even if it has been renamed."""
    found = await volumes.read(partial(states.snapshots, volume_id=info.volume_id))
    return [*filter(is_lasting, found)]


async def delete_claimed(volumes: Registry, info: VolumeInfo, by: str) -> None:
    """Delete a volume, except for its snapshots. Raises `InUse`."""
    if not is_deleted(info):
        await _check_unused(volumes, info)  # Hiding cannot be undone.
        if not await volumes.session.transact(partial(_hide, info=info)):
            # An operator has given the reserved name to another volume.
            await volumes.delete(info.name, by=by, volume_id=info.volume_id)
    await remove_if_unneeded(volumes, info.volume_id, by)


async def _check_unused(volumes: Registry, info: VolumeInfo) -> None:
    has_snapshots = bool(await lasting_snapshots(volumes, info))
    if not has_snapshots:
        await volumes.check_deletable(info)
    # A volume without a journal has no clients. COMPAT(0.3): its leaders do not list them.
    with contextlib.suppress(NotFound, UnknownMethod):
        await _wait_for_clients(volumes, info, writers_only=has_snapshots)


async def _wait_for_clients(volumes: Registry, info: VolumeInfo, *, writers_only: bool) -> None:
    """Wait for brief sessions and those of dead clients. Raises `InUse` for any other."""
    clock = volumes.cluster.clock
    deadline = clock.monotonic() + 2 * SESSION_EXPIRY
    first_seen: dict[int, float] = {}
    while True:
        clients = await list_clients(volumes.cluster, info, timeout=volumes.session.deadline)
        now = clock.monotonic()
        is_blocked = False
        for client in clients:
            watched = now - first_seen.setdefault(client.session, now)
            # A new leader has never heard from a client that died earlier.
            silence = watched if client.last_contact is None else client.last_contact
            if silence >= SESSION_EXPIRY or (writers_only and client.mode == "ro"):
                continue
            if now > deadline or silence + ALIVE_MARGIN < watched:
                who = " on ".join(filter(None, (client.program, client.host)))
                raise InUse(f"volume {info.name} is in use by {who}: stop that client first")
            is_blocked = True
        if not is_blocked:
            return
        await trio.sleep(CLIENT_POLL)


def _hide(txn: Txn, info: VolumeInfo) -> bool:
    """Rename this very volume, unless another call has. Returns False if the new name is taken."""
    key = items.volume_key(info.name.encode())
    if (value := txn.get(key)) is None:
        return True
    volume_id, state, params = items.decode_volume(value)
    if volume_id != info.volume_id:
        return True
    hidden = items.volume_key(deleted_name(volume_id).encode())
    if txn.get(hidden) is not None:
        return False
    record = {**stored_record(params), FORMER_NAME: info.name}
    txn.delete(key)
    txn.put(hidden, items.encode_volume(volume_id, state, {**params, RECORD: record}))
    return True


async def remove_if_unneeded(volumes: Registry, volume_id: bytes, by: str) -> None:
    """Delete a volume if it is hidden and has no snapshots. Raises `InUse`."""
    with contextlib.suppress(VolumeNotFound):  # It is not hidden, or another call has deleted it.
        info = await volumes.find_any_state(deleted_name(volume_id))
        if not await lasting_snapshots(volumes, info):
            await volumes.delete(info.name, by=by, volume_id=volume_id)
