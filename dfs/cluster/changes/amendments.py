"""Redirects a transition from A to B towards a new placement C; ../README.md says why that is safe.

The result is an ordinary transition, with `AmendmentMarks` for the data that may already be on B.

A placement is a `Table` with one *row* of replicas for each partition. During a transition,
`m.transition` has A and `m.tables` has B, at index 0 for metadata and 1 for chunks. `target` is C.
An old table of None means that nothing of that kind moves. Metadata is written to both A and B, and
is read from A in phase 1 and from B in phase 2. A *fenced* partition refuses requests that are
based on an earlier map.
"""

from collections.abc import Iterable
from dataclasses import replace
from typing import NamedTuple

from dfs.cluster.mapformat import MapContent
from dfs.cluster.node import StripeTable, Table, Transition, same_replicas
from dfs.cluster.tables import differing
from dfs.errors import ConfigError

Banned = tuple[tuple[int, bytes], ...]

# COMPAT(0.3): the marks are entries of `banned` under unused node numbers, so that older clients
# can read the map. An entry's ID is a tag and a u32.
_EPOCH, _EPOCH_TAG = -2, b"amended in: "
_SERVER, _SERVER_TAG = -3, b"interim on: "


class ChangeMustWait(ConfigError):
    """The change that is under way cannot be amended at the moment."""


class AmendmentMarks(NamedTuple):
    """What a transition must wait for because of the placements that it has abandoned."""

    epoch: int = 0  # in which the metadata was redirected; 0 once its journals are confirmed
    servers: frozenset[int] = frozenset()  # chunkservers with data that no new replica pulls

    @classmethod
    def read(cls, banned: Banned) -> AmendmentMarks:
        """The marks among a map's `banned` entries."""

        def values(kind: int) -> Iterable[int]:
            return (int.from_bytes(id_[-4:], "big") for number, id_ in banned if number == kind)

        return cls(max(values(_EPOCH), default=0), frozenset(values(_SERVER)))

    def written_to(self, banned: Banned) -> Banned:
        """`banned` with these marks instead of its own."""
        entries = [entry for entry in banned if entry[0] not in (_EPOCH, _SERVER)]
        entries += [(_SERVER, _SERVER_TAG + x.to_bytes(4, "big")) for x in self.servers]
        if self.epoch:
            entries.append((_EPOCH, _EPOCH_TAG + self.epoch.to_bytes(4, "big")))
        return tuple(sorted(entries))


class MetadataMove(NamedTuple):
    """The metadata side of the next map."""

    phase: int
    old: Table | None
    fenced: set[int]  # the partitions whose last change is the next epoch
    amended: int  # `AmendmentMarks.epoch`


class ChunkMove(NamedTuple):
    """The chunk side of the next map."""

    old: Table | None
    stripes: tuple[StripeTable, ...]
    fenced: set[int]
    interim: frozenset[int]  # `AmendmentMarks.servers`


def can_redirect_metadata(m: MapContent) -> bool:
    """False in phase 2, where a reader with an older map may still rely on the old replicas."""
    t = m.transition
    return not (t and t.metadata and t.phase == 2) or bool(AmendmentMarks.read(m.banned).epoch)


def move_metadata(m: MapContent, target: Table) -> MetadataMove:
    """Move the metadata from where it is read to `target`; raises `ChangeMustWait`."""
    t = m.transition or _STABLE
    present = m.tables[0]
    amended = AmendmentMarks.read(m.banned).epoch
    fenced = set(differing(present, target))
    if not fenced:  # The target stays the same, so any move keeps its progress.
        return MetadataMove(t.phase, t.metadata, fenced, amended)
    if t.metadata is None:  # No metadata is moving, so an ordinary move begins.
        return MetadataMove(1, present, fenced, 0)
    if not can_redirect_metadata(m):
        raise ChangeMustWait(
            "the metadata is in the last step of a move, which normally takes seconds: try again"
            " when `dfs cluster status` no longer shows phase 2"
        )
    fenced.update(differing(t.metadata, present))
    fenced.update(p for p, epoch in enumerate(m.changes[0]) if 0 < amended <= epoch)
    source = t.metadata if t.phase == 1 else present
    if differing(source, target):
        return MetadataMove(1, source, fenced, m.epoch + 1)
    # Phase 1 of a move has the same read and write sets as phase 2 of the opposite move.
    return MetadataMove(2, present, fenced, m.epoch + 1)


def move_chunks(
    m: MapContent, target: Table, stripes: tuple[StripeTable, ...], leaving: Iterable[int]
) -> ChunkMove:
    """Move the chunks to `target`, and the fragments to the rows of `stripes`.

    A row keeps its source, which has most of the data. If the source becomes the target again, it
    pulls the recent writes from the abandoned row instead.
    """
    t = m.transition or _STABLE
    present = m.tables[1]
    interim = set(AmendmentMarks.read(m.banned).servers)
    sources = []
    for a, b, c in zip(t.chunk or present, present, target, strict=True):
        sources.append(b if same_replicas(a, c) else a)
        if a != b:
            interim.update(x for x in b if x not in sources[-1] and x not in c)
    old = tuple(sources)
    pairs = list(zip(m.stripes, stripes, strict=True))
    stripes = tuple(_move_fragments(before, after, interim) for before, after in pairs)
    moving = set(differing(old, target)).union(*(table.changed() for table in stripes))
    redirected = target != present or any(before.rows != after.rows for before, after in pairs)
    if t.chunk is not None:
        # A server that was already leaving is included because its receivers start afresh.
        added = set(leaving).difference(() if redirected else t.leaving)
        interim.update(x.number for x in m.nodes if x.chunk_addr and x.number in added)
    return ChunkMove(
        old if moving else None, stripes, moving if redirected else set(), frozenset(interim)
    )


def _move_fragments(before: StripeTable, after: StripeTable, interim: set[int]) -> StripeTable:
    """Give each position of `after` its source, and add the abandoned homes to `interim`."""
    old = before.rows
    if before.old is not None:
        rows = zip(before.old, before.rows, after.rows, strict=True)
        homes = [list(zip(*versions, strict=True)) for versions in rows]
        old = tuple(tuple(b if a == c else a for a, b, c in row) for row in homes)
        # If all three homes differ, b is neither the source nor the target.
        interim.update(b for row in homes for a, b, c in row if a != b != c != a)
    return replace(after, old=None if old == after.rows else old)


_STABLE = Transition(2, None, None, ())  # stands in for a map without a transition
