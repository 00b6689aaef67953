"""The record of corrupt replicas on one disk, which outlasts their repair.

One accident can corrupt many chunks, and readers and the scrubber find them over some time. They
form one *incident*, which ends with the scrub pass, or a day after its last finding. A second
incident means that the disk keeps corrupting data.

The file `corruptions` holds the `dfs.base.codec` tuple (version, (`CorruptionIncident`, ...)).
"""

import contextlib
import logging
from typing import NamedTuple

import trio

from dfs.base.codec import pack, unpack
from dfs.env import Env
from dfs.errors import DfsError, NotFound

log = logging.getLogger(__name__)

FILE = "corruptions"
VERSION = 1
DAY = 24 * 3600 * 10**9  # ns
REMEMBERED = 90 * DAY
MAX_INCIDENTS = 100


class CorruptionIncident(NamedTuple):
    """Corrupt replicas that may have one cause."""

    passes: int  # that the scrubber had completed
    time: int  # ns, of the last finding
    replicas: int


class CorruptionLog:
    """The recent incidents of a disk."""

    def __init__(self, env: Env) -> None:
        """Read the file; blocking."""
        self._env = env
        self._incidents = self._load()
        self._saving = trio.Lock()

    def recent(self) -> list[CorruptionIncident]:
        """The incidents, oldest first."""
        now = self._env.clock.time_ns()
        return [incident for incident in self._incidents if now - incident.time < REMEMBERED]

    async def add(self, passes: int) -> None:
        """Record a corrupt replica that was found after this many scrub passes."""
        incidents = self.recent()
        now = self._env.clock.time_ns()
        earlier = 0
        if incidents and incidents[-1].passes == passes and now - incidents[-1].time < DAY:
            earlier = incidents.pop().replicas
        self._incidents = [*incidents, CorruptionIncident(passes, now, earlier + 1)][
            -MAX_INCIDENTS:
        ]
        async with self._saving:
            data = pack((VERSION, tuple(map(tuple, self._incidents))))
            try:
                await self._env.disk.run(self._env.disk.write_atomic, FILE, data)
            except DfsError as e:
                log.warning("a restart will forget this corruption: %s", e)

    def _load(self) -> list[CorruptionIncident]:
        try:
            with contextlib.closing(self._env.disk.open(FILE)) as file:
                _, rows = unpack(file.pread(file.size(), 0))
            return [CorruptionIncident(*map(int, row)) for row in rows]
        except NotFound:
            return []
        except (DfsError, TypeError, ValueError) as e:
            log.warning("%s is unreadable, and starts anew: %s", self._env.disk.path(FILE), e)
            return [CorruptionIncident(0, self._env.clock.time_ns(), 0)]  # This is damage too.
