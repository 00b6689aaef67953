"""Replacing the whole tree of a volume, as a rollback does."""

import logging

from dfs.client.session.router import ATTEMPT_TIMEOUT, VolumeRouter, blocker_is_alive
from dfs.client.session.session import Session
from dfs.errors import DfsError, Fenced, InUse, InvalidArgument, VolumeDeleted

log = logging.getLogger(__name__)


async def replace_tree(session: Session, root: bytes, *, force: bool = False) -> None:
    """Make `root` the tree of an exclusive session's volume; the system volume must list it.

    `InUse` means that nothing changed because other sessions are open; `force` ends them instead.
    After any other error the outcome is unknown.
    """
    router = VolumeRouter(session.cluster, session.volume)
    clock = session.cluster.clock
    began = clock.monotonic()
    attempt = 0
    while True:
        try:
            request = (session.volume, session.sid, root, force)
            await router.ask("vol.rollback", request, timeout=2 * ATTEMPT_TIMEOUT)
        except (Fenced, InvalidArgument, VolumeDeleted):
            raise
        except DfsError as e:
            now = clock.monotonic()
            late = now > began + session.deadline
            if isinstance(e, InUse) and (late or blocker_is_alive(e, began, now)):
                raise
            if late:
                raise router.no_quorum(session.deadline, e) from e
            log.debug("rollback of volume %s: %s", session.volume.hex(), e)
            attempt += 1
            await router.back_off(attempt)
        else:
            return
