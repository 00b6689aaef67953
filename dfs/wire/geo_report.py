"""The report that a geo-replication worker publishes for each of its volumes.

It is both the offer that peers fetch and the status that operators see. Its times are readings of
`Clock.elapsed_ns`, which a reader converts to its own clock, so no lag depends on wall clocks. The
conversion only makes a time earlier.
"""

from dataclasses import dataclass, field, fields
from typing import Any, NamedTuple

from dfs.errors import WrongVersion

FORMAT = 1
IN_USE_KEY = b"geo"  # a key in the cluster's KV namespace, present while any volume has links
SESSION_NAME = "geo-replication"  # of the worker's sessions
# What the other end of a link is.
SITE, MIRROR, SOURCE = "site", "mirror", "source"
OPPOSITE = {SITE: SITE, MIRROR: SOURCE, SOURCE: MIRROR}


class SiteProgress(NamedTuple):
    """What one site or mirror has said about itself at the time `at`. Peers pass it on."""

    at: int
    links: dict[str, str]  # name -> role
    has: dict[str, int]  # name -> a time before which it has all that was committed there

    def shifted(self, by: int) -> "SiteProgress":
        """The same on a clock that is ahead by so many ns."""
        return SiteProgress(self.at + by, self.links, {n: at + by for n, at in self.has.items()})


@dataclass(slots=True)
class GeoReport:
    """The state of one volume at one site or mirror. Dicts are keyed by the names of sites."""

    site: str
    revision: int = 0  # of the configuration that the worker runs with
    group: str = ""
    paused: bool = False
    policy: tuple[int, tuple[tuple[str, str], ...]] = (0, ())
    shared: bytes = b""  # the root of the shared state
    checkpoint: bytes = b""  # the root that mirrors copy
    checkpoint_time: int = 0  # wall clock, ns
    lineage: tuple[tuple[str, int], ...] = ()  # (worker, number of its checkpoints), oldest first
    progress: dict[str, SiteProgress] = field(default_factory=dict)
    conflicts: int = 0
    pending: int = 0  # files whose merged changes the volume lacks
    errors: dict[str, str] = field(default_factory=dict)  # of links, and of this site
    fetched_bytes: dict[str, int] = field(default_factory=dict)
    newest: dict[str, int] = field(default_factory=dict)  # the wall clock of the last change
    actors: int = 0  # items in the version vector

    @property
    def own(self) -> SiteProgress:
        """The progress of this site."""
        return self.progress[self.site]

    def reached(self, origin: str, target: str) -> int | None:
        """The time before which `target` has all changes of `origin`, if that is known."""
        return self.progress[target].has.get(origin) if target in self.progress else None

    def lag(self, origin: str, target: str, now: int) -> float | None:
        """The age of `reached`, in seconds."""
        at = self.reached(origin, target)
        return None if at is None else max(0, now - at) / 1e9

    def roles(self) -> dict[str, str]:
        """All sites and mirrors that links lead to, directly or through others."""
        found = {}
        names = [self.site]
        for name in names:
            for other, role in self.progress[name].links.items() if name in self.progress else ():
                if other not in names:
                    names.append(other)
                    found[other] = role
        return found

    def encode(self) -> dict[str, Any]:
        """The form for `geo.report`."""
        return {"format": FORMAT} | {f.name: getattr(self, f.name) for f in fields(self)}

    @classmethod
    def decode(cls, value: dict[str, Any], shift: int = 0) -> "GeoReport":
        """Parse a report from a clock that is behind by `shift` ns; raises `WrongVersion`."""
        if value.get("format") != FORMAT:
            raise WrongVersion(
                f"the other side replicates in format {value.get('format')}, and this release in"
                f" format {FORMAT}: upgrade the older one"
            )
        value = {"actors": 0} | value  # COMPAT(0.3): its reports lack the field.
        report = cls(**{f.name: value[f.name] for f in fields(cls)})
        report.progress = {
            n: SiteProgress(*row).shifted(shift) for n, row in report.progress.items()
        }
        return report
