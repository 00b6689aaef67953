"""Joins the entries of a source directory with those of its copy, and says what each name is."""

import enum
import os
import re
import unicodedata
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from typing import NamedTuple

from dfs.base.ids import ROOT_INO
from dfs.client.transfer.download.partial_files import PARTIAL_NAME
from dfs.client.transfer.job import SyncJob
from dfs.client.transfer.tree import (
    TEMPORARY,
    FileTree,
    TreeEntry,
    TreeListing,
    TreeSlot,
    listing_of,
)
from dfs.system.scheduling.pacing import Paced
from dfs.system.scratch import Scratch, ScratchMap
from dfs.system.scratch_list import ScratchList

S3_STAGING = b".dfs-s3"
RESERVED = (S3_STAGING, b".snapshots")  # in the root of a volume
_TEMPORARY = re.compile(re.escape(TEMPORARY) + b"[0-9a-f]{16}")

_Joined = tuple[bytes, TreeEntry | None, TreeEntry | None]  # a name, its original and its copy


class NameRole(enum.Enum):
    """What a copy does with a name."""

    COPIED = "copied"
    EXTRA = "extra"  # Only the target has it, so `delete` removes it.
    TEMPORARY = "temporary"  # An incomplete file that only the target has.
    PARTIAL = "partial"  # Likewise, but a download may still continue it.
    EXCLUDED = "excluded"
    RESERVED = "reserved"


class NameMatch(NamedTuple):
    """A name of either side. `original` is None if the name is not to be copied at all."""

    role: NameRole
    original: TreeEntry | None
    slot: TreeSlot
    present: TreeEntry | None
    relative: bytes  # the path that patterns see


class DirectoryPair(NamedTuple):
    """A directory that both sides have."""

    original: TreeEntry
    copy: TreeEntry
    relative: bytes


class NameMatcher:
    """Matches the directories of one job. It changes nothing."""

    def __init__(self, job: SyncJob, scratch: Scratch) -> None:
        self._job = job
        self._scratch = scratch

    async def originals(self, original: TreeEntry) -> TreeListing:
        """List a directory of the source."""
        with self._job.reading(original.path):
            return await listing_of(self._job.source, original)

    async def match(
        self, pair: DirectoryPair, originals: TreeListing, *, is_new: bool = False
    ) -> Iterator[NameMatch]:
        """Return the names of a directory. A copy that `is_new` has none."""
        if is_new:
            return self._classify(pair, _join(originals, ()))
        copies = await listing_of(self._job.target, pair.copy)
        return self._classify(pair, await self._join_spellings(pair, originals, copies))

    async def walk(
        self,
        top: DirectoryPair,
        enters: Callable[[DirectoryPair], bool] = lambda _: True,
        *,
        whole_source: bool = False,
    ) -> AsyncGenerator[NameMatch]:
        """Yield the names at and below `top`, in the directories that both sides have.

        With `whole_source`, also yield those in the directories that only the source has.
        """
        pending = ScratchList([(top, False)])
        while pending:
            pair, is_new = pending.pop()
            if not enters(pair):
                continue
            originals = await self.originals(pair.original)
            async for name in Paced(await self.match(pair, originals, is_new=is_new)):
                original = name.original
                present = name.present
                if name.role is NameRole.COPIED and original and original.is_dir:
                    if present and present.is_dir:
                        pending.append((DirectoryPair(original, present, name.relative), False))
                    elif whole_source:
                        absent = original._replace(path=name.slot.path, ino=0)
                        pending.append((DirectoryPair(original, absent, name.relative), True))
                yield name

    def excludes(self, relative: bytes, entry: TreeEntry | None) -> bool:
        """Whether the patterns exclude an entry of either side."""
        return entry is not None and self._job.options.exclude.match(relative, is_dir=entry.is_dir)

    def _classify(self, pair: DirectoryPair, joined: Iterable[_Joined]) -> Iterator[NameMatch]:
        job = self._job
        reserved = RESERVED if is_volume_root(job.target, pair.copy) else ()
        hidden = S3_STAGING if is_volume_root(job.source, pair.original) else None
        for name, listed, present in joined:
            original = None if name == hidden else listed
            if (entry := original or present) is None:
                continue
            relative = os.path.join(pair.relative, name)
            is_temporary = (
                not job.options.lenient and _TEMPORARY.fullmatch(name) and not entry.is_dir
            )
            is_partial = PARTIAL_NAME.fullmatch(name) and not entry.is_dir
            if (is_temporary or is_partial) and original:
                continue
            if self.excludes(relative, original):
                role = NameRole.EXCLUDED
                original = None
            elif name in reserved:
                role = NameRole.RESERVED
            elif self._protects(pair.relative, name, present):
                role = NameRole.EXCLUDED
            elif is_partial:
                role = NameRole.PARTIAL
            elif is_temporary:
                role = NameRole.TEMPORARY
            else:
                role = NameRole.COPIED if original else NameRole.EXTRA
            yield NameMatch(role, original, TreeSlot(pair.copy, name), present, relative)

    def _protects(self, directory: bytes, name: bytes, present: TreeEntry | None) -> bool:
        """Whether a copy is excluded under the name of its original, or under its own spelling."""
        names = {name, os.path.basename(present.path)} if present else ()
        return any(self.excludes(os.path.join(directory, each), present) for each in names)

    async def _join_spellings(
        self, pair: DirectoryPair, originals: TreeListing, copies: TreeListing
    ) -> Iterator[_Joined]:
        """Join copies with their originals, also if the target takes two names as the same.

        Otherwise, a disk that ignores letter case would lose the copy as an extra.
        """
        tag = self._scratch.tag
        unmatched = ScratchMap[bytes, list[bytes]](self._scratch)  # by folded name and by inode
        async for name, original, present in Paced(_join(originals, copies)):
            if present and not original:
                for key in (tag(_folded(name)), present.key):
                    unmatched[key] = [*(unmatched.get(key) or ()), name]
        if not unmatched:
            return _join(originals, copies)
        revised = ScratchMap[bytes, _Joined](self._scratch)
        async for name, original, present in Paced(_join(originals, copies)):
            slot = TreeSlot(pair.copy, name)
            if original and not present and (found := await self._job.target.find(slot)):
                aliases = unmatched.get(tag(_folded(name))) or unmatched.get(found.key) or []
                for alias in aliases:
                    revised[tag(alias)] = alias, None, None
                    if self.excludes(os.path.join(pair.relative, alias), found):
                        found = found._replace(path=TreeSlot(pair.copy, alias).path)
                revised[tag(name)] = name, original, found
        return (revised.get(tag(joined[0])) or joined for joined in _join(originals, copies))


def is_volume_root(tree: FileTree, directory: TreeEntry) -> bool:
    """Whether the directory is the root of a volume, or of a mount of one."""
    return directory.ino == ROOT_INO and tree.volume_of(directory) is not None


def _join(originals: TreeListing, copies: Iterable[tuple[bytes, TreeEntry]]) -> Iterator[_Joined]:
    """Join two sorted listings by name."""
    left = iter(originals)
    right = iter(copies)
    one = next(left, None)
    other = next(right, None)
    while one or other:
        name = min(side[0] for side in (one, other) if side)
        original = present = None
        if one and one[0] == name:
            original = one[1]
            one = next(left, None)
        if other and other[0] == name:
            present = other[1]
            other = next(right, None)
        yield name, original, present


def _folded(name: bytes) -> bytes:
    text = unicodedata.normalize("NFD", os.fsdecode(name)).casefold()
    return text.encode(errors="surrogatepass")
