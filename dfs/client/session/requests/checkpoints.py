"""Forcing a checkpoint of a volume, which may also begin a GC cycle in it."""

import contextlib
from math import inf
from typing import NamedTuple

import trio

from dfs.client.connect import Cluster
from dfs.client.diagnosis import explain_checkpoint
from dfs.client.session.router import ATTEMPT_TIMEOUT, VolumeRouter
from dfs.client.session.session import DEADLINE
from dfs.errors import DfsError, InvalidArgument, UnknownMethod, VolumeDeleted, VolumeNotFound
from dfs.volume.entries import BARRIER, JOURNALED, NEXT, SAME
from dfs.wire.methods import volume_rpc
from dfs.wire.volume_fields import VolumeRequest

LEADER_WAIT = 0.5  # seconds that the leader waits for the checkpoint before it replies


class ForcedCheckpoint(NamedTuple):
    """The tree that holds a volume's state at one journal entry."""

    gc_cycle: int
    seq: int  # of the last journal entry in it
    root: bytes  # b"" is the empty tree
    time_ns: int  # of the newest entry at the time of the checkpoint
    writers: tuple[tuple[str, bool], ...]  # names, and whether each reports GC cycles


async def force_checkpoint(
    cluster: Cluster,
    volume: bytes,
    number: int = SAME,
    *,
    deadline: float = DEADLINE,
    patience: float = inf,
) -> ForcedCheckpoint:
    """Return a checkpoint that contains everything committed before the call.

    `number` is the GC cycle to begin, or one of the special values in `dfs.volume.entries`.
    Raises `VolumeDeleted`, `VolumeNotFound`, `UnknownMethod` from an older leader, or `FsError` EIO
    after `deadline` seconds in all. A checkpoint may take long, so `patience` separately limits
    the seconds without any reply.
    """
    router = VolumeRouter(cluster, volume)
    clock = cluster.clock
    began = heard = clock.monotonic()
    attempt = 0
    wanted = -1
    last: DfsError | None = None
    while True:
        request = volume_rpc.MarkRequest(volume, round=number)
        try:
            reply = await router.ask_any(
                volume_rpc.MARK, request, timeout=2 * ATTEMPT_TIMEOUT, waits=LEADER_WAIT
            )
        except InvalidArgument, UnknownMethod, VolumeDeleted, VolumeNotFound:
            raise
        except DfsError as e:
            last = e
        else:
            heard = clock.monotonic()
            last = None
            # COMPAT(0.2): its leader echoes this value, and builds no tree.
            if reply.cycle == number == JOURNALED:
                number = SAME
                wanted = -1
                continue
            wanted = reply.marked if wanted < 0 else wanted
            if reply.covered >= wanted:
                return ForcedCheckpoint(
                    gc_cycle=reply.cycle,
                    seq=reply.covered,
                    root=reply.root,
                    time_ns=reply.stamp,
                    writers=reply.writers,
                )
            if number in (NEXT, BARRIER):
                number = reply.cycle  # The cycle has begun; later requests only wait for the tree.
        now = clock.monotonic()
        for limit, since in ((deadline, began), (patience, heard)):
            if now > since + limit:
                if last is None:
                    raise await explain_checkpoint(cluster, volume, limit)
                raise router.no_quorum(limit, last) from last
        attempt += 1
        await router.back_off(attempt)


async def recent_writers(
    cluster: Cluster, volume: bytes, *, patience: float = 2 * ATTEMPT_TIMEOUT
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """The names of the sessions that wrote between the last two GC cycles, and since then.

    They are only for display, and are empty after `patience` seconds or from an older leader.
    """
    router = VolumeRouter(cluster, volume)
    with trio.move_on_after(patience):
        for _ in cluster.get_map().volume_replicas(volume):  # one may be down
            with contextlib.suppress(DfsError):
                reply = await router.ask_any(
                    volume_rpc.WROTE, VolumeRequest(volume), timeout=ATTEMPT_TIMEOUT
                )
                return reply.previous, reply.current
    return (), ()
