"""Random local programs for `scenario_merge`, and the oracle's record of what they have done.

`oracle.py` defines writes and choices. *Rivals* are the files that compete for one name after a
conflict: their names have the same stem. A *capture* is the replication worker's reading of the
local changes.
"""

from contextlib import suppress
from random import Random
from typing import Final

from dfs.base.ids import ROOT_INO
from dfs.client.data.contents import FileContents
from dfs.client.posix import attributes
from dfs.client.posix.namespace import Caller, Namespace
from dfs.client.volumes.site_names import parse_conflict, stem_of
from dfs.errors import FsError
from dfs.testing.geo.memory_site import SALT, MemoryObjects, MemoryVolume, finish
from dfs.testing.geo.oracle import (
    COMMON,
    ContentOracle,
    Hearsay,
    UserChoice,
    UserRemoval,
    Write,
    write_of,
)
from dfs.volume import extents
from dfs.volume.grants.coverage import inodes_in
from dfs.volume.items import DIR, LNK, REG
from dfs.volume.view import Txn

_Entry = tuple[int, bytes, int, int]  # directory, name, inode and kind
_PARENT: Final = 0
_NAME: Final = 1
_INO: Final = 2
_KIND: Final = 3
_NO_ENTRY: _Entry = (0, b"none", 0, 0)  # the target of operations in an empty volume
LABEL = b"user.label"
ALL_OPERATIONS = (
    *("save", "save", "mkdir", "mkdir", "write", "write", "write", "move", "move", "move", "link"),
    *("remove", "invert", "symlink", "chmod", "xattr", "touch", "compact", "label", "resolve"),
)
FILE_OPERATIONS = ("save", "write", "contend", "contend", "link", "move", "remove", "resolve")
DIRECTORY_OPERATIONS = ("mkdir", "move", "move", "move", "invert", "invert")


