"""The state of one volume in `dfs.testing.client.fake_cluster`."""

from collections.abc import Iterable
from typing import Any

import trio

from dfs.base.ids import NO_SESSION, SessionId
from dfs.metadata.leader.clients.open_orphans import OpenOrphanReports
from dfs.volume import effects as fx
from dfs.volume import entries, items
from dfs.volume.conflict_window import ConflictWindow
from dfs.volume.effects import OP

# The fields of a session: the number of its last commit that wrote, the answer to its last commit,
# and the mode and the nonce with which it was opened.
F_NO, F_ANSWER, F_MODE, F_NONCE = range(4)


def chunks_named(effects: Iterable[fx.Effect]) -> set[bytes]:
    """The IDs of the chunks to which the effects add references."""
    named = set()
    for effect in effects:
        if effect[OP] != fx.PUT:
            continue
        _, kind, *_ = items.split_key(effect[fx.KEY])
        if kind == items.EXTENT:
            extent = items.decode_extent(effect[fx.VALUE])
            if extent[1] == 1:  # It is in a chunk.
                _, _, chunk_id, _, _ = extent
                named.add(chunk_id)
    return named


class FakeVolume:
    """One volume: its journal as a list, its sessions and its lease holder."""

    def __init__(self, params: dict[str, Any], genesis: bytes, *, system: bool) -> None:
        self.params = params
        self.system = system
        self.log: list[bytes] = [genesis]  # entry of seq n at index n - 1
        self.covered = 0  # the seq of the last entry that the checkpoint includes
        self.root = b""  # the root hash of the checkpoint's tree
        self.sessions: dict[SessionId, list[Any]] = {}  # sid -> [no, answer, mode, nonce]
        self.epoch = 0  # of the write lease
        self.holder = NO_SESSION  # the ID of the session that has the write lease, or 0
        self.wanted_at: float | None = None  # when the write lease was recalled
        # lease state in the holder's last watch
        self.reported_lease: tuple[int, int, bool] | None = None
        self.window = ConflictWindow(0, 1 << 40)
        self.named: set[bytes] = set()  # chunks that some commit named
        self.deleted = False
        self.holdings = OpenOrphanReports()
        self.news = trio.Event()

    @property
    def seq(self) -> int:
        return len(self.log)

    def append(self, kind: int, *body: Any) -> int:
        """Append an entry to the journal and return its number."""
        self.log.append(entries.encode(kind, 1_000_000_000 + self.seq, *body))
        self.wake()
        return self.seq

    def wake(self) -> None:
        """Wake the tasks that wait for new entries or for the write lease."""
        self.news.set()
        self.news = trio.Event()

    @property
    def delegation(self) -> tuple[int, int, bool]:
        """The lease state as replies carry it: (epoch, holder, recalled)."""
        return self.epoch, self.holder, self.wanted_at is not None

    def delegate(self, holder: SessionId, *closed: SessionId) -> int:
        """Grant the write lease to `holder` (0: none); the entry also closes `closed`."""
        self.epoch = self.epoch + 1
        self.holder = holder
        self.wanted_at = None
        return self.append(entries.DELEGATION, self.epoch, holder, *closed)

    def want(self) -> None:
        """Recall the write lease."""
        if self.holder and self.wanted_at is None:
            self.wanted_at = trio.current_time()
            self.wake()

    def close(self, sid: SessionId) -> None:
        if self.sessions.pop(sid, None) is not None:
            if sid == self.holder:
                self.epoch = self.epoch + 1
                self.holder = NO_SESSION
                self.wanted_at = None
            self.append(entries.CLOSE, (sid,))

    def after(self, seq: int) -> tuple[tuple[int, bytes], ...]:
        """Entries after `seq`, with their numbers."""
        return tuple((i + 1, self.log[i]) for i in range(seq, self.seq))

    def opened(self, nonce: bytes) -> SessionId:
        """Return the session that was opened with this nonce, or 0."""
        return next(
            (sid for sid, session in self.sessions.items() if session[F_NONCE] == nonce), NO_SESSION
        )
