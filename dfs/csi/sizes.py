"""The sizes of snapshots, of clones, and of volumes that grow.

A snapshot's size is the quota that its volume had when the driver took it.  It must not change when
the volume grows, so the volume's record lists each quota with the time from which it applies.
Snapshots that were taken in another way have no such entry, and their size is 0 ("unspecified").
"""

import errno
from functools import partial
from typing import Final

from dfs.client.data.quotas.quota import read_usage
from dfs.client.posix.limits import limits_of
from dfs.client.registry import Registry, VolumeInfo, change_params
from dfs.client.session.session import open_session
from dfs.client.session.view.fixed import FixedSession
from dfs.client.snapshots import list_snapshots, mark_now
from dfs.client.states import State
from dfs.client.volumes.links import check_mode
from dfs.csi.names import CREATOR, RECORD, stored_record
from dfs.csi.refusal import Refused
from dfs.csi.requests import RequestedSize
from dfs.errors import FsError
from dfs.volume import items
from dfs.volume.block import fs_type_of
from dfs.volume.parameters import stored_limit
from dfs.volume.records.params import VolumeParams, as_volume_params
from dfs.volume.view import Txn

SIZES: Final = "sizes"  # in a volume's record: [since (ns), bytes], the oldest first


def snapshot_size(info: VolumeInfo, state: State) -> int:
    """The size of a snapshot in bytes; 0 if it is unknown or the volume had no quota."""
    sizes = stored_record(info.params).get(SIZES, ()) if state.made_by == (CREATOR,) else ()
    return next((size for since, size in reversed(sizes) if since <= state.time), 0)


async def record_size(volumes: Registry, info: VolumeInfo) -> VolumeInfo:
    """Record the volume's quota for the snapshots that are taken from now on."""
    # Later than every snapshot that exists, whichever clock stamped it.
    taken = [state.time + 1 for state in await list_snapshots(volumes, info.name)]
    since = max([volumes.cluster.clock.time_ns(), *taken])

    def change(params: dict[str, object]) -> dict[str, object]:
        record = stored_record(params)
        size = stored_limit(params.get("quota_bytes"))
        sizes = record.get(SIZES, ())
        if size == (sizes[-1][1] if sizes else 0):
            return params
        return {**params, RECORD: {**record, SIZES: [*sizes, [since, size]]}}

    params = await volumes.session.transact(partial(change_params, info=info, change=change))
    return info._replace(params=as_volume_params(params))


async def clone_size(
    volumes: Registry, source: VolumeInfo, state: State | None, requested: RequestedSize
) -> int:
    """The quota for a copy of a volume or of its snapshot `state`; 0 if any size will do.

    Raises `Refused` if the request is for less than the source's size.  A source of unknown size
    counts with the bytes that it holds.
    """
    if not requested.size:
        return 0
    quota = stored_limit(source.params.get("quota_bytes"))
    least = snapshot_size(source, state) if state else quota
    if not least and fs_type_of(source.params):
        least = quota  # The image may be this large, however few bytes it holds.
    if not least:
        shown = state or await mark_now(volumes, source)
        session = FixedSession(
            volumes.cluster,
            source.volume_id,
            source.params,
            shown.root,
            shown.seq,
            deadline=volumes.session.deadline,
        )
        least, _ = await read_usage(session)
    if max(requested.least, requested.most) < least:
        what = f"snapshot {state.name}" if state else f"volume {source.name}"
        raise Refused(
            "OUT_OF_RANGE",
            f"{what} has {least} bytes, and a volume made from it cannot be smaller:"
            f" ask for at least {least} bytes",
        )
    return max(requested.size, least)


async def grow(volumes: Registry, info: VolumeInfo, least: int) -> int:
    """Give a volume a quota of at least `least` bytes, and return the quota.

    The volume and the registry's copy each keep the larger value in a transaction, so the calls of
    several processes may interleave in any order.
    """
    check_mode(info.name, info.volume_id, info.params, "rw")
    try:
        size = await _raise_quota(volumes, info, least, "ro")  # works beside an exclusive mount
    except FsError as e:
        if e.errno != errno.EINVAL:
            raise
        size = await _raise_quota(volumes, info, least, "rw")  # An older leader requires a writer.

    def change(params: dict[str, object]) -> dict[str, object]:
        return {**params, "quota_bytes": max(size, stored_limit(params.get("quota_bytes")))}

    await volumes.session.transact(partial(change_params, info=info, change=change))
    return size


async def _raise_quota(volumes: Registry, info: VolumeInfo, least: int, mode: str) -> int:
    def change(txn: Txn, params: VolumeParams) -> int:
        size, inodes = limits_of(params, txn.get(items.QUOTA_KEY))
        if size < least:
            txn.put(items.QUOTA_KEY, items.encode_quota(least, inodes))
        return max(size, least)

    async with open_session(
        volumes.cluster, info.volume_id, mode=mode, name=CREATOR, deadline=volumes.session.deadline
    ) as session:
        return await session.transact(partial(change, params=session.params))
