"""Recognizes block volumes, and keeps other writers away from their images."""

import errno
from collections.abc import Mapping

from dfs.client.connect import Cluster
from dfs.client.data.quotas.quota import read_limits
from dfs.client.diagnosis import answered
from dfs.client.registry import VolumeInfo
from dfs.client.session.session import Session, open_session
from dfs.errors import FsError, InUse
from dfs.volume.block import fs_type_of
from dfs.volume.parameters import stored_limit


async def read_block_settings(
    cluster: Cluster, info: VolumeInfo, timeout: float
) -> tuple[str, int]:
    """Return the type and the size of a block volume. The type of any other volume is empty."""
    if info.params:
        return fs_type_of(info.params), stored_limit(info.params.get("quota_bytes"))
    # Only a session reveals the parameters to a restricted user.
    opening = open_session(cluster, info.volume_id, mode="ro", deadline=timeout)
    async with answered(
        cluster, f"volume {info.name}", info.volume_id, opening, timeout
    ) as session:
        if not (fs_type := fs_type_of(session.params)):
            return "", 0
        size, _ = await read_limits(session)
        return fs_type, size


def refuse_block_volume(name: str, params: Mapping[str, object]) -> None:
    """Raise EROFS for a block volume, whose image one `rm` or `put` would destroy."""
    if fs_type_of(params):
        raise FsError(
            f"volume {name} is a block volume, whose files are inside its image: mount it with"
            " `dfs mount`, and make the change there",
            errno.EROFS,
        )


def refuse_mounted_image(name: str, session: Session) -> None:
    """Raise `InUse` for a mounted block volume, whose image lacks what its kernel has cached."""
    if fs_type_of(session.params) and session.other_writers:
        raise InUse(
            f"block volume {name} has a writer, and only an operator can freeze it for a copy of"
            " its image: unmount it, or choose a restore point with --at"
        )
