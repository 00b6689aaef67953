"""Having a volume hold another tree, as a rollback does."""

import logging

from dfs.client.session.router import ATTEMPT_TIMEOUT, VolumeRouter, blocker_is_alive
from dfs.client.session.session import Session
from dfs.errors import DfsError, Fenced, InUse, InvalidArgument, VolumeDeleted

log = logging.getLogger(__name__)


async def replace_tree(alone: Session, root: bytes, *, force: bool = False) -> None:
    """Have the volume of an exclusive session hold what the tree `root` holds.

    The system volume must list that tree.  `InUse` means that nothing was changed, since others
    have the volume open, which `force` ends; other errors leave that open.
    """
    homes, clock = VolumeRouter(alone.cluster, alone.volume), alone.cluster.clock
    began, attempt = clock.monotonic(), 0
    while True:
        try:
            request = (alone.volume, alone.sid, root, force)
            await homes.ask("vol.rollback", request, timeout=2 * ATTEMPT_TIMEOUT)
        except (Fenced, InvalidArgument, VolumeDeleted):
            raise
        except DfsError as e:
            now = clock.monotonic()
            late = now > began + alone.deadline
            if isinstance(e, InUse) and (late or blocker_is_alive(e, began, now)):
                raise
            if late:
                raise homes.no_quorum(alone.deadline, e) from e
            log.debug("rollback of volume %s: %s", alone.volume.hex(), e)
            attempt += 1
            await homes.back_off(attempt)
        else:
            return
