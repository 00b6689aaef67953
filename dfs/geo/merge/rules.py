"""The merge rules for one family, as pure functions.

`join` applies the one rule that decides about existence: a version or fact stays if both sides have
it, or if the other side has not seen it. `restore_kept` makes the only exception, for a file that a
user has chosen to keep. `resolve` then turns what is left into files again. What
`resolve` adds gets a new dot, like any local change. It never gives content a new dot, so content
that its author has replaced disappears everywhere, even as a conflict copy.

A *family* is a file with its conflict copies, and `copy` is the number of one member. A *version*
is a file's content, and a *fact* is a name or an attribute. Each has a *dot*, (actor, counter),
which identifies the change that made it. A side has *seen* the dots that its version vector covers.
`records.py` has the details.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from dfs.base.codec import pack, unpack
from dfs.base.hashing import digest
from dfs.client.volumes.site_names import conflict_name
from dfs.geo.merge.records import (
    DEFEATED,
    MODE,
    MTIME,
    NAME,
    ORIGINAL,
    OWNER,
    REVIVED,
    ROOT_ID,
    XATTR,
    ContentVersion,
    Fact,
    FileFamily,
    Location,
    SharedFile,
    VersionVector,
    locations_in,
    mtime_field,
    name_field,
)
from dfs.geo.merge.state import SiteActor
from dfs.volume.items import DIR

# The facts of the file that had a version before the merge. None stands for a directory.
FormerFacts = Mapping[ContentVersion | None, frozenset[Fact]]


@dataclass(slots=True)
class JoinedFamily:
    """A family whose members may have several versions or none, and may lack names."""

    kind: int
    btime: int
    versions: dict[ContentVersion, bytes] = field(default_factory=dict)  # -> copy number
    facts: defaultdict[bytes, set[Fact]] = field(default_factory=lambda: defaultdict(set))
    maybe_deleted: set[bytes] = field(default_factory=set)  # copy numbers that one side lacks

    @classmethod
    def of(cls, family: FileFamily) -> JoinedFamily:
        """An editable form of a family."""
        joined = cls(family.kind, family.btime)
        for copy, file in family.members.items():
            joined.facts[copy] = set(file.facts)
            if file.version is not None:
                joined.versions[file.version] = copy
        return joined

    def rivals(self) -> list[list[ContentVersion]]:
        """For each member that has several versions, those versions with the winner first."""
        found = defaultdict(list)
        for version in sorted(self.versions, key=self._precedence, reverse=True):
            found[self.versions[version]].append(version)
        return [versions for versions in found.values() if len(versions) > 1]

    def _precedence(self, version: ContentVersion) -> tuple[bool, ContentVersion]:
        return self.versions[version] != version.origin, version  # A version moves only once.


def survivors[Dotted: (Fact, ContentVersion)](
    ours: Collection[Dotted],
    theirs: Collection[Dotted],
    our_vector: VersionVector,
    their_vector: VersionVector,
) -> set[Dotted]:
    """What both sides have, and what one side has and the other has not seen."""
    kept = {each for each in ours if each in theirs or not their_vector.covers(each.dot)}
    return kept | {each for each in theirs if not our_vector.covers(each.dot)}


def join(
    our_family: FileFamily,
    their_family: FileFamily,
    our_vector: VersionVector,
    their_vector: VersionVector,
) -> JoinedFamily:
    """Combine two sites' records of a family. The result does not depend on which is local."""
    ours = JoinedFamily.of(our_family)
    theirs = JoinedFamily.of(their_family)
    # These are the kind and the btime. Both are 0 on a side that lacks the family.
    joined = JoinedFamily(*max(our_family[:2], their_family[:2]))
    for version in survivors(ours.versions, theirs.versions, our_vector, their_vector):
        # A version that has lost a conflict at either site remains a conflict copy.
        copies = {side.versions.get(version, version.origin) for side in (ours, theirs)}
        joined.versions[version] = max(copies - {version.origin}, default=version.origin)
    for copy in ours.facts.keys() | theirs.facts.keys():
        both = ours.facts[copy], theirs.facts[copy]
        joined.facts[copy] = survivors(*both, our_vector, their_vector)
        # A side that lacks the member may have deleted it, if that side has changes that the other
        # has not seen.
        lacking, other = (their_vector, our_vector) if both[0] else (our_vector, their_vector)
        if not all(both) and not other.includes(lacking):
            joined.maybe_deleted.add(copy)
    return joined


def restore_kept(joined: JoinedFamily, sides: Collection[FileFamily], actor: SiteActor) -> None:
    """Give a deleted file its version back if one of its names and a KEPT fact have survived.

    The version keeps its dot, so a later write or deletion replaces it without a conflict.

    A new dot for a renamed version would be simpler, but it would conflict with every concurrent
    write. The names that a repair gives are no choice of a user, and keep nothing alive.
    """
    for copy, facts in sorted(joined.facts.items(), reverse=True):  # A copy remains a copy.
        if copy in joined.versions.values() or not (names := locations_in(facts)):
            continue
        files = (side.members[copy] for side in sides if copy in side.members)
        if versions := [file.version for file in files if file.version and file.keeps & facts]:
            holder = joined.versions.setdefault(max(versions), copy)
            if holder != copy:  # The version has become a conflict copy, so the names follow it.
                joined.facts[holder] |= {new_name(name, actor) for name in names}


