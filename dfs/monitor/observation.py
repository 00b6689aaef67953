"""The input of the health checks: everything that one poll has read from a cluster."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from dfs.admin.nodes import TimedStatus
from dfs.admin.status import Answers, availability
from dfs.admin.status_report import ClusterStatus
from dfs.client.session.naming import SessionNameParts
from dfs.cluster.address import is_nowhere
from dfs.cluster.availability import Availability, DaemonKey
from dfs.cluster.map import METADATA, ClusterMap
from dfs.daemon.datadir import PROGRAMS
from dfs.errors import DfsError
from dfs.monitor.mutes import Mutes
from dfs.monitor.report import BackupSummary, VolumeSummary
from dfs.volume.retention import EarlyExpiryRecord

Finding = tuple[str, str, str]  # a code, the name of the affected thing, and what is wrong with it
PARTITION_AFTER = 10.0  # seconds without direct contact until a link counts as cut


class RunningDaemon(NamedTuple):
    """A daemon that has answered `node.status`. Older releases omit many fields."""

    number: int
    role: str
    node: str
    status: TimedStatus

    @property
    def program(self) -> str:
        """The role as operators know it."""
        return PROGRAMS[self.role]

    @property
    def waiting_partitions(self) -> int:
        """How many partitions it refuses until it has compared them with their other replicas."""
        return int(self.status.get("sync", {}).get("waiting_partitions", 0))


class AuditResult(NamedTuple):
    """The result of a volume's audit. A change of the fields needs a new `loss_audit.FORMAT`."""

    basis: bytes = b""
    time: float = 0.0  # Unix time of its start
    seconds: float = 0.0
    lost: tuple[bytes, ...] = ()  # some IDs, beginning with the chunks of current files
    lost_chunks: int = 0  # of current files
    lost_tree: bool = False  # a node of the current tree
    damaged_snapshots: tuple[str, ...] = ()
    damaged_history: int = 0
    files_away: bool = False  # some of their data is at best on the daemons in `awaited`
    snapshots_away: tuple[str, ...] = ()
    awaited: tuple[DaemonKey, ...] = ()
    short: bool = False  # this and the rest are as in `VolumeCensus`
    exposed: bool = False
    lacking: tuple[tuple[DaemonKey, int], ...] = ()

    @property
    def lost_in_files(self) -> tuple[bytes, ...]:
        """The known IDs of the chunks that current files have lost."""
        return self.lost[: self.lost_chunks]

    @property
    def damaged(self) -> bool:
        """Whether files or snapshots have lost data."""
        return bool(self.lost_chunks or self.lost_tree or self.damaged_snapshots)

    @property
    def clean(self) -> bool:
        """Whether everything has all its copies."""
        return not (self.lost or self.awaited or self.short)