class RandomPrograms:
    """Changes a volume through the real POSIX operations, and knows nothing of versions."""

    def __init__(
        self, volume: MemoryVolume, objects: MemoryObjects, oracle: ContentOracle, random: Random
    ) -> None:
        self.done = Hearsay()
        self.shown: frozenset[UserChoice] = frozenset()  # what the volume surely reflects
        self.removed: list[_Entry] = []  # since the last capture
        self._oracle = oracle
        self.changes = 0
        self._volume = volume
        self._objects = objects
        self._random = random
        self._names = Namespace(SALT)
        self._contents = FileContents(self._names, clear_privileges=False)
        self._now = 0

    def step(self, operation: str, now: int, heard: Hearsay, *, settled: bool) -> None:
        """Run one operation. `now` must be unique among all sites.

        The volume is `settled` if it shows all that the site has `heard` of, and nothing else.
        """
        self._now = now
        before = self.writes()
        entries = {*self._volume.entries()}
        self.changes += 1
        with suppress(FsError):  # Many random operations are invalid, and change nothing.
            self._volume.run(lambda txn: self._operate(txn, operation))
        done = self.done
        after = self.writes()
        remaining = {*self._volume.entries()}
        for ino, write in after.items() - before.items():
            self._oracle.note_write(self._volume.site, write, before.get(ino))
            done.made.add(write)
        gone = {*before.values()} - {*after.values()}
        done.removals |= {UserRemoval(write, self.shown) for write in gone}
        unlinked = {before.get(ino) for _, _, ino, _ in entries - remaining}
        done.undone |= {c for c in heard.choices | done.choices if c.write in unlinked}
        self.removed += entries - remaining
        named = {ino for _, _, ino, _ in remaining - entries} & before.keys()
        rivals = self._rivals(entries, entries - remaining)
        # A call may undo one that was not captured yet, so that the worker sees neither.
        firm: set[int] = set()
        if settled:
            firm |= named
            if operation == "resolve":
                firm |= rivals
        for ino in (named | rivals) & after.keys():
            done.choices.add(UserChoice(now, after[ino], ino in firm, frozenset(before.values())))

    def allow_late_rivals(self) -> None:
        """A capture cannot tell whether a rival arrived before or after a removal, and keeps it."""
        if removed := {*self.removed}:
            writes = self.writes()
            for ino in self._rivals({*self._volume.entries(), *removed}, removed) & writes.keys():
                choice = UserChoice(self._now, writes[ino], firm=False, seen=frozenset())
                self.done.choices.add(choice)

    def writes(self) -> dict[int, Write]:
        """The contents of the volume, by inode."""
        volume = self._volume
        txn = self._volume.view.begin()
        inos = {ino for _, _, ino, kind in volume.entries() if kind != DIR}
        return {i: write_of(volume.read(i), attributes.get_inode(txn, i).mtime) for i in inos}

    def _rivals(self, entries: set[_Entry], removed: set[_Entry]) -> set[int]:
        """The inodes in the conflicts that have lost a name, and all below them."""
        contested = {
            (parent, stem_of(name)) for parent, name, _, _ in entries if parse_conflict(name)
        }
        contested &= {(parent, stem_of(name)) for parent, name, _, _ in removed}
        remaining = (e for e in entries if e not in removed or e[_KIND] == DIR)
        inos = {ino for parent, name, ino, _ in remaining if (parent, stem_of(name)) in contested}
        return inos | {below[_INO] for ino in inos for below in self._volume.entries(ino)}

    def _operate(self, txn: Txn, operation: str) -> None:
        pick = self._random.choice
        names = self._names
        now = self._now
        volume = self._volume
        entries = volume.entries()
        unique = b"%07d\n" % now
        directories = [ino for _, _, ino, kind in entries if kind == DIR]
        to_directory = pick([ROOT_INO, *directories])
        to = (to_directory, pick([b"a", b"b", b"c"]))
        # Prefer the files that the worker is changing, so that races with it are common.
        effects = volume.in_flight.effects if volume.in_flight else ()
        racing = inodes_in(key for _, key, *_ in effects)
        targets = [
            e for e in entries if e[_INO] in racing and (e[_KIND] == REG or operation != "write")
        ]
        parent, name, ino, kind = pick(targets or entries or [_NO_ENTRY])
        content = pick([unique, unique, unique, COMMON])
        match operation:
            case "save":
                new = names.create(
                    txn, to_directory, unique, REG, 0o644, volume.new_ino(), Caller(), now
                )
                self._write(txn, new.ino, content)
                names.rename(txn, to_directory, unique, *to, now, _closed)
            case "mkdir":
                names.create(txn, *to, DIR, 0o755, volume.new_ino(), Caller(), now)
            case "symlink":
                names.create(txn, *to, LNK, 0o777, volume.new_ino(), Caller(), now, target=unique)
            case "write" if kind == REG:
                self._write(txn, ino, content)
            case "contend":
                files = [e[_INO] for e in entries if e[_KIND] == REG]
                if files:
                    self._write(txn, files[0], unique)  # Other sites take this file too.
            case "compact" if kind == REG:
                old = extents.decode(txn.scan_range(*extents.bounds(ino, 0, len(unique))))
                self._contents.replace(txn, ino, old, self._layout(volume.read(ino)))
            case "move":
                names.rename(txn, parent, name, *to, now, _closed)
            case "invert" if kind == DIR and parent != ROOT_INO:  # a/b becomes b/a
                grandparent, parent_name, _, _ = next(e for e in entries if e[_INO] == parent)
                names.rename(txn, parent, name, grandparent, unique, now, _closed)
                names.rename(txn, grandparent, parent_name, ino, unique, now, _closed)
                names.rename(txn, grandparent, unique, grandparent, parent_name, now, _closed)
            case "link":
                names.link(txn, ino, *to, now)
            case "remove" if ino:
                self._remove(txn, (parent, name, ino, kind))
            case "resolve":
                copies = [e for e in entries if parse_conflict(e[_NAME])]
                if not copies:
                    return
                parent, name, _, _ = copies[0]  # Other sites take this one too.
                stem = stem_of(name)
                rivals = [e for e in entries if e[_PARENT] == parent and stem_of(e[_NAME]) == stem]
                kept = pick(rivals)
                for entry in rivals:
                    if entry != kept:
                        self._remove(txn, entry)
                if pick([True, False]):
                    names.rename(txn, parent, kept[_NAME], parent, stem, now, _closed)
            case "chmod":
                attributes.set_attr(txn, ino, now, mode=pick([0o755, 0o4700]), uid=pick([None, 5]))
            case "xattr" if content == COMMON:
                attributes.remove_xattr(txn, ino, LABEL, now)
            case "xattr":
                attributes.set_xattr(txn, ino, LABEL, unique * pick([1, 9]), now)
            case "touch" if volume.read(ino) != COMMON:
                attributes.set_attr(txn, ino, now, mtime=self._random.randrange(now))
            case "label":
                if LABEL in attributes.list_xattrs(txn, ROOT_INO):
                    self.done.old_labels.add(attributes.get_xattr(txn, ROOT_INO, LABEL))
                attributes.set_xattr(txn, ROOT_INO, LABEL, unique, now)
                self.done.labels.add(unique)

    def _remove(self, txn: Txn, top: _Entry) -> None:
        for parent, name, _, kind in reversed([top, *self._volume.entries(top[_INO])]):
            if kind == DIR:
                self._names.rmdir(txn, parent, name, self._now)
            else:
                self._names.unlink(txn, parent, name, self._now, _closed)

    def _write(self, txn: Txn, ino: int, data: bytes) -> None:
        """Overwrite in place. All contents have one size, so the INODE causes no conflict."""
        inode = attributes.get_inode(txn, ino)
        self._contents.write(txn, ino, inode, self._layout(data), self._now, scan=True)

    def _layout(self, data: bytes) -> list[extents.Extent]:
        """Store bytes inline, or as several parts of a chunk."""
        step = self._random.choice([0, 0, 2, 8])
        if not step:
            return [extents.inline(0, data)]
        chunk = finish(self._objects.write(data))
        return [
            extents.in_chunk(at, step, chunk, at, len(data)) for at in range(0, len(data), step)
        ]


def _closed(_ino: int) -> bool:
    return False
