"""Asking a home for the state of now as a tree, with a round of the collector or without."""

import contextlib
from math import inf
from typing import NamedTuple

import trio

from dfs.client.connect import Cluster
from dfs.client.session.router import ATTEMPT_TIMEOUT, VolumeRouter
from dfs.client.session.session import DEADLINE
from dfs.errors import DfsError, InvalidArgument, UnknownMethod, VolumeDeleted, VolumeNotFound
from dfs.volume.entries import SAME

WAITS = 0.5  # seconds that a home waits for the fold before it answers


class ForcedCheckpoint(NamedTuple):
    """A state that was folded into a tree of its own."""

    gc_cycle: int
    seq: int  # of the last journal entry in it
    root: bytes  # b"" is the empty tree
    time_ns: int  # ns: of the newest entry when it was made
    writers: tuple[tuple[str, bool], ...]  # sessions open for writing, and whether they tell rounds


async def force_checkpoint(
    cluster: Cluster,
    volume: bytes,
    number: int = SAME,
    *,
    deadline: float = DEADLINE,
    patience: float = inf,
) -> ForcedCheckpoint:
    """The volume's state, everything in it that was committed before the call.

    `number`: a round, or what `dfs.volume.entries` has instead of one.

    Raises `VolumeDeleted`, `VolumeNotFound`, `UnknownMethod` from a home of an older version, and
    `FsError` EIO when there was no majority, or no fold, for `deadline` seconds, or no answer for
    `patience` seconds: a fold may take long, and others are not to wait for who is away.
    """
    homes, clock = VolumeRouter(cluster, volume), cluster.clock
    began = heard = clock.monotonic()
    attempt, wanted = 0, -1
    last: DfsError | None = None
    while True:
        try:
            answer = await homes.ask_any(
                "vol.mark", (volume, number), timeout=2 * ATTEMPT_TIMEOUT, waits=WAITS
            )
        except (InvalidArgument, UnknownMethod, VolumeDeleted, VolumeNotFound):
            raise
        except DfsError as e:
            last = e
        else:
            heard = clock.monotonic()
            begun, marked, covered, root, stamp, writers, _ = answer
            wanted = marked if wanted < 0 else wanted
            if covered >= wanted:
                return ForcedCheckpoint(begun, covered, root, stamp, writers)
            if number < 0:
                number = begun  # it is in the journal: the rest is waiting
        now = clock.monotonic()
        for limit, since in ((deadline, began), (patience, heard)):
            if now > since + limit:
                raise homes.no_quorum(limit, last) from last
        attempt += 1
        await homes.back_off(attempt)


async def recent_writers(
    cluster: Cluster, volume: bytes, *, patience: float = 2 * ATTEMPT_TIMEOUT
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Names of sessions that changed the volume: between the last two rounds, and since.

    They are for people: what is not known within `patience` seconds, or to a home of an older
    version, is left out.
    """
    homes = VolumeRouter(cluster, volume)
    with trio.move_on_after(patience):
        for _ in cluster.get_map().volume_replicas(volume):  # one may be down
            with contextlib.suppress(DfsError):
                before, since, _ = await homes.ask_any(
                    "vol.wrote", (volume,), timeout=ATTEMPT_TIMEOUT
                )
                return before, since
    return (), ()
