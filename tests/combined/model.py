"""The model: what every volume, mount and open file must hold, with no notion of time or caches."""

import copy
from dataclasses import dataclass, field

DIRECTORY = "d"
PATHS = ("x", "y", "d/x", "d/y")  # few, so that different features meet in the same file


@dataclass
class File:
    """An inode.  Each new file gets permission bits of its own, by which checks recognize it."""

    id: str
    mode: int
    data: bytes = field(default=b"", repr=False)
    xattrs: dict = field(default_factory=dict)

    def write(self, offset, data):
        if data:
            self.data = (
                self.data[:offset].ljust(offset, b"\0") + data + self.data[offset + len(data) :]
            )

    def truncate(self, size):
        self.data = self.data[:size].ljust(size, b"\0")


@dataclass
class Tree:
    """The contents of a volume.  Hard links are paths with the same `File`."""

    files: dict = field(default_factory=dict)  # path -> File
    directories: list = field(default_factory=lambda: [""])
    orphan_bytes: int = 0  # upper bound for removed files that the volume may not have purged yet

    def copy(self):
        return copy.deepcopy(self)

    def paths(self):
        """The paths at which a file can be created or replaced."""
        return [path for path in PATHS if path.rpartition("/")[0] in self.directories]

    def paths_of(self, file):
        return [path for path, other in self.files.items() if other is file]

    def listing(self, directory):
        parts = (path.rpartition("/") for path in [*self.files, *self.directories] if path)
        return sorted(name for parent, _, name in parts if parent == directory)

    def size(self):
        return sum({file.id: len(file.data) for file in self.files.values()}.values())


@dataclass(frozen=True)
class Snapshot:
    name: str
    tree: Tree

    def __deepcopy__(self, memo):
        return self  # it never changes


@dataclass
class Volume:
    name: str
    family: int  # the same for volumes that are clones or backups of each other
    settings: dict  # by the names of `actions.Setting`
    tree: Tree = field(default_factory=Tree)
    snapshots: dict = field(default_factory=dict)
    touched: bool = False  # something may have written to it since it was created or received
    notes: dict = field(default_factory=dict)  # feature -> state that ends with the volume


@dataclass
class Mount:
    name: str
    volume: Volume
    options: tuple
    user: str | None = None  # None: the operator

    @property
    def writable(self):
        return "--read-only" not in self.options

    @property
    def exclusive(self):
        return "--exclusive" in self.options


@dataclass
class Handle:
    """An open file description."""

    name: str
    mount: Mount
    kind: str  # "read", "write", "append", "tmpfile", "mapped" or "directory"
    file: File | None = None
    directory: str | None = None
    snapshot: Snapshot | None = None  # if it was opened in `.snapshots`
    notes: dict = field(default_factory=dict)  # feature -> state that ends with the handle

    @property
    def volume(self):
        return self.mount.volume


@dataclass
class Model:
    features: tuple  # the names of those that are switched on
    volumes: dict = field(default_factory=dict)
    mounts: dict = field(default_factory=dict)
    handles: dict = field(default_factory=dict)
    notes: dict = field(default_factory=dict)  # feature -> state of the whole cluster

    def mounts_of(self, volume):
        return [mount for mount in self.mounts.values() if mount.volume is volume]

    def handles_on(self, mount):
        return [handle for handle in self.handles.values() if handle.mount is mount]

    def handles_of(self, file):
        return [handle for handle in self.handles.values() if handle.file is file]

    def close(self, handle):
        if handle.file and handle.file.id in {f.id for f in self.unnamed_files(handle.volume)}:
            handle.volume.tree.orphan_bytes += len(handle.file.data)
        del self.handles[handle.name]

    def unmount(self, mount):
        for handle in self.handles_on(mount):
            self.close(handle)
        del self.mounts[mount.name]

    def state_of(self, volume):
        """A copy of a volume's tree, as a snapshot or a clone gets it."""
        tree = volume.tree.copy()
        tree.orphan_bytes += sum(len(file.data) for file in self.unnamed_files(volume))
        return tree

    def unnamed_files(self, volume):
        """The files of a volume that are open and have no name."""
        found = {
            handle.file.id: handle.file
            for handle in self.handles.values()
            if handle.volume is volume and handle.file and not handle.snapshot
        }
        return [file for file in found.values() if not volume.tree.paths_of(file)]
