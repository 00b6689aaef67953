"""Enforces the quotas of directories in one client.

The usage of a directory is its `UsageEstimate` plus the reservations of the buffered writes.

Ancestors are read from the view, outside the transaction. They must neither cause conflicts nor
take an operation out of its lease, and no rename changes the quotas above a directory.
"""

import errno
from collections import Counter
from collections.abc import Callable, Collection, Sequence

from dfs.base.formatting import human_size
from dfs.base.ids import ROOT_INO
from dfs.client.data.openfile import OpenFile
from dfs.client.data.quotas.usage_estimate import HeldTotals, UsageEstimate
from dfs.client.posix.attributes import MAX_SIZE, fs_error
from dfs.client.session.session import Session
from dfs.errors import FsError
from dfs.volume import items
from dfs.volume.directory_quotas import DirectoryQuota, decode_quotas
from dfs.volume.items import Inode
from dfs.volume.view import Txn

CACHED = 50_000  # directories whose quotas are remembered


class DirectoryLimits:
    """The directory quotas of a session's volume. Methods without `async` raise `Missing`.

    Call `load` before the others, and again after `note_change`.
    """

    def __init__(
        self,
        session: Session,
        trim_reservations: Callable[[], None],
        estimate: UsageEstimate | None = None,
    ) -> None:
        self._session = session
        self._trim_reservations = trim_reservations
        self._estimate = estimate or UsageEstimate(session)
        self._quotas: dict[int, DirectoryQuota] = {}
        self._loaded = False
        self._above: dict[int, tuple[int, ...]] = {}  # see `quotas_above`
        self._reserved: Counter[int] = Counter()

    # ------------------------------------------------------------------ the quotas

    def note_change(self, keys: Sequence[bytes] | None) -> bool:
        """Note changes that this client has not counted. Returns whether `load` is needed."""
        if keys is None or items.DIRECTORY_QUOTAS_KEY in keys:
            self._loaded = False
        if self._quotas:
            self._above.clear()  # Older clients and other sites move directories anywhere.
        return not self._loaded

    def load(self) -> bool:
        """Return whether the volume has directory quotas."""
        if not self._loaded:
            self._quotas = decode_quotas(self._session.view.get(items.DIRECTORY_QUOTAS_KEY))
            self._loaded = True
            self._above.clear()
        return bool(self._quotas)

    @property
    def limited(self) -> Collection[int]:
        """The directories that have a quota."""
        return self._quotas.keys()

    def quotas_above(self, directory: int, txn: Txn | None = None) -> tuple[int, ...]:
        """The directories with a quota from this one upwards. `txn` may have created it."""
        known = self._above
        view = self._session.view
        if (found := known.get(directory)) is not None:
            return found
        below: dict[int, bool] = {}  # whether each has a quota
        ino = directory
        in_view = True
        while ino not in known and ino not in below and ino > ROOT_INO:
            key = items.inode_key(ino)
            if (value := view.get(key)) is None:
                in_view = False
                if txn is None or (value := txn.get(key)) is None:
                    break
            inode = Inode.decode(value)
            below[ino] = ino in self._quotas and self._quotas[ino].applies_to(inode)
            ino = inode.parent
        found = known.get(ino, ())
        if len(known) > CACHED:
            known.clear()
        for ino, has_quota in reversed(below.items()):
            found = (ino, *found) if has_quota else found
            if in_view:
                known[ino] = found
        return found

    # ------------------------------------------------------------------ counting

    def count(self, txn: Txn, quotas: Sequence[int], size: int, inodes: int) -> None:
        """Add to the usage of these quotas, if the transaction takes effect."""
        self._estimate.count(txn, quotas, HeldTotals(size, inodes))

    def place(self, file: OpenFile) -> bool:
        """Count a file's reservation for the quotas above it, and return whether they changed."""
        value = self._session.view.get(items.inode_key(file.ino))
        inode = None if value is None else Inode.decode(value)
        quotas = self.quotas_above(inode.parent) if inode is not None and inode.nlink else ()
        if quotas == file.quotas:
            return False
        self.reserve(file, -file.reserved)
        file.quotas = quotas
        self.reserve(file, file.reserved)
        return True

    def admit_write(self, file: OpenFile, size: int) -> None:
        """COMPAT(0.6): `place` a file, and raise EDQUOT if it cannot grow by `size`."""
        self.place(file)
        self.admit(None, file.quotas, size, 0)

    def room(self, quotas: Sequence[int]) -> int:
        """The bytes that `admit` accepts without asking for current sums."""
        self._estimate.require_recent()
        room = MAX_SIZE
        for ino in quotas:
            if limit := self._quotas[ino].bytes:
                used, _ = self._usage(ino)
                room = min(room, limit - used)
        return room

    def reserve(self, file: OpenFile, size: int) -> None:
        """Follow a change of the file's reservation."""
        for ino in file.quotas:
            self._reserved[ino] += size

    def _usage(self, ino: int, txn: Txn | None = None) -> tuple[int, int]:
        used = self._estimate.of(ino, txn)
        return used.held + self._reserved[ino], used.inodes

    def admit(
        self,
        txn: Txn | None,
        quotas: Sequence[int],
        size: int,
        inodes: int,
        freed: tuple[int, int] = (0, 0),
    ) -> None:
        """Raise EDQUOT if one of these quotas has no room; see `VolumeLimits.admit`."""
        if not quotas or (size <= 0 and inodes <= 0):
            return
        self._estimate.require_recent()
        if self._refusal(txn, quotas, size, inodes, freed) is None:
            return
        self._estimate.require_current()
        self._trim_reservations()
        if error := self._refusal(txn, quotas, size, inodes, freed):
            self._estimate.note_refusal()
            raise error

    def _refusal(
        self, txn: Txn | None, quotas: Sequence[int], size: int, inodes: int, freed: tuple[int, int]
    ) -> FsError | None:
        for ino in quotas:
            quota = self._quotas[ino]
            (used, files) = self._usage(ino, txn)
            used = used - freed[0]
            files = files - freed[1]
            if size > 0 and 0 < quota.bytes < used + size:
                limit = f"{human_size(quota.bytes)} of file data"
                return _exceeded(limit, human_size(used), human_size(size))
            if inodes > 0 and 0 < quota.files < files + inodes:
                return _exceeded(f"{quota.files} files and directories", str(files), str(inodes))
        return None

    def tightest(self, directory: int) -> list[tuple[int, int] | None]:
        """For bytes and for inodes: (limit, usage) of the quota above that has the least room."""
        found: list[list[tuple[int, int]]] = [[], []]
        for ino in self.quotas_above(directory):
            limits = self._quotas[ino].bytes, self._quotas[ino].files
            for pairs, limit, used in zip(found, limits, self._usage(ino), strict=True):
                if limit:
                    pairs.append((limit, max(0, used)))
        return [min(pairs, key=lambda pair: pair[0] - pair[1], default=None) for pairs in found]

    async def read_sums(self, max_age: float = 0.0) -> None:
        """COMPAT(0.4): `UsageEstimate.read_sums`."""
        await self._estimate.read_sums(max_age)


def _exceeded(limit: str, used: str, wanted: str) -> FsError:
    return fs_error(
        errno.EDQUOT,
        f"the quota of a directory on this path is {limit}, with {used} in use, so there is no"
        f" room for {wanted} more; delete data or raise the quota with `dfs quota set`",
    )
