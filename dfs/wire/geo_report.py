"""The report that a geo-replication worker publishes for each of its volumes.

It is both the offer that peers fetch and the status that operators see. Its times are readings of
`Clock.elapsed_ns`, which a reader converts to its own clock, so no lag depends on wall clocks. The
conversion only makes a time earlier.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple, NotRequired, TypedDict

from dfs.errors import WrongVersion
from dfs.volume.records.session_kinds import WorkerName

FORMAT = 1
IN_USE_KEY = b"geo"  # a key in the cluster's KV namespace, present while any volume has links
SESSION_NAME: str = WorkerName.GEO  # of the worker's sessions
# What the other end of a link is.
SITE, MIRROR, SOURCE = "site", "mirror", "source"
OPPOSITE = {SITE: SITE, MIRROR: SOURCE, SOURCE: MIRROR}
# Marks an error that came from a peer. It is not passed on, or two peers would echo it.
FROM_PEER = "it reports: "
PEER_PAUSED = f"{FROM_PEER}replication is paused"


class SiteProgress(NamedTuple):
    """What one site or mirror has said about itself at the time `at`. Peers pass it on."""

    at: int
    links: dict[str, str]  # name -> role
    has: dict[str, int]  # name -> a time before which all that was committed there has arrived

    def shifted(self, by: int) -> SiteProgress:
        """The same on a clock that is ahead by so many ns."""
        return SiteProgress(
            self.at + by, links=self.links, has={n: at + by for n, at in self.has.items()}
        )


class EncodedGeoReport(TypedDict):
    """A `GeoReport` on the wire."""

    format: int
    site: str
    revision: int
    group: str
    paused: bool
    policy: tuple[int, tuple[tuple[str, str], ...]]
    shared: bytes
    checkpoint: bytes
    checkpoint_time: int
    lineage: tuple[tuple[str, int], ...]
    progress: Mapping[str, tuple[int, dict[str, str], dict[str, int]]]
    conflicts: int
    pending: int
    errors: dict[str, str]
    fetched_bytes: dict[str, int]
    newest: dict[str, int]
    actors: NotRequired[int]  # COMPAT(0.3)
    upgraded: NotRequired[tuple[str, ...]]  # COMPAT(0.5)
    unreachable: NotRequired[tuple[str, ...]]  # COMPAT(0.6): any link with an error may be one
    awaits: NotRequired[bool]  # COMPAT(0.6)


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
    # The sites and mirrors whose clusters are known to accept format 6. Peers pass the names on.
    upgraded: frozenset[str] = frozenset()
    # The peers that gave no acceptable report in the last attempt. A failed fetch does not count.
    unreachable: frozenset[str] = frozenset()
    awaits: bool = False  # whether the shared state may have versions whose chunks are yet to come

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

    def learn_upgrades(self, offer: GeoReport) -> None:
        """Take over what a peer knows about `upgraded`, after its progress.

        A cluster never switches back, but another one can take its name. A linked peer is therefore
        believed only about itself and about those to which this site has no link.
        """
        hearsay = offer.upgraded - {self.site, *self.own.links}
        known = (self.upgraded - {offer.site}) | (offer.upgraded & {offer.site}) | hearsay
        self.upgraded = known & {self.site, *self.roles()}

    @property
    def all_upgraded(self) -> bool:
        """Whether every cluster that the volume's chunks can reach is known to accept format 6."""
        return bool(self.progress) and self.upgraded >= {self.site, *self.roles()}

    def encode(self) -> EncodedGeoReport:
        """The form for `geo.report`."""
        return {
            "format": FORMAT,
            "site": self.site,
            "revision": self.revision,
            "group": self.group,
            "paused": self.paused,
            "policy": self.policy,
            "shared": self.shared,
            "checkpoint": self.checkpoint,
            "checkpoint_time": self.checkpoint_time,
            "lineage": self.lineage,
            "progress": self.progress,
            "conflicts": self.conflicts,
            "pending": self.pending,
            "errors": self.errors,
            "fetched_bytes": self.fetched_bytes,
            "newest": self.newest,
            "actors": self.actors,
            "upgraded": tuple(sorted(self.upgraded)),
            "unreachable": tuple(sorted(self.unreachable)),
            "awaits": self.awaits,
        }

    @classmethod
    def decode(cls, value: EncodedGeoReport, shift: int = 0) -> GeoReport:
        """Parse a report from a clock that is behind by `shift` ns; raises `WrongVersion`."""
        if value.get("format") != FORMAT:
            raise WrongVersion(
                f"the other side replicates in format {value.get('format')}, and this release in"
                f" format {FORMAT}: upgrade the older one"
            )
        return cls(
            site=value["site"],
            revision=value["revision"],
            group=value["group"],
            paused=value["paused"],
            policy=value["policy"],
            shared=value["shared"],
            checkpoint=value["checkpoint"],
            checkpoint_time=value["checkpoint_time"],
            lineage=value["lineage"],
            progress={n: SiteProgress(*row).shifted(shift) for n, row in value["progress"].items()},
            conflicts=value["conflicts"],
            pending=value["pending"],
            errors=value["errors"],
            fetched_bytes=value["fetched_bytes"],
            newest=value["newest"],
            actors=value.get("actors", 0),
            upgraded=frozenset(value.get("upgraded", ())),
            unreachable=frozenset(value.get("unreachable", value["errors"])),
            awaits=value.get("awaits", False),
        )
