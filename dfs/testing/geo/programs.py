"""Random local programs for `scenario_merge`, and the oracle's record of what they have done."""

from contextlib import suppress
from dataclasses import dataclass, field
from random import Random

from dfs.base.ids import ROOT_INO
from dfs.client.data.contents import FileContents
from dfs.client.posix import attributes
from dfs.client.posix.namespace import Caller, Namespace
from dfs.errors import FsError
from dfs.testing.geo.memory_site import SALT, MemoryObjects, MemoryVolume, finish
from dfs.volume import extents
from dfs.volume.coverage import inodes_in
from dfs.volume.items import DIR, LNK, REG
from dfs.volume.view import Txn

# A write: its content, and also its mtime if several writes have that content.
Write = tuple[bytes, int]
COMMON = b"common.."
LABEL = b"user.label"
ALL_OPERATIONS = (
    *("save", "save", "mkdir", "mkdir", "write", "write", "write", "move", "move", "move", "link"),
    *("remove", "invert", "symlink", "chmod", "xattr", "touch", "compact", "label"),
)
DIRECTORY_OPERATIONS = ("mkdir", "move", "move", "move", "invert", "invert")


def write_of(content: bytes, mtime: int) -> Write:
    return content, mtime if content == COMMON else 0


@dataclass
class Hearsay:
    """What a state has heard of: the writes, and those that a program has knowingly replaced."""

    made: set[Write] = field(default_factory=set)
    killed: set[Write] = field(default_factory=set)
    labels: set[bytes] = field(default_factory=set)  # values of the root's `LABEL`
    old_labels: set[bytes] = field(default_factory=set)

    def __or__(self, other: "Hearsay") -> "Hearsay":
        return Hearsay(
            *(a | b for a, b in zip(vars(self).values(), vars(other).values(), strict=True))
        )


class RandomPrograms:
    """Changes a volume through the real POSIX operations, and knows nothing of versions."""

    def __init__(self, volume: MemoryVolume, objects: MemoryObjects, random: Random) -> None:
        self.done = Hearsay()
        self.changes = 0
        self._volume = volume
        self._objects = objects
        self._random = random
        self._names = Namespace(SALT)
        self._contents = FileContents(self._names, clear_privileges=False)
        self._now = 0

    def step(self, operation: str, now: int) -> None:
        """Run one operation. `now` must be unique among all sites."""
        self._now, before = now, self._writes()
        self.changes += 1
        with suppress(FsError):  # Many random operations are invalid, and change nothing.
            self._volume.run(lambda txn: self._operate(txn, operation))
        after = self._writes()
        self.done.made |= after - before
        self.done.killed |= before - after

    def _writes(self) -> set[Write]:
        volume, txn = self._volume, self._volume.view.begin()
        inos = {ino for _, _, ino, kind in volume.entries() if kind != DIR}
        return {write_of(volume.read(ino), attributes.get_inode(txn, ino).mtime) for ino in inos}

    def _operate(self, txn: Txn, operation: str) -> None:
        pick, names, now, volume = self._random.choice, self._names, self._now, self._volume
        entries, unique = volume.entries(), b"%07d\n" % now
        to = pick([ROOT_INO, *(e[2] for e in entries if e[3] == DIR)]), pick([b"a", b"b", b"c"])
        # Prefer the files that the worker is changing, so that races with it are common.
        racing = inodes_in(e[1] for e in volume.in_flight.effects) if volume.in_flight else set()
        targets = [e for e in entries if e[2] in racing and (e[3] == REG or operation != "write")]
        parent, name, ino, kind = pick(targets or entries or [(0, b"none", 0, 0)])
        content = pick([unique, unique, unique, COMMON])
        match operation:
            case "save":
                new = names.create(txn, to[0], unique, REG, 0o644, volume.new_ino(), Caller(), now)
                self._write(txn, new.ino, content)
                names.rename(txn, to[0], unique, *to, now, _closed)
            case "mkdir":
                names.create(txn, *to, DIR, 0o755, volume.new_ino(), Caller(), now)
            case "symlink":
                names.create(txn, *to, LNK, 0o777, volume.new_ino(), Caller(), now, target=unique)
            case "write" if kind == REG:
                self._write(txn, ino, content)
            case "compact" if kind == REG:
                old = extents.decode(txn.scan_range(*extents.bounds(ino, 0, len(unique))))
                self._contents.replace(txn, ino, old, self._layout(volume.read(ino)))
            case "move":
                names.rename(txn, parent, name, *to, now, _closed)
            case "invert" if kind == DIR and parent != ROOT_INO:  # a/b becomes b/a
                above = next(entry[:2] for entry in entries if entry[2] == parent)
                names.rename(txn, parent, name, above[0], unique, now, _closed)
                names.rename(txn, *above, ino, unique, now, _closed)
                names.rename(txn, above[0], unique, *above, now, _closed)
            case "link":
                names.link(txn, ino, *to, now)
            case "remove" if ino:
                for entry in reversed([(parent, name, ino, kind), *volume.entries(ino)]):
                    if entry[3] == DIR:
                        names.rmdir(txn, *entry[:2], now)
                    else:
                        names.unlink(txn, *entry[:2], now, _closed)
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
