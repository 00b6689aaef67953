"""The table of a volume's leases, which the leader and every client derive from the journal.

A lease covers its *root* inode and everything below it, by `Inode.parent`. A write lease overlaps
no other lease. Read leases may overlap each other. The write lease on `/` also covers inode 0, and
is the only kind that releases before 0.3 know. All other leases are *subtree leases*. Among
them, a *shared* lease covers only one directory and its files (`dfs.volume.grants.sharing`).

Leases change with DELEGATION and CLOSE entries (`dfs.volume.entries`), and each change increments
the table's epoch. Older releases read the entry of a subtree lease as one that names no holder.
"""

from collections.abc import Iterable
from enum import IntEnum
from typing import Final, NamedTuple

from dfs.base.ids import NO_SESSION, ROOT_INO, Ino, SessionId
from dfs.volume.records.entry_types import (
    CloseEntry,
    ConfigEntry,
    SubtreeLeaseEntry,
    TypedEntry,
    VolumeLeaseEntry,
)
from dfs.volume.records.params import VolumeParams

MAX_LEASES = 16  # that the planner of one session chooses
MAX_FILE_LEASES = 112  # further ones, on single files for which the session buffers writes
NO_ROOT = 0  # in a need that is about a file and not about a lease; older releases skip those
ANY_FILE = 0  # in such a need: all files in shared directories
PARAMETER: Final = "leases"  # holds the subtree leases in the control state of a checkpoint
_SHARED = 2  # marks a shared lease there, in the place of `Lease.write`


class LeaseStep(IntEnum):
    """What a DELEGATION entry or a `vol.lease` request does to the subtree leases of a session."""

    RETURN = 0
    READ = 1  # grants a read lease
    WRITE = 2  # grants a write lease
    INHERIT = 3  # the session gets the write leases of the predecessor that the entry closes
    SHARED = 4  # grants a shared lease


class LeaseNeed(IntEnum):
    """What a session needs from the holder of a lease before it can go on."""

    FLUSH = 0  # The holder commits what it has acknowledged, and keeps the lease.
    SHARE = 1  # Likewise, but it returns the lease if a smaller one would serve it as well.
    RECALL = 2  # The holder returns the lease.
    TURN = 3  # With `NO_ROOT`: the sessions that have asked for the file earlier go first.


class Lease(NamedTuple):
    """One row of the table; `epoch` is that of its grant."""

    sid: SessionId
    root: Ino
    write: bool
    epoch: int

    @property
    def shared(self) -> bool:
        """Whether it is a shared lease."""
        return isinstance(self, SharedLease)


class SharedLease(Lease):
    """The row of a shared lease, which always has `write`."""

    __slots__ = ()


