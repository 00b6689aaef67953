"""The input of the health checks: everything that one poll has read from a cluster."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from dfs.admin.status import Answers
from dfs.cluster.map import ClusterMap
from dfs.daemon.datadir import PROGRAMS
from dfs.errors import DfsError
from dfs.monitor.mutes import Mutes
from dfs.monitor.report import BackupSummary, VolumeSummary

Finding = tuple[str, str, str]  # a code, the name of the affected thing, and what is wrong with it


class RunningDaemon(NamedTuple):
    """A daemon that has answered `node.status`. Older releases omit many fields."""

    number: int
    role: str
    node: str
    status: dict[str, Any]

    @property
    def program(self) -> str:
        """The role as operators know it."""
        return PROGRAMS[self.role]


@dataclass(slots=True)
class ClusterObservation:
    """What one poll has read."""

    time: float  # Unix time
    monotonic: float  # the same moment on the clock of the field `asked` in each answer
    map: ClusterMap
    answers: Answers
    status: dict[str, Any]  # `summarise(map, answers)`
    volumes: list[VolumeSummary] = field(default_factory=list)
    backups: list[BackupSummary] = field(default_factory=list)
    mutes: Mutes = field(default_factory=dict)
    lost_files: dict[str, int] = field(default_factory=dict)  # VOLUME:/PATH -> lost bytes
    lost_files_complete: bool = False
    failures: dict[str, DfsError] = field(default_factory=dict)  # by what could not be read

    def daemons(self) -> Iterator[RunningDaemon]:
        """The daemons that have answered, in the order of their numbers."""
        for (number, role), answer in sorted(self.answers.items()):
            if isinstance(answer, dict):
                yield RunningDaemon(number, role, self.map.name_of(number), answer)

    def lost_chunks(self) -> tuple[frozenset[bytes], int]:
        """Return the IDs of lost chunks, and their number. Servers list only the first IDs."""
        ids = frozenset(i for d in self.daemons() for i in d.status.get("lost_ids", ()))
        return ids, max([len(ids), *(d.status.get("lost", 0) for d in self.daemons())])
