"""Turns the remains of a chain into a consistent volume, and names what is not as in the backup.

`settle` gives each affected inode a `Verdict`, and plans the repairs that `dfs fsck` would make.
`items` then yields the surviving items with these repairs. A *gap* is a range of keys that a backup
has lost, and an item is *uncertain* if a gap of a newer backup contains it (`verdicts.py`).
"""

import heapq
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from itertools import count, groupby
from operator import itemgetter
from typing import NamedTuple

from dfs.admin.backups.salvage.permissions import LastPermissions, private_to_root
from dfs.admin.backups.salvage.reading import ChainRemains
from dfs.admin.backups.salvage.verdicts import (
    InodeEvidence,
    LostRanges,
    SalvagedItem,
    Verdict,
    ino_of,
    newest_items,
)
from dfs.base.ids import ROOT_INO
from dfs.client.backup.sending import chunk_of
from dfs.client.volumes.settings import KINDS as SETTINGS
from dfs.system.scratch import Scratch, ScratchSet
from dfs.volume import items
from dfs.volume.effects import DELETE_RANGE, KEY, OP, PUT, TYPE_BYTE, VALUE
from dfs.volume.fsck.check import LOST_FOUND, VolumeChecker
from dfs.volume.fsck.inode_names import InodeNames, Link
from dfs.volume.fsck.repair import ExcerptRepair
from dfs.volume.fsck.salvage import LOST_CHUNK, PASSES
from dfs.volume.overlay import Item
from dfs.volume.trees.treeedit import TreeWriter

_NO_FILES = (items.ADMIN_INO, items.REGISTRY_INO)  # inode numbers that are not files
_UNLINKED = (Verdict.DELETED, Verdict.MISSING, Verdict.DAMAGED)  # their names are removed
_TEXTS = {
    Verdict.MISSING: "is not restored",
    Verdict.DAMAGED: "is not restored; what is left of it, with zeros for the rest, is {found}",
    Verdict.UNREADABLE: "has lost data, which fails to read as on a disk with bad sectors",
    Verdict.NAMELESS: "has lost its name",
    Verdict.RESTRICTED: "has lost its permissions or attributes",
    Verdict.INCOMPLETE: "may lack entries, or have those of an earlier backup",
    Verdict.OUTDATED: "is from an earlier backup, and may lack later changes",
    Verdict.MISPLACED: "may have been moved or renamed",
}
_REOPEN = "check its place and owner, and then run in the volume's root: {command}"
_SETTINGS_LOST = (
    "may have lost its quota, redundancy or passphrase, or have earlier ones; without the"
    " passphrase's record, encrypted files cannot be read"
)


class FileLoss(NamedTuple):
    """A file or directory that a restore could not bring back as it was."""

    path: str
    kind: str  # "settings", or the name of a `Verdict` in lower case
    what: str
    reopen: str = ""  # the shell command that gives a private file its last known owner and mode

    def __str__(self) -> str:
        advice = f"; {_REOPEN.format(command=self.reopen)}" if self.reopen else ""
        return f"{self.path} {self.what}{advice}"


