"""The result of one poll of a cluster. All views of the cluster's health are made from it."""

import shlex
from dataclasses import dataclass, field
from enum import IntEnum, StrEnum

from dfs.admin.status_report import ClusterStatus
from dfs.base.formatting import printable
from dfs.base.ids import Redundancy, Scheme
from dfs.client.volumes.history_summary import HistorySummary
from dfs.monitor.health_json import (
    AdviceJson,
    CheckJson,
    HealthJson,
    MovementJson,
    VolumeHealthJson,
)

LOGGED = 10  # subjects in the line of an event


def as_ns(time: float) -> int:
    """Convert a Unix time to nanoseconds, the unit of all timestamps in JSON output."""
    return int(time * 1e9)


class Severity(IntEnum):
    """How bad a check is. The value is the exit status of `dfs health`."""

    OK = 0  # for information only
    WARNING = 1
    ERROR = 2


@dataclass(frozen=True, slots=True)
class Advice:
    """A command that remedies a check. Arguments in capitals, such as PATH, are placeholders."""

    action: str  # a stable name for the kind of command
    subject: str
    argv: tuple[str, ...]
    host: str = ""  # the machine on which to run it; "" for any
    when: str = ""  # a condition that only the operator can judge

    def __str__(self) -> str:
        notes = filter(None, (self.host and f"on {self.host}", self.when and f"if {self.when}"))
        return "  # ".join(filter(None, (shlex.join(self.argv), ", ".join(notes))))

    def as_json(self) -> AdviceJson:
        """The form that `--json` prints."""
        return {
            "action": self.action,
            "subject": self.subject,
            "argv": self.argv,
            "host": self.host,
            "when": self.when,
        }


@dataclass(frozen=True, slots=True)
class Check:
    """A raised health check. A report has at most one for each code."""

    code: str
    severity: Severity
    summary: str
    details: dict[str, str]  # the name of an affected node, volume or file -> what is wrong with it
    remedy: str
    since: float | None = None  # Unix time, if known
    muted_until: float | None = None  # Unix time; a muted check does not count towards the verdict
    commands: tuple[Advice, ...] = ()

    def as_json(self) -> CheckJson:
        """The form that `--json` prints."""
        return {
            "code": self.code,
            "severity": self.severity.name,
            "summary": self.summary,
            "details": dict(self.details),
            "remedy": self.remedy,
            "since": self.since and as_ns(self.since),
            "muted_until": self.muted_until and as_ns(self.muted_until),
            "commands": tuple(command.as_json() for command in self.commands),
            "subjects": [*self.details],
        }


@dataclass(frozen=True, slots=True)
class CheckEvent:
    """The beginning or the end of a check, for the subjects in `check.details`."""

    time: float  # Unix time
    began: bool
    check: Check

    def __str__(self) -> str:
        check = self.check
        parts = [f"{name} ({text})" if self.began else name for name, text in check.details.items()]
        more = f" and {len(parts) - LOGGED} more" if len(parts) > LOGGED else ""
        muted = ", muted" if check.muted_until else ""
        change = f"began ({check.severity.name}{muted})" if self.began else "ended"
        return printable(f"{check.code} {change}: {', '.join(parts[:LOGGED])}{more}")


@dataclass(frozen=True, slots=True)
class DataMovement:
    """The progress of a recovery or a rebalancing."""

    title: str
    done: int
    total: int
    unit: str  # plural
    eta: float | None  # seconds, if there is a measured rate

    def as_json(self) -> MovementJson:
        """The form that `--json` prints."""
        return {
            "title": self.title,
            "done": self.done,
            "total": self.total,
            "unit": self.unit,
            "eta": self.eta,
        }


@dataclass(frozen=True, slots=True)
class ClientActivity:
    """An open session of a volume. `commits` restarts when the volume gets a new leader."""

    session: int
    name: str  # chosen by the client; by default its program, process ID and host
    mode: str  # "ro", "rw" or "rwx" (exclusive)
    silent: float  # seconds since its last request
    has_lease: bool
    commits: int


@dataclass(frozen=True, slots=True)
class PeerState:
    """A link of a volume to a mirror, a source or another site."""

    name: str
    role: str  # of the peer: "mirror", "source" or "site"
    lag: float | None  # seconds, the larger of both directions; None if unknown
    error: str


