"""Ending a volume at its homes: they refuse while it is used, and tell whoever comes later."""

import logging

from dfs.client.connect import Cluster
from dfs.client.session.router import ATTEMPT_TIMEOUT, VolumeRouter, blocker_is_alive
from dfs.client.session.session import open_session
from dfs.errors import DfsError, InUse, InvalidArgument, UnknownMethod, VolumeNotFound

log = logging.getLogger(__name__)

DEAD = 20.0  # seconds after which a home has closed the sessions of clients that died


async def mark_volume_deleted(
    cluster: Cluster, volume: bytes, *, by: str, force: bool, deadline: float
) -> None:
    """Return when nobody has the volume open, nor will ever have.

    Raises `InUse` when a session lives that has it open; `force` ends those.  Sessions that come
    and go, and those of clients that died, are waited for: it is asked again until one was heard of
    since.  Raises `FsError` EIO when no majority of the homes answered until `deadline` seconds are
    over; with `force` that is only logged, since such a volume can be deleted in no other way.
    """
    homes, clock = VolumeRouter(cluster, volume), cluster.clock
    began, attempt = clock.monotonic(), 0
    seen: dict[int, float] = {}  # sessions in the way, when each was named first
    while True:
        try:
            await homes.ask_any("vol.delete", (volume, force, by), timeout=2 * ATTEMPT_TIMEOUT)
        except VolumeNotFound:
            return  # its creation did not come to a journal
        except UnknownMethod:
            await _end_as_before(cluster, volume, by, force, deadline)
            return
        except InvalidArgument:
            raise
        except DfsError as e:
            now = clock.monotonic()
            late = now > began + deadline
            if isinstance(e, InUse):
                first = seen.setdefault(e.details[0] if e.details else 0, now)
                if now > began + max(deadline, DEAD) or blocker_is_alive(e, first, now):
                    raise
            elif late and force:
                log.warning(
                    "%s; clients that have the volume open were not notified",
                    homes.no_quorum(deadline),
                )
                return
            elif late:
                raise homes.no_quorum(deadline, e) from e
            attempt += 1
            await homes.back_off(attempt)
        else:
            return


async def _end_as_before(
    cluster: Cluster, volume: bytes, by: str, force: bool, deadline: float
) -> None:
    """At a home of an older version, which knows of the end of no volume, but of its writers."""
    if not force:
        async with open_session(cluster, volume, mode="rwx", name=by, deadline=deadline):
            pass
