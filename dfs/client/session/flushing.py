"""Flushing: all sessions of a volume commit what programs wrote and they have not committed yet.

An operator asks for it (`flush`), which is an entry of the journal: so every session hears of it,
also the one that has the delegation.  Each one commits what it holds back and tells the home so
(`FlushResponder`).  Programs that know of no such thing read the entry as the end of no session, and are
named among those that did not answer.
"""

import logging
from collections.abc import Awaitable, Callable

import trio

from dfs.client.connect import Cluster
from dfs.client.session.router import ATTEMPT_TIMEOUT, VolumeRouter
from dfs.client.session.state import SessionState
from dfs.errors import DfsError, Fenced, InvalidArgument, UnknownMethod, VolumeDeleted

log = logging.getLogger(__name__)

PATIENCE = 10.0  # seconds that sessions are given
WAITS = 0.5  # seconds that a home waits for sessions before it answers
REPORTS = 5  # times that a session tries to tell


async def flush_sessions(
    cluster: Cluster, volume: bytes, *, deadline: float, patience: float = PATIENCE
) -> tuple[str, ...]:
    """Have everything committed that was written before the call; names of who did not answer.

    Raises `VolumeDeleted`, `UnknownMethod` from a home of an older version, and `FsError` EIO when
    no majority answered for `deadline` seconds.
    """
    homes, clock = VolumeRouter(cluster, volume), cluster.clock
    give_up, attempt, call, until = clock.monotonic() + deadline, 0, 0, 0.0
    waiting: dict[int, str] = {}
    while True:
        try:
            number, left, _ = await homes.ask_any(
                "vol.flush", (volume, call), timeout=2 * ATTEMPT_TIMEOUT, waits=WAITS
            )
        except (InvalidArgument, UnknownMethod, VolumeDeleted):
            raise
        except DfsError as e:
            if clock.monotonic() > give_up:
                raise homes.no_quorum(deadline, e) from e
            attempt += 1
            await homes.back_off(attempt)
            continue
        silent = dict(left)
        if not call:
            call, until, waiting = number, clock.monotonic() + patience, silent
            give_up = max(give_up, until)
        waiting = {sid: name for sid, name in waiting.items() if sid in silent}
        if not waiting or clock.monotonic() >= until:
            return tuple(waiting.values())


class FlushResponder:
    """A session's answer: the task that commits when it is asked to."""

    def __init__(self, standing: SessionState, settle: Callable[[], Awaitable[None]]) -> None:
        """`settle` waits until a majority has what was done here."""
        self.steps: list[Callable[[], Awaitable[None]]] = []  # what comes before that, in order
        self._standing = standing
        self._settle = settle
        self._call = 0  # the newest entry that asks
        self._asked = trio.lowlevel.ParkingLot()
        standing.on_flush.append(self._on_flush)

    def _on_flush(self, seq: int) -> None:
        self._call = seq
        self._asked.unpark_all()

    async def run(self) -> None:
        """Until cancelled."""
        done = 0
        while True:
            while self._call == done:
                await self._asked.park()
            done = self._call
            try:
                for step in self.steps:
                    await step()
                await self._settle()
                await self._tell(done)
            except DfsError as e:
                log.warning(
                    "volume %s was not flushed on this client: %s", self._standing.volume.hex(), e
                )

    async def _tell(self, call: int) -> None:
        standing = self._standing
        for attempt in range(1, REPORTS + 1):
            try:
                request = (standing.volume, standing.sid, call)
                await standing.router.ask("vol.flushed", request, timeout=ATTEMPT_TIMEOUT)
            except (Fenced, InvalidArgument, UnknownMethod):
                raise
            except DfsError:
                if attempt == REPORTS:
                    raise
                await standing.router.back_off(attempt)
            else:
                return
