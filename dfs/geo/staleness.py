"""Whether a mirror or site is current enough to be backed up."""

from functools import partial
from typing import NamedTuple

from dfs.base.formatting import local_time
from dfs.client import states
from dfs.client.registry import Registry
from dfs.client.snapshots import flush_volume, mark_now
from dfs.client.volumes.links import VolumeLinks
from dfs.errors import Busy, DeadlineExceeded, Unreachable
from dfs.geo.control import wait_until_received
from dfs.geo.mirror import MIRRORED, has_files
from dfs.geo.storage import reader_of
from dfs.volume.trees.nodecache import NodeCache
from dfs.wire.geo_report import MIRROR, SITE

CATCH_UP = 20.0  # seconds that a volume gets to receive the latest changes


class StaleCopy(NamedTuple):
    """A mirror or site that may lack changes of other clusters."""

    role: str
    root: bytes  # of its current tree
    reason: str

    @property
    def warning(self) -> str:
        """The message for a backup that is made anyway."""
        return f"this {self.role} is behind, so recent changes may be missing: {self.reason}"


async def catch_up(volumes: Registry, volume: str, *, current: bool = True) -> StaleCopy | None:
    """Wait briefly for the changes of other clusters, and return None if none are missing.

    Raises `Busy` if the volume is behind and empty, as it is until its first copy is complete.
    That does not apply if an earlier state is to be backed up instead of the `current` one.
    """
    info = await volumes.find(volume)
    links = VolumeLinks.of(info.volume_id, info.params)
    if links is None or not (links.source or links.named(SITE)):
        return None
    role = MIRROR if links.source else SITE
    reason = f"replication is paused until `dfs {role} resume {volume}`"
    if not links.paused:
        try:
            await wait_until_received(volumes, info, CATCH_UP)
        except (DeadlineExceeded, Busy, Unreachable) as e:
            reason = str(e)
        else:
            return None
    await flush_volume(volumes, volume)
    root = (await mark_now(volumes, info)).root
    if current and not await has_files(reader_of(volumes.cluster, NodeCache()).open(root)):
        raise Busy(
            f"{role} {volume} is empty and may not have its first copy yet, so it is not backed"
            f" up: {reason}"
        )
    if row := await volumes.read(partial(states.snapshot, volume_id=info.volume_id, name=MIRRORED)):
        reason = f"it has the source's state of {local_time(row.time)}, and {reason}"
    return StaleCopy(role, root, reason)