@dataclass(frozen=True, slots=True)
class BackupSummary:
    """The state of one backup policy. Times are Unix times."""

    policy: str
    volume: str
    target: str  # "" if the policy only makes snapshots
    last_success: float | None
    late_at: float  # from this time on, the next backup counts as late
    error: str  # why the last run failed, or ""
    damage: str = ""  # what the last check has found in the stored backups


class VolumeCondition(StrEnum):
    """The states of a volume. The first one that applies is reported."""

    DAMAGED = "damaged"  # data of files or snapshots is lost
    UNAVAILABLE = "unavailable"  # some reads or writes fail now
    UNKNOWN = "unknown"  # there is no valid audit
    DEGRADED = "degraded"  # everything works, with less redundancy than intended
    HEALTHY = "healthy"


@dataclass(frozen=True, slots=True)
class VolumeHealth:
    """The state of a volume's data. None stands for unknown."""

    state: VolumeCondition = VolumeCondition.UNKNOWN
    readable: bool | None = None  # all of its current files
    writable: bool | None = None
    reasons: tuple[str, ...] = ()
    damaged_snapshots: tuple[str, ...] = ()
    damaged_history: int = 0  # other restore points that have lost data

    def as_json(self, name: str) -> VolumeHealthJson:
        """The form that `--json` prints."""
        return {
            "name": name,
            "state": self.state,
            "readable": self.readable,
            "writable": self.writable,
            "reasons": self.reasons,
            "damaged_snapshots": self.damaged_snapshots,
            "damaged_history": self.damaged_history,
        }


@dataclass(slots=True)
class VolumeSummary:
    """A volume. Sizes are None while they are unknown, and a quota of 0 is unlimited."""

    name: str
    id: str
    state: str = "created"
    encrypted: bool = False
    bytes: int | None = None
    inodes: int | None = None
    quota_bytes: int = 0
    quota_inodes: int = 0
    copies: int = 0
    erasure: str | None = None  # a scheme such as "4+2"; `copies` is then m+1, which is as safe
    seq: int = 0  # the number of journal entries
    leader: str = ""
    snapshots: int = 0
    clients: list[ClientActivity] = field(default_factory=list)
    peers: list[PeerState] = field(default_factory=list)
    paused: bool = False  # the replication to and from `peers`
    conflicts: int = 0
    backups: list[BackupSummary] = field(default_factory=list)
    site_actors: int = 0  # items in the version vector of a site
    invalid_settings: list[str] = field(default_factory=list)  # each with its remedy
    health: VolumeHealth = field(default_factory=VolumeHealth)
    held_bytes: int | None = None  # what its quota counts; `bytes` is the sum of the file sizes
    history: HistorySummary | None = None  # as of the last GC cycle
    lacks_budget: bool = False  # It keeps history, and has no budget setting, not even `none`.
    claim: str = ""  # the claim for which the CSI driver has made it, until the driver deletes it
    left_behind: bool = False  # The CSI driver has deleted it, and no snapshot needs it.
    block: str = ""  # the type of a block volume
    silent_writer: str = ""  # the name of an exclusive session whose client is out of contact

    @property
    def counted_bytes(self) -> int:
        """`held_bytes`, or the sizes of the files if those are unknown."""
        return (self.bytes or 0) if self.held_bytes is None else self.held_bytes

    @property
    def redundancy(self) -> Redundancy:
        """The redundancy class of new data."""
        return Scheme.parse(self.erasure).redundancy() if self.erasure else self.copies


@dataclass(frozen=True, slots=True)
class ClusterReport:
    """What one poll has found."""

    time: float  # Unix time
    status: ClusterStatus  # nodes and disks
    checks: list[Check]  # the most severe first
    movements: list[DataMovement]
    volumes: list[VolumeSummary]  # by name; without a quorum, the last known state
    mutes: dict[tuple[str, str], float] = field(default_factory=dict)  # see `mutes.py`
    volumes_known: bool = True  # false if this poll could not list them

    def health_as_json(self) -> HealthJson:
        """The form that `dfs health --json` prints."""
        return {
            "verdict": self.verdict.name,
            "checks": [check.as_json() for check in self.checks],
            "volumes": [v.health.as_json(v.name) for v in self.volumes if v.state == "created"],
            "movements": [movement.as_json() for movement in self.movements],
            "mutes": [
                {"code": code, "subject": subject or None, "until": as_ns(until)}
                for (code, subject), until in sorted(self.mutes.items())
            ],
        }

    @property
    def verdict(self) -> Severity:
        """The highest severity of the checks that are not muted."""
        return max((c.severity for c in self.checks if c.muted_until is None), default=Severity.OK)