class LeaseTable:
    """The leases after some journal entry.

    A session's *commit epoch* is the fencing token of the commits and intents under its write
    leases. It is the epoch of the grant that made the session a writer, and lasts until the session
    has no write lease left.
    """

    __slots__ = (
        "by_root", "by_session", "epoch", "granted_at", "holder", "partitioned", "shared",
        "sharers", "supported", "version", "write_granted_at", "writers",
    )  # fmt: skip

    def __init__(self) -> None:
        self.epoch = 0
        self.holder: SessionId = NO_SESSION  # of the write lease on `/`; 0 if there is none
        self.partitioned = False  # whether subtree leases exist; never together with `holder`
        self.by_root: dict[Ino, dict[SessionId, Lease]] = {}  # without the shared leases
        self.shared: dict[Ino, dict[SessionId, Lease]] = {}
        self.sharers: set[SessionId] = set()  # the holders of those
        self.by_session: dict[SessionId, dict[Ino, Lease]] = {}
        self.writers: dict[SessionId, int] = {}  # holders of write leases -> commit epoch
        # Journal positions after which no lease, and no write lease, has been granted.
        self.granted_at = self.write_granted_at = 0
        self.supported = False  # whether the present members have granted a subtree lease before
        self.version = 0  # changes whenever the rows do

    def apply(self, seq: int, entry: TypedEntry) -> None:
        """Apply journal entry `seq`, of any kind but CHECKPOINT."""
        if isinstance(entry, SubtreeLeaseEntry):
            self.epoch = entry.epoch
            self._step(seq, entry)
        elif isinstance(entry, VolumeLeaseEntry):
            self.epoch = entry.epoch
            if entry.holder or self.holder:
                self.lease_whole_volume(seq, entry.holder)
        elif isinstance(entry, CloseEntry):
            if ended := [row for sid in entry.sids for row in self.of(sid)]:
                self.epoch += 1
                self._remove(ended)
        elif isinstance(entry, ConfigEntry):
            self.supported = False
            self.granted_at = self.write_granted_at = seq  # Earlier requests checked other members.

    def lease_whole_volume(self, seq: int, holder: SessionId) -> None:
        """Replace all rows by the write lease on `/`, or by nothing if `holder` is 0."""
        self._remove([row for sid in self.by_session for row in self.of(sid)])
        if holder:
            self._add(seq, Lease(holder, ROOT_INO, True, self.epoch), self.epoch)

    def _step(self, seq: int, entry: SubtreeLeaseEntry) -> None:
        sid = entry.holder
        step = entry.step
        if step == LeaseStep.RETURN:
            self._remove([row for row in self.of(sid) if row.root in entry.roots])
            return
        inherited = {row.root for row in self.of(entry.closed) if row.shared}
        self._remove(self.of(entry.closed))
        self.supported |= step != LeaseStep.INHERIT
        for root in entry.roots:
            kind = SharedLease if step == LeaseStep.SHARED or root in inherited else Lease
            self._add(seq, kind(sid, root, step != LeaseStep.READ, self.epoch), self.epoch)

    def _add(self, seq: int, row: Lease, commit_epoch: int) -> None:
        index = self.shared if row.shared else self.by_root
        index.setdefault(row.root, {})[row.sid] = row
        self.by_session.setdefault(row.sid, {})[row.root] = row
        self.granted_at = seq
        if row.write:
            self.write_granted_at = seq
            self.writers.setdefault(row.sid, commit_epoch)
        self._changed()

    def _remove(self, rows: Iterable[Lease]) -> None:
        for ended in rows:
            sid, root, _, _ = ended
            index = self.shared if ended.shared else self.by_root
            del index[root][sid], self.by_session[sid][root]
            if not index[root]:
                del index[root]
            if not any(row.write for row in self.by_session[sid].values()):
                self.writers.pop(sid, None)
            if not self.by_session[sid]:
                del self.by_session[sid]
        self._changed()

    def _changed(self) -> None:
        self.holder = self.writer_at(ROOT_INO)
        self.partitioned = bool(self.by_session) and not self.holder
        self.sharers = {sid for rows in self.shared.values() for sid in rows}
        self.version += 1

    def of(self, sid: SessionId) -> list[Lease]:
        """The leases of a session."""
        return [*self.by_session.get(sid, {}).values()]

    def at(self, root: Ino) -> dict[SessionId, Lease]:
        """The leases of any kind with this root, by holder."""
        return self.by_root.get(root) or self.shared.get(root, {})

    def writer_at(self, root: Ino) -> SessionId:
        """The session that holds a write lease with this root, or 0."""
        # A write lease is alone at its root, so the first row decides.
        for row in self.by_root.get(root, {}).values():
            return row.sid if row.write else NO_SESSION
        return NO_SESSION

    # ----------------------------------------------------------------------------- checkpoints

    def save(self, seq: int, params: VolumeParams) -> VolumeParams:
        """Add the subtree leases to the volume's parameters, for the checkpoint entry `seq`.

        An older leader copies the parameter into its own checkpoints. The `seq` in it marks those
        copies as outdated.
        """
        if not (self.partitioned or self.supported):
            return params
        rows = [row for sid in self.by_session for row in self.of(sid)] if self.partitioned else []
        saved = tuple(
            (r.sid, r.root, _SHARED if r.shared else r.write, r.epoch, self.writers.get(r.sid, 0))
            for r in rows
        )
        return {**params, PARAMETER: (seq, self.supported, saved)}

    def restore(self, seq: int, params: VolumeParams, epoch: int, holder: SessionId) -> None:
        """Replace the table by the one in the control state of the checkpoint entry `seq`."""
        self.epoch = epoch
        self.lease_whole_volume(seq, holder)
        self.granted_at = self.write_granted_at = seq
        saved_at, supported, rows = params.get(PARAMETER, (0, False, ()))
        self.supported = saved_at == seq and supported
        if saved_at != seq:
            return
        for sid, root, mode, granted, commit_epoch in rows:
            kind = SharedLease if mode == _SHARED else Lease
            self._add(seq, kind(sid, root, bool(mode), granted), commit_epoch)


def grants_subtree(entry: TypedEntry) -> bool:
    """Whether the entry grants a subtree lease, which counts as a write of `items.LEASES_KEY`."""
    return isinstance(entry, SubtreeLeaseEntry) and entry.step != LeaseStep.RETURN
