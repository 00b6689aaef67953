"""The deletions that a site takes over ahead of a merge, to make room for its chunks.

A file that a peer lacks although it has seen all of the file's dots is deleted there. Dropping it
here adds no dot and leaves the version vector alone, so the later merge has the same result.

A file stays until that merge if the peer has another file under one of its names. It was then
replaced or united, and programs rely on that name never being vacant.
"""

from collections.abc import Sequence
from typing import NamedTuple

from dfs.geo.merge import rules
from dfs.geo.merge.merger import StateMerger
from dfs.geo.merge.records import FAMILY_KEYS, FileFamily, VersionVector
from dfs.geo.merge.state import SharedState
from dfs.geo.trees import TreeReader
from dfs.volume.items import REG

MAX_FILES = 100_000  # at a time, which bounds the memory
_ABSENT = FileFamily.decode(None)


class PeerDeletions(NamedTuple):
    """Families that a peer lacks, and the changes that it had seen then."""

    families: Sequence[bytes]
    seen: VersionVector


async def find_deletions(
    own_trees: TreeReader, own_root: bytes, peer_trees: TreeReader, peer_root: bytes
) -> PeerDeletions:
    """Compare two shared states. This reads the peer, and so must not run in a cycle."""
    theirs = SharedState(peer_trees.open(peer_root))
    seen = await theirs.vector()
    families: list[bytes] = []
    rows = own_trees.differences(own_root, peer_root, FAMILY_KEYS, peer_trees)
    async for key, our_value, their_value in rows:
        if not key.startswith(FAMILY_KEYS) or len(families) == MAX_FILES:
            break
        family = FileFamily.decode(our_value)
        if their_value is None and _is_deleted(family, seen):
            names = (name for file in family.members.values() for name in file.locations)
            if not any([await theirs.files_at(name) for name in names]):
                families.append(key[len(FAMILY_KEYS) :])
    return PeerDeletions(families, seen)


def _is_deleted(family: FileFamily, seen: VersionVector) -> bool:
    """Whether a peer that lacks this family has deleted all of it."""
    files = family.members.values()
    dots = [fact.dot for file in files for fact in file.facts]
    dots += [file.version.dot for file in files if file.version]
    return family.kind == REG and all(map(seen.covers, dots))


async def drop_deleted(deletions: PeerDeletions, merger: StateMerger) -> None:
    """Remove those of the families that this site has not changed since they were found."""
    state = merger.state
    for family_id in deletions.families:
        family = await state.family(family_id)
        if _is_deleted(family, deletions.seen):
            nothing = rules.JoinedFamily(family.kind, family.btime)
            await merger.add(family_id, nothing, family, _ABSENT, state.content)
