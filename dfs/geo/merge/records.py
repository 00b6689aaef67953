"""The format of the *shared state*: the Merkle tree that sites exchange and converge on.

A key is `MAGIC | type | suffix`, and a value is a msgpack tuple that begins with its version.

    type      suffix                         value
    SEEN      actor                          (1, counter, site)    the version vector
    FAMILY    family ID                      (1, kind, btime, ((copy, version, facts), ...))
    ENTRY     parent ID, name, 0, file ID    (1,)                  an index of all names
    CONFLICT  the same                       (1,)                  an index of conflict names
    EXTENT    file ID, offset u64            as in a volume, so that GC finds the chunks

A *family* is a file or directory together with the conflict copies of its content. A file ID is
the family ID (an actor and a serial number) followed by the *copy* number, which is zero for the
original. IDs are the same at all sites, whereas inode numbers are local.

A *dot* is (actor, counter) and identifies one change. Content is a `ContentVersion`. Everything
else about a file is a set of `Fact` values, whose field is one of these:

    NAME + parent ID + name    no value
    MODE                       (permission bits, access ACL or None); with set-ID bits on a regular
                               file also the OWNER value and the dot of the content they are for
    OWNER                      (uid, gid)
    MTIME [+ dot]              ns; for a file, it overrides the mtime of the version with that dot
    XATTR + name               the attribute's bytes
    ABSORBED + file ID         no value; that file was united with this one
    KEPT                       no value; a user has renamed or linked the file, or has chosen it in
                               a conflict, so a deletion that has not seen this fact leaves the file
    DEFEATED                   the dot of a version that has lost a conflict about this file
    REVIVED                    (dots, ((site, counter), ...)); the file was deleted, and of its
                               versions up to these counters only those with the dots survived
"""

from collections.abc import Iterable
from typing import NamedTuple

from dfs.base.codec import pack, unpack
from dfs.volume import items

MAGIC = b"dfs-site"
SEEN_KEYS, FAMILY_KEYS, ENTRY_KEYS, CONFLICT_KEYS, EXTENT_KEYS = (
    MAGIC + bytes((kind,)) for kind in (1, 2, 3, 4, items.EXTENT)
)
PRESENT = pack((items.VERSION,))

ACTOR_SIZE, FAMILY_SIZE, ID_SIZE = 8, 13, 20
ORIGINAL = bytes(ID_SIZE - FAMILY_SIZE)
ROOT_ID = bytes(ID_SIZE)
NAME, MODE, OWNER, MTIME, XATTR, ABSORBED = b"n", b"m", b"o", b"t", b"x", b"a"
# COMPAT(0.3): That release takes these for ABSORBED facts of unknown files, and passes them on.
KEPT, DEFEATED, REVIVED = MARKS = ABSORBED + b"k", ABSORBED + b"d", ABSORBED + b"r"
CLOCK_SLACK = 60 * 10**9  # ns by which a time may be ahead before it counts as a future date
SET_ID = 0o6000

FileId = bytes
Dot = tuple[bytes, int]
Location = tuple[FileId, bytes]  # a directory, and a name in it


class ContentVersion(NamedTuple):
    """One version of the content of anything but a directory. The greater one wins a conflict."""

    rank: int  # the mtime, but no future date, and above the rank of the replaced version
    dot: Dot
    origin: bytes  # the copy number of the file that was written
    size: int
    mtime: int
    target: bytes = b""  # of a symbolic link
    rdev: int = 0


class Fact(NamedTuple):
    """A name or an attribute. Of concurrent facts with one field, the greatest applies."""

    field: bytes
    stamp: int  # the ctime of the change
    value: bytes
    dot: Dot


class SharedFile(NamedTuple):
    """One member of a family. Only a directory has no version."""

    version: ContentVersion | None
    facts: frozenset[Fact]

    @property
    def locations(self) -> list[Location]:
        """The file's names, in order."""
        return locations_in(self.facts)

    @property
    def keeps(self) -> set[Fact]:
        """The file's KEPT facts."""
        return {fact for fact in self.facts if fact.field == KEPT}

    def continues(self, version: ContentVersion, site: str) -> bool:
        """False if an earlier version, written at `site`, has lost a conflict or was deleted.

        The facts DEFEATED and REVIVED record this, because the versions alone do not show it. An
        inode that shows such a version and has no conflict copy to follow is replaced, not
        overwritten.
        """
        for fact in self.facts:
            if fact.field == DEFEATED and unpack(fact.value) == version.dot:
                return False
            if fact.field == REVIVED:
                dots, counters = unpack(fact.value)
                if version.dot not in dots and version.dot[1] <= dict(counters).get(site, 0):
                    return False
        return True

    def value(self, field: bytes) -> bytes | None:
        """The value that applies to a field, or None."""
        found = [fact for fact in self.facts if fact.field == field]
        value = max(found).value if found else None
        if field == MODE and value is not None and self.version is not None:
            mode, access_list, *meant_for = unpack(value)
            if meant_for and meant_for != [self.value(OWNER), self.version.dot]:
                mode &= ~SET_ID  # as a write or chown does on one machine
            return pack((mode, access_list))
        return value


class FileFamily(NamedTuple):
    """A file and its conflict copies, by copy number."""

    kind: int
    btime: int
    members: dict[bytes, SharedFile]

    def encode(self) -> bytes:
        """The canonical value of the FAMILY item."""
        members = [
            (copy, version and tuple(version), [tuple(fact) for fact in sorted(facts)])
            for copy, (version, facts) in sorted(self.members.items())
        ]
        return pack((items.VERSION, self.kind, self.btime, members))

    @classmethod
    def decode(cls, value: bytes | None) -> FileFamily:
        """Parse a FAMILY item; an absent one has no members. Raises `Corrupt`."""
        if value is None:
            return cls(0, 0, {})
        _, kind, btime, rows = items.decode(value, 4)
        members = {
            copy: SharedFile(
                version and ContentVersion(*version), frozenset(map(Fact._make, facts))
            )
            for copy, version, facts in rows
        }
        return cls(kind, btime, members)


class VersionVector(dict[bytes, tuple[int, str]]):
    """The changes that a state has seen: actor -> (its last counter, its site)."""

    def covers(self, dot: Dot) -> bool:
        """Whether the change was seen."""
        return dot[0] in self and self[dot[0]][0] >= dot[1]

    def includes(self, other: VersionVector) -> bool:
        """Whether all changes of `other` were seen."""
        return all(self.covers((actor, counter)) for actor, (counter, _) in other.items())

    def by_site(self) -> dict[str, int]:
        """The counter of each site's newest change, which is also its time in ns."""
        return {site: counter for counter, site in sorted(self.values())}


def name_field(location: Location) -> bytes:
    """The field of the fact that gives a file this name."""
    return NAME + location[0] + location[1]


def location_of(field: bytes) -> Location:
    """The inverse of `name_field`."""
    return field[1 : 1 + ID_SIZE], field[1 + ID_SIZE :]


def locations_in(facts: Iterable[Fact]) -> list[Location]:
    """The names among these facts, in order."""
    return sorted({location_of(fact.field) for fact in facts if fact.field[:1] == NAME})


def mtime_field(version: ContentVersion | None) -> bytes:
    """The field of an explicitly set mtime. A concurrent write makes it obsolete."""
    return MTIME if version is None else MTIME + pack(version.dot)
