"""Finding the paths of inodes, for reports. An inode knows its directory, but not its name."""

from collections.abc import Iterable

from dfs.base.ids import ROOT_INO
from dfs.errors import NotFound
from dfs.volume import items
from dfs.volume.tree import Missing
from dfs.volume.view import Txn

PAGE = 256  # entries per scan


class InodePaths:
    """The paths in one state of a volume. It searches each directory at most once."""

    def __init__(self, known: Iterable[tuple[bytes, bytes | None]] = ()) -> None:
        """`known` are items, oldest first, whose entries name inodes that the state may lack."""
        self._places: dict[int, tuple[int, bytes]] = {}
        self._keys: dict[int, bytes] = {}  # inode -> the item in which its place was found
        self._searched: dict[int, bytes] = {}  # directory -> the last key that was read
        self._note(known)

    def _note(self, found: Iterable[tuple[bytes, bytes | None]]) -> None:
        for key, value in found:
            if key[8] == items.ENTRY and value is not None:
                for name, ino, _ in items.decode_entries(value):
                    self._places[ino] = int.from_bytes(key[:8]), name
                    self._keys[ino] = key

    def _is_found_in(self, parent: int, ino: int, txn: Txn) -> bool:
        """Whether the noted place is in this directory, and is not a link that was removed."""
        if self._places.get(ino, (0,))[0] != parent:
            return False
        value, wanted = txn.get(self._keys[ino]), (self._places[ino][1], ino)
        return value is not None and any(e[:2] == wanted for e in items.decode_entries(value))

    def place(self, ino: int, txn: Txn) -> tuple[int, bytes]:
        """Return the directory and name of an inode. Raises `Missing` or `NotFound`."""
        value = txn.get(items.inode_key(ino))
        if value is not None and (inode := items.Inode.decode(value)).nlink:
            parent, group = inode.parent, items.group(inode.parent, items.ENTRY)
            while not self._is_found_in(parent, ino, txn) and (
                page := txn.scan(group, self._searched.get(parent, b""), PAGE)
            ):
                self._note(page)
                self._searched[parent] = page[-1][0]
        if ino not in self._places:
            raise NotFound(f"inode {ino:x} has no name")
        return self._places[ino]

    def path(self, ino: int, txn: Txn, *, cached: bool = False) -> bytes:
        """Return an inode's path, which starts with an inode number where a name is unknown.

        Raises `Missing`, unless `cached` limits the search to the cached tree nodes.
        """
        names: dict[int, bytes] = {}
        while ino != ROOT_INO and ino not in names:
            try:
                place = self.place(ino, txn)
            except NotFound:
                break
            except Missing:
                if not cached:
                    raise
                if ino not in self._places:
                    break
                place = self._places[ino]
            names[ino], ino = place[1], place[0]
        top = b"" if ino == ROOT_INO else b"(inode %x)" % ino
        return b"/".join((top, *reversed(names.values()))) or b"/"
