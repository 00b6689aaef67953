"""Keeps the dirty pages of a mapping from undoing a change that the dead process never saw.

The base for merging such pages ends with the process (`dfs.fuse.cache.pages.mapped_pages`). For
each file that may be mapped, the log therefore has the version of the content from which the
kernel's pages are. If the successor finds another one, it refuses them, and `msync` fails.

A program that never syncs its mapping, like LMDB with its lock file, does not see that error. The
record therefore follows each change by this mount, including those whose result has not arrived.
"""

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import trio

from dfs.base.codec import pack, unpack
from dfs.client.filesystem import FileSystem
from dfs.client.session.commit.commit_trace import was_committed
from dfs.client.session.recovery import LastCommit
from dfs.fuse.cache.pages.mapped_pages import LINGER, MappedPages
from dfs.fuse.survive.handoff_log import HandoffLog
from dfs.fuse.survive.inode_log import InodeRecords
from dfs.fuse.survive.record_kinds import RecordKind
from dfs.volume import effects, items
from dfs.volume.effects import OP, Effect
from dfs.volume.localtxn import LocalTxn
from dfs.volume.trees.tree import Missing
from dfs.volume.view import Txn

OVERTAKEN = -1  # in the place of a version, as long as the pages need a base


class _Record(NamedTuple):
    version: int
    commit: int = 0  # the number of a request whose result is unknown
    changes: Sequence[int] = ()  # for each version that it adds, the index of the transaction