def note_revivals(joined: JoinedFamily, actor: SiteActor) -> None:
    """Add a REVIVED fact to each file that has survived a deletion."""
    for copy in sorted({*joined.versions.values()}):
        facts = joined.facts[copy]
        fields = {fact.field for fact in facts}
        # A deletion removes the attributes, unless an earlier revival has given them new dots.
        if not {MODE, OWNER} <= fields or (REVIVED in fields and copy in joined.maybe_deleted):
            dots = sorted(version.dot for version in joined.versions)
            value = pack((dots, sorted(actor.seen.by_site().items())))
            facts -= {fact for fact in facts if fact.field == REVIVED}
            facts.add(Fact(REVIVED, 0, value, actor.new_dot()))


def note_defeat(facts: set[Fact], loser: ContentVersion, actor: SiteActor) -> None:
    """Add a DEFEATED fact, in place of those for earlier versions from the same site."""
    author, counter = loser.dot
    for fact in [f for f in facts if f.field == DEFEATED and f.stamp <= counter]:
        # `seen` maps an actor to (counter, site), so this compares the sites.
        if actor.seen[unpack(fact.value)[0]][1] == actor.seen[author][1]:
            facts.remove(fact)
    facts.add(Fact(DEFEATED, counter, pack(loser.dot), actor.new_dot()))


def resolve(
    family_id: bytes, joined: JoinedFamily, former: FormerFacts, actor: SiteActor
) -> FileFamily:
    """Give each version a file of its own, and each file a name and attributes."""
    family = FileFamily(joined.kind, joined.btime, {})
    if joined.kind == DIR:
        facts = joined.facts[ORIGINAL]
        if family_id + ORIGINAL != ROOT_ID:
            facts = _resolve_directory(facts, former[None], actor)
        if facts:
            family.members[ORIGINAL] = SharedFile(None, frozenset(facts))
        return family
    while rivals := joined.rivals():
        for loser in rivals[0][1:]:
            copy = copy_number(loser)
            parent, name = min(
                locations_in(joined.facts[loser.origin]) or locations_in(former[loser])
            )
            name = conflict_name(name, actor.seen[loser.dot[0]][1], family_id + copy)
            note_defeat(joined.facts[joined.versions[loser]], loser, actor)
            joined.versions[loser] = copy
            joined.facts[copy].add(new_name((parent, name), actor))
    for version, copy in sorted(joined.versions.items()):
        facts = with_attributes(joined.facts[copy], former[version], actor)
        if not locations_in(facts):  # It was written here and deleted there, or lost each name.
            facts.add(new_name(locations_in(former[version])[0], actor))
        current = mtime_field(version)
        kept = (fact for fact in facts if fact.field[:1] != MTIME or fact.field == current)
        family.members[copy] = SharedFile(version, frozenset(kept))
    return family


def _resolve_directory(facts: set[Fact], former: frozenset[Fact], actor: SiteActor) -> set[Fact]:
    """A directory exists while it has a name. Of several names, the smallest wins."""
    if not (locations := locations_in(facts)):
        return set()
    if len(locations) > 1:  # Another site may be dropping the winner's dot in favour of a third.
        facts = {f for f in facts if f.field[:1] != NAME} | {new_name(locations[0], actor)}
    facts = with_attributes(facts, former, actor)
    return facts | inherited(facts, former, (MTIME,), actor)  # It has no version with an mtime.


def with_attributes(facts: set[Fact], former: Iterable[Fact], actor: SiteActor) -> set[Fact]:
    """`facts`, and the former attributes if a deletion has removed them."""
    if {MODE, OWNER} <= {fact.field for fact in facts}:
        return facts
    return facts | inherited(facts, former, (MODE, OWNER, MTIME, XATTR), actor)


def inherited(
    facts: Iterable[Fact], other: Iterable[Fact], kinds: Collection[bytes], actor: SiteActor
) -> set[Fact]:
    """New facts for the fields of these kinds that only `other` has."""
    fields = {fact.field for fact in facts}
    lacking = {f.field: f for f in sorted(other) if f.field[:1] in kinds and f.field not in fields}
    return {fact._replace(dot=actor.new_dot()) for fact in lacking.values()}


def new_name(location: Location, actor: SiteActor) -> Fact:
    """A new fact that gives a file this name."""
    return Fact(name_field(location), 0, b"", actor.new_dot())


def copy_number(version: ContentVersion) -> bytes:
    """The member that a losing version becomes, at every site."""
    return digest(pack(version.dot))[: len(ORIGINAL)]
