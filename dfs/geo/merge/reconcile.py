"""Decides whether two concurrent versions can become one: by equal content, or by the policy."""

import logging
from typing import NamedTuple

from dfs.errors import NotFound
from dfs.geo.merge.content import AwaitedCheck, PlainChunks, StoredContent, store_content
from dfs.geo.merge.discarded import DiscardedVersions
from dfs.geo.merge.records import CLOCK_SLACK, ContentVersion, Fact, SharedFile
from dfs.geo.merge.state import SiteActor
from dfs.geo.policy import MAX_UNION, NEWEST, UNION, ConflictPolicy, unite_lines
from dfs.volume.items import REG

log = logging.getLogger(__name__)


class HeldVersion(NamedTuple):
    """A version, with the facts and the extents of the file that has it."""

    version: ContentVersion
    facts: frozenset[Fact]
    content: StoredContent


class Reconciler:
    """Reduces pairs of versions. `chunks` is None if the volume is encrypted.

    Every site drops the same version of a pair, so that no two sites drop each other's.
    """

    def __init__(
        self,
        actor: SiteActor,
        policy: ConflictPolicy,
        chunks: PlainChunks | None,
        discarded: DiscardedVersions,
        now: int,
        is_awaited: AwaitedCheck | None = None,
    ) -> None:
        self._is_awaited = is_awaited
        self.dropped: set[ContentVersion] = set()  # the versions that it has discarded
        self._now = now
        self._actor = actor
        self._policy = policy
        self._chunks = chunks
        self._discarded = discarded

    async def reconcile(
        self,
        kind: int,
        path: list[bytes],
        copy: bytes,
        first: HeldVersion,
        second: HeldVersion,
        *,
        may_share: bool = True,
    ) -> HeldVersion | None:
        """One of the two versions, a new one for the member `copy`, or None to keep both.

        Without `may_share`, different users have access to them, so they do not become one file.
        """
        if await self.is_awaited(first) or await self.is_awaited(second):
            return None
        older, newer = sorted((first, second), key=lambda held: held.version)
        action = self._policy.action_for(b"/" + b"/".join(path))
        try:
            if may_share and await self._are_equal(kind, older, newer):
                return newer
            if may_share and action == UNION and kind == REG:
                return await self._unite(copy, older, newer)
        except NotFound as e:
            log.warning("both versions of %r are kept, because one cannot be read: %s", path, e)
            return None
        if action != NEWEST:
            return None
        if self._is_overrated(newer.version, older.version):
            # Another site may drop the lower rank, so the later edit needs a new version.
            rank = newer.version.rank + 1
            dot = self._actor.new_dot()
            version = older.version._replace(rank=rank, dot=dot, origin=copy)
            older, newer = newer, older._replace(version=version)
        await self.discard(kind, path, older)
        return newer

    async def is_awaited(self, held: HeldVersion) -> bool:
        """Whether a version can be neither read nor saved yet."""
        return self._is_awaited is not None and await self._is_awaited(held.content)

    def _is_overrated(self, version: ContentVersion, other: ContentVersion) -> bool:
        """Whether a version outranks a later one only because it has inherited a future date.

        Such ranks come from a cluster whose clocks were wrong, or from release 0.3.
        """
        in_future = version.rank > self._now + CLOCK_SLACK
        return in_future and version.mtime < min(other.mtime, other.rank)

    async def discard(self, kind: int, path: list[bytes], held: HeldVersion) -> None:
        """Save a version that the caller is about to drop."""
        self.dropped.add(held.version)
        await self.save(kind, path, held)

    async def save(self, kind: int, path: list[bytes], held: HeldVersion) -> None:
        """Add a version to the snapshot of discarded ones."""
        site = self._actor.seen[held.version.dot[0]][1]
        file = SharedFile(held.version, held.facts)
        await self._discarded.add(path, site, kind, held.version, file, held.content)

    async def _are_equal(self, kind: int, one: HeldVersion, other: HeldVersion) -> bool:
        a = one.version
        b = other.version
        if (a.size, a.target, a.rdev) != (b.size, b.target, b.rdev):
            return False
        return kind != REG or await one.content.equals(other.content, a.size, self._chunks)

    async def _unite(
        self, copy: bytes, older: HeldVersion, newer: HeldVersion
    ) -> HeldVersion | None:
        chunks = self._chunks
        pair = (older, newer)
        if chunks is None or max(held.version.size for held in pair) > MAX_UNION:
            return None
        texts = [await held.content.read(held.version.size, chunks) for held in pair]
        if any(b"\0" in text for text in texts):
            return None
        united = unite_lines(*texts)
        if united == texts[1]:  # The older one is never kept, because another site may drop it.
            return newer
        mtime = max(held.version.mtime for held in pair)
        dot = self._actor.new_dot()
        version = ContentVersion(newer.version.rank + 1, dot, copy, len(united), mtime)
        content = await store_content(newer.content.tree.reader, united, chunks)
        return HeldVersion(version, newer.facts, content)
