"""Replacing the whole tree of a volume, as a rollback does."""

import logging

from dfs.client.session.router import ATTEMPT_TIMEOUT, VolumeRouter, blocker_is_alive
from dfs.client.session.session import Session
from dfs.errors import DfsError, Fenced, InUse, InvalidArgument, VolumeDeleted
from dfs.wire.methods import volume_rpc

log = logging.getLogger(__name__)


async def replace_tree(session: Session, root: bytes, *, force: bool = False) -> None:
    """Make `root` the tree of an exclusive session's volume; the system volume must list it.

    `InUse` means that nothing changed because other sessions are open; `force` ends them instead.
    After any other error the outcome is unknown.
    """
    router = VolumeRouter(session.cluster, session.volume)
    clock = session.cluster.clock
    began = clock.monotonic()

    def check(error: DfsError) -> None:
        now = clock.monotonic()
        late = now > began + session.deadline
        if isinstance(error, InUse) and (late or blocker_is_alive(error, began, now)):
            raise error
        if late:
            raise router.no_quorum(session.deadline, error) from error
        log.debug("rollback of volume %s: %s", session.volume.hex(), error)

    await router.ask_until(
        volume_rpc.ROLLBACK,
        lambda: volume_rpc.RollbackRequest(session.volume, sid=session.sid, root=root, force=force),
        timeout=2 * ATTEMPT_TIMEOUT,
        hedged=False,
        final=(Fenced, InvalidArgument, VolumeDeleted),
        check=check,
    )