class SalvagedState:
    """The items of the volume to create. Its methods take long, and keep little in memory."""

    def __init__(
        self,
        remains: ChainRemains,
        salt: bytes,
        root: bytes | None,
        scratch: Scratch,
        *,
        is_block_volume: bool = False,
    ) -> None:
        """`root` is that of the tree which the newest backup was made from, if it is known."""
        self.elsewhere: set[bytes] = set()  # chunks that the backups lack, but the caller has
        self._remains = remains
        self._salt = salt
        self._is_block_volume = is_block_volume
        self._scratch = scratch
        self._lost = LostRanges(remains.gaps)
        # If the surviving items give the expected root hash, the lost frames changed nothing.
        if remains.gaps and root is not None and self._root() == root:
            remains.gaps.clear()
            self._lost = LostRanges(())
        self._verdicts: dict[int, Verdict] = {}
        self._private: set[int] = set()  # inodes that only root may use; see `permissions.py`
        self._only_certain: set[int] = set()  # files whose uncertain extents are stale
        self._with_bad_sectors: set[int] = set()  # images, even if they have also lost their name
        self._last_ino = 1 << 16  # Repairs number their new inodes above this and all that exist.
        self._repairs: dict[bytes, bytes | None] = {}  # by key; None deletes the item
        self._emptied: set[bytes] = set()  # groups that the repairs delete

    def _newest(self) -> Iterator[SalvagedItem]:
        return newest_items(self._remains, self._lost)

    def _root(self) -> bytes:
        writer = TreeWriter(self._salt, lambda _name, _data: None)
        writer.extend((item.key, item.value) for item in self._newest() if item.value is not None)
        return writer.finish()

    def absent_chunks(self) -> set[bytes]:
        """The chunks that files need, and that the backups lack."""
        values = (item.value for item in self._newest() if item.key[TYPE_BYTE] == items.EXTENT)
        chunks = (chunk_of(value) for value in values if value)  # None for inline data
        needed = (chunk_id for chunk_id, _ in filter(None, chunks))
        return {chunk_id for chunk_id in needed if chunk_id not in self._remains.chunks}

    def _has_chunk(self, chunk_id: bytes) -> bool:
        return chunk_id in self._remains.chunks or chunk_id in self.elsewhere

    def settle(self, now: int) -> list[FileLoss]:
        """Judge all inodes, and repair the volume's structure. `now` dates new directories."""
        linked = self._judge()
        losses = self._name(linked)
        new_inos = count(self._last_ino + 1)
        if self._may_lack_settings():
            losses.insert(0, FileLoss("/", "settings", _SETTINGS_LOST))
        # The key of a directory entry is a salted hash, so a new salt changes all these keys.
        has_new_salt = self._remains.head is None and not self._remains.salt
        if self._verdicts or self._remains.gaps or has_new_salt:
            for _ in range(PASSES):
                if not self._repair(now, new_inos.__next__):
                    break
        return losses

    def _may_lack_settings(self) -> bool:
        """The header has a second copy of the items that are settings."""
        lost = (self._lost.has_group(items.ADMIN_INO, kind) for kind in SETTINGS)
        return not self._remains.head_is_current and any(lost)

    def _judge(self) -> ScratchSet[int]:
        """Return the inodes that should have a name."""
        linked = ScratchSet[int](self._scratch)
        for ino, own in groupby(self._newest(), ino_of):
            if ino in _NO_FILES:
                continue
            evidence = InodeEvidence(ino, own, self._lost, self._has_chunk)
            verdict = evidence.verdict()
            if verdict is Verdict.DAMAGED and self._is_block_volume and evidence.has_all_extents:
                # Without the image, its intact files would be lost too. Zeros would hide the rest.
                verdict = Verdict.UNREADABLE
                self._with_bad_sectors.add(ino)
            self._last_ino = max(self._last_ino, ino)
            if verdict and evidence.inode and not evidence.inode.nlink:  # It was only open.
                verdict = Verdict.DELETED
            if verdict is Verdict.DELETED and not self._remains.gaps and not evidence.inode:
                continue  # Nothing refers to it.
            if verdict:
                self._verdicts[ino] = verdict
            if not evidence.has_proven_permissions:
                self._private.add(ino)
            if evidence.has_all_certain_data and self._lost.has_group(ino, items.EXTENT):
                self._only_certain.add(ino)
            if evidence.inode is None or evidence.inode.nlink:
                linked.add(ino)
        return linked

    def _name(self, linked: ScratchSet[int]) -> list[FileLoss]:
        """Find the names without inodes, and the inodes without names. Return all losses."""
        if not self._verdicts and not self._remains.gaps:
            return []
        directories = InodeNames(self._scratch)
        named = ScratchSet[int](self._scratch)
        links: dict[int, list[Link]] = defaultdict(list)
        for item in self._newest():
            if (
                item.key[TYPE_BYTE] != items.ENTRY
                or item.value is None
                or ino_of(item) in _NO_FILES
            ):
                continue
            if self._verdicts.get(ino_of(item)) is Verdict.DELETED:
                continue
            for name, ino, kind in items.decode_entries(item.value):
                named.add(ino)
                self._last_ino = max(self._last_ino, ino)
                if ino not in linked:
                    self._verdicts.setdefault(ino, Verdict.MISSING)
                if not item.certain:
                    self._verdicts.setdefault(ino, Verdict.MISPLACED)
                    self._private.add(ino)
                if ino in self._verdicts:
                    links[ino].append((ino_of(item), name))
                if kind == items.DIR:
                    directories[ino] = ino_of(item), name
        if ROOT_INO not in linked:
            self._verdicts[ROOT_INO] = Verdict.INCOMPLETE
        # The rest of a damaged file moves to lost+found, where its directory does not protect it.
        self._private.update(i for i, found in self._verdicts.items() if found is Verdict.DAMAGED)
        for ino in linked:
            if ino != ROOT_INO and ino not in named:
                if self._verdicts.get(ino) not in _UNLINKED:
                    self._verdicts[ino] = Verdict.NAMELESS
                self._private.add(ino)  # Its directory no longer protects it.
                directories[ino] = ROOT_INO, b"%s/#%x" % (LOST_FOUND, ino)
        return sorted(self._describe(links, directories))

    def _describe(
        self, links: dict[int, list[Link]], directories: InodeNames
    ) -> Iterator[FileLoss]:
        permissions = self._last_permissions()
        for ino, verdict in self._verdicts.items():
            if verdict is Verdict.DELETED:
                continue
            what = _TEXTS[verdict].format(found=f"/{LOST_FOUND.decode()}/#{ino:x}")
            last = None
            if ino in self._private and verdict not in _UNLINKED:
                what += "; it is private to root"
                last = permissions.get(ino)
            paths = [
                f"{directories.path(parent).rstrip('/')}/{name.decode(errors='surrogateescape')}"
                for parent, name in links.get(ino, ())
            ]
            if not paths:
                paths = [f"inode {ino}" if verdict in _UNLINKED else directories.path(ino)]
            for path in paths:
                yield FileLoss(path, verdict.name.lower(), what, last.command(path) if last else "")

    def _last_permissions(self) -> dict[int, LastPermissions | None]:
        return {
            ino: InodeEvidence(ino, own, self._lost, self._has_chunk).last_permissions()
            for ino, own in groupby(self._newest(), ino_of)
            if ino in self._private
        }

    def _repair(self, now: int, mint: Callable[[], int]) -> bool:
        """Apply the rules of `dfs fsck --repair` once, and return whether they changed anything."""
        with Scratch() as scratch:
            checker = VolumeChecker(self._salt, scratch, 0)
            involved = set[int]()
            checker.read(self.items())
            for steps in checker.finish(), checker.involved(involved):
                for _ in steps:
                    pass
            repair = ExcerptRepair(checker, involved, now, mint)
            repair.read_page(self.items())
            effects = repair.plan().effects
        for effect in effects:
            if effect[OP] == DELETE_RANGE:
                self._emptied.add(effect[KEY])
            else:
                self._repairs[effect[KEY]] = effect[VALUE] if effect[OP] == PUT else None
        return bool(effects)

    def items(self) -> Iterator[Item]:
        """Yield the items of the volume in key order."""
        kept = (item for item in self._kept() if item[0][: items.GROUP_SIZE] not in self._emptied)
        repairs = sorted(self._repairs.items())
        for key, versions in groupby(heapq.merge(repairs, kept, key=itemgetter(0)), itemgetter(0)):
            _, value = next(versions)  # A repair comes before the item that it replaces.
            if value is not None:
                yield key, value

    def _kept(self) -> Iterator[tuple[bytes, bytes | None]]:
        for ino, own in groupby(self._newest(), ino_of):
            if self._verdicts.get(ino) not in (Verdict.DELETED, Verdict.MISSING):
                yield from self._kept_of(ino, own)

    def _kept_of(
        self, ino: int, own: Iterable[SalvagedItem]
    ) -> Iterator[tuple[bytes, bytes | None]]:
        end = 0  # of the last extent
        for key, value, _, certain in own:
            if value is None:
                continue
            if key[TYPE_BYTE] in (items.INODE, items.XATTR) and ino in self._private:
                yield key, private_to_root(key, value)
            elif key[TYPE_BYTE] == items.ENTRY and ino not in _NO_FILES:
                entries = items.decode_entries(value)
                left = tuple(e for e in entries if self._verdicts.get(e[1]) not in _UNLINKED)
                yield key, items.encode_entries(left) if left else None
            elif key[TYPE_BYTE] == items.EXTENT:
                readable = True
                if chunk := chunk_of(value):
                    chunk_id, _ = chunk
                    readable = self._has_chunk(chunk_id)
                stale = not certain and ino in self._only_certain
                length = items.decode_extent(value)[0]
                if not readable and ino in self._with_bad_sectors:
                    yield key, items.encode_chunk(length, LOST_CHUNK, 0, length)
                elif readable and not stale and items.suffix_u64(key) >= end:
                    end = items.suffix_u64(key) + length
                    yield key, value
            else:
                yield key, value
