"""What the user of one volume has written, and when. Times are ns of the wall clock."""

from dataclasses import dataclass, field
from math import inf

SECOND = 10**9
MINUTE = 60 * SECOND
HOUR = 60 * MINUTE
DAY = 24 * HOUR
FILE_SIZE = 256 << 10

Files = dict[str, int]  # name -> checksum of the content


@dataclass(slots=True)
class VolumeVersion:
    """A state of a volume. Its period includes the calls that began and ended it."""

    files: Files
    start: int
    end: float = inf


@dataclass(slots=True)
class VolumeDiary:
    """The settings that a user chose for a volume, and all the states that it has had."""

    name: str
    file_count: int
    budget: int | str = "auto"
    minimum: int = 0
    is_quiet: bool = False  # Its changes always fit into its budget, and into the disk.
    versions: list[VolumeVersion] = field(default_factory=list)
    snapshots: dict[str, Files] = field(default_factory=dict)
    origin: Files = field(default_factory=dict)  # what a clone and its source began to share

    @property
    def names(self) -> list[str]:
        return [f"file{number}" for number in range(self.file_count)]

    @property
    def files(self) -> Files:
        return self.versions[-1].files if self.versions else {}

    def record(self, files: Files, began: int, ended: int) -> None:
        """Add the state after a call that ran from `began` to `ended`."""
        if self.versions:
            self.versions[-1].end = ended
        self.versions.append(VolumeVersion(files, began))

    def during(self, start: int, end: int) -> list[VolumeVersion]:
        """The states that the volume may have had in a period."""
        return [x for x in self.versions if x.end >= start and x.start <= end]
