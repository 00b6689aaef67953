"""The callbacks through which a session notifies its own parts and the layers above it."""

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from dfs.client.session.commit.staged_batch import StagedBatch
from dfs.client.session.commit.stranded import HeldLock, ReintegrationResult
from dfs.volume.effects import Effect
from dfs.wire.methods.watch_rpc import Access

OnChange = Callable[[Sequence[bytes] | None], None]
OnAccess = Callable[[Collection[int]], None]
AdoptAccesses = Callable[[Sequence[Access]], None]
OnFenced = Callable[[bool, set[int]], None]
OnClosed = Callable[[Sequence[int]], None]
OnRecall = Callable[[Callable[[], None]], None]
BeforeChange = Callable[[Sequence[Effect] | None], None]
Renew = Callable[[Mapping[bytes, int]], Awaitable[int]]
BeforeCommit = Callable[[Collection[bytes]], Awaitable[None]]
StoreStaged = Callable[[StagedBatch], Awaitable[None]]
Freeze = Callable[[], AbstractAsyncContextManager[None]]
Reintegrate = Callable[[], Awaitable[ReintegrationResult]]

DIRECTORY_SUMS = b"sums"  # in `Missing.hashes`: the operation waits for `SessionHooks.read_sums`
FREE_SPACE = b"space"  # the same for `SessionHooks.wait_for_space`


class WriteBuffers(Protocol):
    """The writes that a mount has acknowledged, but that are in no transaction yet."""

    @property
    def files(self) -> Mapping[int, object]:
        """The inodes that have such writes."""

    def written_at(self, ino: int) -> float:
        """The monotonic time of the last write to an open file."""

    async def before_return(self) -> None:
        """Called before a write lease ends, while it still takes writes."""

    def commit_nowait(self, ino: int) -> bool:
        """Commit the writes to a file if that needs no wait."""

    async def commit(self, ino: int) -> bool:
        """Commit the writes to a file, and return whether that has succeeded."""

    async def lose_right(self, ino: int) -> None:
        """Keep the writes to a file from landing on bytes that another client changes later."""


class SessionHooks:
    """The callbacks of one `Session`. Each comment names the code that registers them."""

    def __init__(self) -> None:
        self.opened: list[Callable[[], None]] = []  # the parts of a session; Session.on_opened
        self.lock_report_wanted: list[Callable[[], None]] = []  # LockClient
        self.leases_changed: list[Callable[[], None]] = []  # SubtreeLeases
        self.write_lease_stopped: list[Callable[[], None]] = []  # LockClient
        self.flush_requested: list[Callable[[int], None]] = []  # FlushResponder
        self.locks_surveyed: list[Callable[[int], None]] = []  # Session.run
        self.fenced: list[OnFenced] = []  # the parts of a session, and Session.on_fenced
        self.changed: list[OnChange] = []  # Session.on_change
        self.accessed: list[OnAccess] = []  # Session.on_access
        self.adopt_accesses: AdoptAccesses | None = None  # Session.set_access_adopter
        self.changing: list[BeforeChange] = []  # Session.before_change
        self.committed: list[OnChange] = []  # Session.on_own_commit
        self.closed: list[OnClosed] = []  # Session.on_closed
        self.flush_steps: list[Callable[[], Awaitable[None]]] = []  # Session.on_flush
        self.freeze: Freeze | None = None  # Session.set_freezer
        self.is_uploading: Callable[[], bool] = bool  # Session.set_upload_probe
        self.written_files: Callable[[], Collection[int]] = tuple  # set_written_files_source
        self.lease_recall: OnRecall | None = None  # Session.on_lease_recall
        self.write_buffers: WriteBuffers | None = None  # Session.set_write_buffers
        self.before_commit: BeforeCommit | None = None  # Session.before_commit
        self.store_staged: StoreStaged | None = None  # Session.set_staged_writer
        self.reintegrate: Reintegrate | None = None  # Session.set_reintegrator
        self.holds_locks: Callable[[], bool] = bool  # LockClient
        self.strand_locks: Callable[[], list[HeldLock]] = list  # LockClient
        self.read_sums: Callable[[], Awaitable[None]] | None = None  # Session.set_sums_reader
        self.wait_for_space: Callable[[], Awaitable[None]] | None = None  # Session.set_space_waiter
        self.renew_chunks: Renew | None = None  # Session.set_chunk_renewer
        self.open_orphans: Callable[[], tuple[int, ...]] | None = None  # set_open_orphans_source

    def notify_changing(self, effects: Sequence[Effect] | None) -> None:
        """Call the callbacks of `Session.before_change`."""
        for fn in self.changing:
            fn(effects)

    def notify_changed(self, keys: Sequence[bytes] | None) -> None:
        """Call the callbacks of `Session.on_change`."""
        for fn in self.changed:
            fn(keys)

    def notify_fenced(self, discard: bool, inos: set[int]) -> None:
        """Call the callbacks of `Session.on_fenced`."""
        for fn in self.fenced:
            fn(discard, inos)