@dataclass(slots=True)
class ClusterObservation:
    """What one poll has read."""

    time: float  # Unix time
    monotonic: float  # the same moment on the clock of the field `asked` in each answer
    map: ClusterMap
    answers: Answers
    status: ClusterStatus  # `summarise(map, answers)`
    volumes: list[VolumeSummary] = field(default_factory=list)
    backups: list[BackupSummary] = field(default_factory=list)
    mutes: Mutes = field(default_factory=dict)
    lost_files: dict[str, int] = field(default_factory=dict)  # VOLUME:/PATH -> lost bytes
    lost_files_complete: bool = False
    failures: dict[str, DfsError] = field(default_factory=dict)  # by what could not be read
    audits: dict[str, AuditResult] = field(default_factory=dict)  # by volume ID
    unaudited: dict[str, str] = field(default_factory=dict)  # volume ID -> the reason
    uses_systemd: bool = False  # known to run the daemons, even if they have local addresses
    directories: list[Finding] = field(default_factory=list)  # see `directory_checks`
    # (volume, session name), for a user who cannot list `volumes`
    granted_sessions: list[tuple[str, SessionNameParts]] = field(default_factory=list)
    expired_early: dict[str, EarlyExpiryRecord] = field(default_factory=dict)  # by volume
    rotating_users: list[str] = field(default_factory=list)
    gc_paused_since: int = 0  # ns; 0 if garbage collection is not paused

    def availability(self) -> Availability:
        """The model of what the daemons that work can do."""
        return availability(self.map, self.answers)

    def serving(self) -> Iterator[RunningDaemon]:
        """The daemons that have answered, except those that still hold back other requests."""
        return (
            d for d in self.daemons() if "DAEMON_STARTING" not in dict(d.status.get("problems", ()))
        )

    def disk_path(self, number: int, role: str) -> str:
        """The data directory of a daemon, even if it is down; "" if that is unknown."""
        (node,) = (node for node in self.status["nodes"] if node["number"] == number)
        return str(node["roles"][PROGRAMS[role]].get("disk_path", ""))

    def lacking(self) -> Counter[DaemonKey]:
        """Roughly how many copies each working daemon lacks, according to the audits."""
        return sum((Counter(dict(audit.lacking)) for audit in self.audits.values()), Counter())

    def awaited_by(self, daemon: RunningDaemon) -> list[int]:
        """The nodes that do not work, and that the daemon's waiting partitions may need."""
        if not daemon.waiting_partitions:
            return []
        m = self.map
        partitions = m.written_to(METADATA, daemon.number)
        peers = {peer for p in partitions for row in m.write_sets(METADATA, p) for peer in row}
        down = peers - self.availability().nodes(METADATA) - {daemon.number}
        return sorted(peer for peer in down if not is_nowhere(m.address(METADATA, peer)))

    def cut_links(self) -> Iterator[tuple[RunningDaemon, RunningDaemon]]:
        """The pairs of daemons that have answered, of which the first cannot reach the second."""
        # The others need a moment to notice that a daemon has started, or no longer hangs.
        settled = {
            (d.number, d.role): d
            for d in self.daemons()
            if d.status.get("awake", 0) > PARTITION_AFTER and not d.status.get("unhealthy")
        }
        for daemon in settled.values():
            for number, role, status, seconds in daemon.status.get("unreachable", ()):
                if (number, role) in settled and (status == "dead" or seconds > PARTITION_AFTER):
                    yield daemon, settled[number, role]
            for number, role, seconds in daemon.status.get("cut_links", ()):
                if (number, role) in settled and seconds > PARTITION_AFTER:
                    yield daemon, settled[number, role]

    def daemons(self) -> Iterator[RunningDaemon]:
        """The daemons that have answered, in the order of their numbers."""
        for (number, role), answer in sorted(self.answers.items()):
            if isinstance(answer, dict):
                yield RunningDaemon(number, role, self.map.name_of(number), answer)

    def unlisted_chunks(self) -> int:
        """Count the IDs that the lists of lost chunks leave out. Some may count several times."""
        statuses = (daemon.status for daemon in self.daemons())
        by_servers = sum(s.get("lost", 0) - len(s.get("lost_ids", ())) for s in statuses)
        return by_servers + sum(a.lost_chunks - len(a.lost_in_files) for a in self.audits.values())

    def has_unnamed_loss(self, volume: VolumeSummary) -> bool:
        """Whether the volume's audit found lost chunks, but no file with a name uses any.

        A deleted file remains while a client may have it open, even if that client has died.
        """
        audit = self.audits.get(volume.id)
        if audit is None or not audit.lost_chunks or not self.lost_files_complete:
            return False
        return not any(path.startswith(f"{volume.name}:") for path in self.lost_files)

    def lost_chunks(self) -> tuple[frozenset[bytes], int]:
        """Return the IDs of lost chunks, and their number. Servers list only the first IDs."""
        ids = frozenset(i for d in self.daemons() for i in d.status.get("lost_ids", ()))
        ids = ids.union(*(audit.lost_in_files for audit in self.audits.values()))
        audited = (audit.lost_chunks for audit in self.audits.values())
        return ids, max([len(ids), *audited, *(d.status.get("lost", 0) for d in self.daemons())])
