"""Recording in a volume's journal that the volume is deleted, so that it cannot be opened again."""

import logging

from dfs.client.connect import Cluster
from dfs.client.diagnosis import VolumeSilent
from dfs.client.session.router import ATTEMPT_TIMEOUT, VolumeRouter, blocker_is_alive
from dfs.client.session.session import open_session
from dfs.errors import DfsError, InUse, InvalidArgument, UnknownMethod, VolumeNotFound
from dfs.wire.methods import volume_rpc

log = logging.getLogger(__name__)

SESSION_EXPIRY = 20.0  # seconds after which the leader has closed the sessions of dead clients


async def mark_volume_deleted(
    cluster: Cluster, volume: bytes, *, by: str, force: bool, deadline: float
) -> None:
    """Return when the volume has no session and can never have one again.

    Raises `InUse` if a session proves to be alive, unless `force` ends it. Short-lived sessions and
    those of dead clients are waited for. Raises `FsError` EIO without a majority at the deadline;
    with `force` that is only logged, because such a volume could not be deleted otherwise.
    """
    router = VolumeRouter(cluster, volume)
    clock = cluster.clock
    began = clock.monotonic()
    seen: dict[int, float] = {}  # when each blocking session was first reported

    def check(error: DfsError) -> None:
        now = clock.monotonic()
        if isinstance(error, InUse):
            first = seen.setdefault(error.details[0] if error.details else 0, now)
            if now > began + max(deadline, SESSION_EXPIRY) or blocker_is_alive(error, first, now):
                raise error
        elif now > began + deadline:
            raise router.no_quorum(deadline, error) from error

    try:
        await router.ask_until(
            volume_rpc.DELETE,
            lambda: volume_rpc.VolumeDeleteRequest(volume, force=force, name=by),
            timeout=2 * ATTEMPT_TIMEOUT,
            final=(VolumeNotFound, UnknownMethod, InvalidArgument),
            check=check,
        )
    except VolumeNotFound:
        return  # Its creation stopped before it had a journal.
    except UnknownMethod:
        await _check_no_writers(cluster, volume, by, force, deadline)
    except VolumeSilent:
        if not force:
            raise
        log.warning(
            "%s; clients that have the volume open were not notified", router.no_quorum(deadline)
        )


async def _check_no_writers(
    cluster: Cluster, volume: bytes, by: str, force: bool, deadline: float
) -> None:
    """The fallback for a leader without `vol.delete`: raise `InUse` if a session is writing."""
    if not force:
        async with open_session(cluster, volume, mode="rwx", name=by, deadline=deadline):
            pass