class LoggedPageVersions:
    """The versions of the files that may be mapped."""

    _fs: FileSystem  # from `restore` on
    _mapped: MappedPages  # likewise

    def __init__(self, handoff: HandoffLog) -> None:
        self._records = InodeRecords(handoff, RecordKind.PAGE_VERSION)
        self._versions: dict[int, int] = {}  # by inode
        self._commit = 0  # the request that is on its way
        self._sent: Sequence[Sequence[Effect]] = ()  # the effects of its transactions
        self._changing: dict[int, list[int]] = {}  # `_Record.changes` of that request, by inode
        self._overtaken = trio.lowlevel.ParkingLot()

    async def restore(
        self, fs: FileSystem, mapped: MappedPages, mappable: set[int], last_commit: LastCommit
    ) -> None:
        """Check the inherited files, and begin to record. Call it before replaying changes."""
        self._fs = fs
        self._mapped = mapped
        for ino, content in [*self._records.items()]:
            if ino in mappable:
                version, commit, changes = unpack(content)
                added = sum(was_committed(last_commit, commit, index) for index in changes)
                self._record(ino, version + added)
            else:
                self._records.drop(ino)
        mapped.on_opened = self._opened
        mapped.on_released = self._released
        mapped.on_overtaken = partial(self._record, version=OVERTAKEN)
        fs.session.on_change(self._changed_elsewhere)
        for ino in [*self._versions]:
            found = await fs.session.peek(partial(_version, ino))
            if found is None:  # The operation that creates the file has yet to be redone.
                continue
            # The record is ahead by the operations under a lease, which an heir will redo.
            is_ahead = bool(last_commit) and found < self._versions[ino]
            if found != self._versions[ino] and not is_ahead:
                self._record(ino, OVERTAKEN)

    def is_overtaken(self, ino: int) -> bool:
        """Whether the kernel's pages may be from an earlier content of the file."""
        return self._versions.get(ino) == OVERTAKEN

    async def run(self) -> None:
        """Record the version again once the kernel has dropped the old pages, until cancelled."""
        while True:
            while OVERTAKEN not in self._versions.values():
                await self._overtaken.park()
            await trio.sleep(LINGER / 2)
            for ino in [*filter(self.is_overtaken, self._versions)]:
                if self._mapped.is_settled(ino):
                    self._record(ino, self._version_in_view(ino))

    def operation_applied(self, changes: Mapping[bytes, bytes | None]) -> None:
        """Follow an operation under a write lease."""
        if not self._versions:
            return
        for ino in self._followed(changes):
            if (value := changes[items.inode_key(ino)]) is not None:
                self._record(ino, items.inode_fields(value)[items.F_DATAVER])

    def transactions_sending(self, no: int, txns: Sequence[Sequence[Effect]]) -> None:
        """Record which transactions would add a version. The previous request has a result."""
        self.end_commit()
        self._commit = no
        self._sent = txns
        if self._versions:
            self._changing = _version_changes(txns)
            for ino in self._changing.keys() & self._versions.keys():
                self._record(ino, self._versions[ino])

    def transactions_applied(self, no: int, verdicts: Sequence[bool]) -> None:
        """Follow a commit that the view has from now on."""
        if no == self._commit:
            self.end_commit(verdicts)

    def end_commit(self, verdicts: Sequence[bool] = ()) -> None:
        """Forget the request that was on its way. Without `verdicts`, it has added no version."""
        changing = self._changing
        self._changing = {}
        self._commit = 0
        self._sent = ()
        for ino in changing.keys() & self._versions.keys():
            if not self.is_overtaken(ino):
                added = sum(verdicts[index] for index in changing[ino]) if verdicts else 0
                self._record(ino, self._versions[ino] + added)

    def _opened(self, ino: int) -> None:
        if ino not in self._versions:
            self._changing = self._changing or _version_changes(self._sent)
            self._record(ino, self._version_in_view(ino))

    def _released(self, ino: int) -> None:
        self._versions.pop(ino, None)
        self._records.drop(ino)

    def _changed_elsewhere(self, keys: Sequence[bytes] | None) -> None:
        """Follow a change that leaves the pages valid, such as a larger size.

        `MappedPages` has reported all others, except for files that the recovery has yet to reopen.
        """
        if not self._versions:
            return
        for ino in self._followed(map(items.inode_key, self._versions) if keys is None else keys):
            version = self._version_in_view(ino)
            if version != self._versions[ino]:
                self._record(ino, version if ino in self._mapped.files else OVERTAKEN)

    def _followed(self, keys: Iterable[bytes]) -> list[int]:
        """The files whose inodes have these keys, and whose pages are from a known version."""
        inos = (int.from_bytes(key[:8]) for key in keys if key[effects.TYPE_BYTE] == items.INODE)
        return [ino for ino in inos if self._versions.get(ino, OVERTAKEN) != OVERTAKEN]

    def _version_in_view(self, ino: int) -> int:
        try:
            return _version(ino, LocalTxn(self._fs.session.view)) or 0
        except Missing:
            self._fs.session.prefetch_inode(ino)
            return OVERTAKEN  # `run` tries again.

    def _record(self, ino: int, version: int) -> None:
        if version != OVERTAKEN:
            record = _Record(version, self._commit, self._changing.get(ino, ()))
        elif self.is_overtaken(ino):
            return
        else:
            record = _Record(OVERTAKEN)
            self._overtaken.unpark_all()
        self._versions[ino] = version
        self._records.put(ino, pack(tuple(record)))


def _version(ino: int, txn: Txn) -> int | None:
    value = txn.get(items.inode_key(ino))
    return None if value is None else int(items.inode_fields(value)[items.F_DATAVER])


def _version_changes(txns: Sequence[Sequence[Effect]]) -> dict[int, list[int]]:
    """`_Record.changes` of each file whose content these transactions change."""
    found: dict[int, list[int]] = {}
    for index, txn in enumerate(txns):
        for effect in txn:
            if effect[OP] != effects.PATCH or effect[effects.KEY][effects.TYPE_BYTE] != items.INODE:
                continue
            ino = int.from_bytes(effect[effects.KEY][:8])
            for field, _, _ in effect[effects.CHANGES]:
                if field == items.F_DATAVER:
                    found.setdefault(ino, []).append(index)
    return found
