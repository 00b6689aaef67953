"""Standing: which session a client has at its volume now, and what it knows of the volume by it.

The parts of a `Session` share this state: who follows the volume (`Watcher`), who holds its
delegation (`LeaseHolder`) and who commits (`Committer`).  It calls none of them; whoever must know
when a session begins or is lost, or what others changed, adds a function to one of the `on_*`
lists.
"""

import errno
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from dfs.base import ids
from dfs.base.gc_epochs import gc_epoch_of
from dfs.client.connect import Cluster
from dfs.client.session.feed import Entries, Gone, JournalFeed
from dfs.client.session.freshness import FRESH_SECONDS, Freshness
from dfs.client.session.open_sessions import OpenSessions
from dfs.client.session.recovery import LastCommit, SessionRecovery
from dfs.client.session.router import ATTEMPT_TIMEOUT, VolumeRouter
from dfs.client.session.write_lease import WriteLease
from dfs.errors import FsError, UnknownMethod, VolumeDeleted
from dfs.volume import entries

if TYPE_CHECKING:
    from dfs.volume.view import View

log = logging.getLogger(__name__)

OnChange = Callable[[Sequence[bytes] | None], None]
OnFenced = Callable[[bool, set[int]], None]
OnClosed = Callable[[Sequence[int]], None]
Renew = Callable[[Mapping[bytes, int]], Awaitable[int]]  # chunks and their lengths -> their stamp


class SessionState:
    """One client's standing at one volume, through all the sessions that it has there.

    `sid` is the present session, and `generation` counts them: what an answer says of a session is
    no news when the next one is open already.  While it is `over` there is none.
    """

    def __init__(self, cluster: Cluster, volume: bytes, *, mode: str, deadline: float) -> None:
        """No session yet; `mode` and `deadline` as of `Session`."""
        self.cluster = cluster
        self.clock = cluster.clock
        self.volume = volume
        self.exclusive = mode == "rwx"
        self.mode = "rw" if self.exclusive else mode
        self.deadline = deadline
        self.params: dict[str, Any] = {}
        self.sid: ids.SessionId = 0
        self.minted = 0  # inode numbers that the present session has given out
        self.generation = 0
        self.over = True
        self.closing = False
        self.renew: Renew | None = None
        self.recovery = SessionRecovery()
        self.nonce = b""  # of the present session
        self.doubtful = b""  # of the last one that sent what must not be repeated blindly
        self.fates: dict[bytes, LastCommit] = {}  # of last requests, by the session's nonce
        self._round = 0  # of the collector, by the newest MARK seen here
        self.ended = ""  # why no other session takes the place of this one, if none does
        self._deleted: VolumeDeleted | None = None  # if that is why
        self.router = VolumeRouter(cluster, volume)
        self.freshness = Freshness(cluster.clock)
        self.lease = WriteLease()
        self.writers = OpenSessions()
        self.feed = JournalFeed(cluster.blobs, volume, self._known, self._note, deadline)
        self.view: View  # since the first open
        self.holding: Callable[[], tuple[int, ...]] = tuple  # see `Session.set_open_orphans_source`
        self.parting: Callable[[Callable[[], None]], None] | None = (
            None  # see `Session.on_lease_recall`
        )
        self.on_opened: list[Callable[[], None]] = []
        self.on_change: list[OnChange] = []
        self.on_fenced: list[OnFenced] = []
        self.on_closed: list[OnClosed] = []
        self.on_asked: list[Callable[[], None]] = []  # the home wants to know our locks
        self.on_flush: list[Callable[[int], None]] = []  # with the number of the entry that asks

    @property
    def company(self) -> bool:
        """See `Session.has_peers`."""
        return self.writers.company(self.sid)

    # ------------------------------------------------------------------ sessions

    def begin(self, sid: ids.SessionId, root: bytes, seq: int, params: dict[str, Any]) -> None:
        """A session was opened; its view begins at the checkpoint `root`, which covers `seq`."""
        rolled_back = self.generation > 0 and _timeline(params) != _timeline(self.params)
        self.params = params
        self.note_gc_cycle(params.get("round", 0))
        self.writers.forget()
        self.feed.start(root, seq, params["salt"])
        self.view = self.feed.view
        self.generation += 1
        self.sid, self.minted = sid, 0
        self.over = False
        if rolled_back:
            log.warning(
                "volume %s was rolled back: uncommitted changes are discarded", self.volume.hex()
            )
            for fn in self.on_fenced:
                fn(True, set())

    def note_gc_cycle(self, number: int) -> None:
        """A round of the collector has begun in the volume."""
        self._round = max(self._round, number)

    @property
    def min_gc_epoch(self) -> int:
        """See `Session.min_gc_epoch`."""
        return gc_epoch_of(self._round - 1) if self._round > 1 else 0

    def lose(self, why: str, generation: int = 0) -> None:
        """The session is over; the next one will be opened, unless it was exclusive.

        `generation`: what the session was when the question was asked whose answer says so; that
        answer is no news when the next one is open already.
        """
        if self.over or self.closing or generation not in (0, self.generation):
            return
        log.warning("session %x on volume %s has ended: %s", self.sid, self.volume.hex(), why)
        self.over = True
        self.freshness.lose()
        if self.exclusive:
            self._end("the exclusive session has ended: mount again")
        self.freshness.limit = FRESH_SECONDS
        self.router.leader = None
        held = self.lease.held
        error = FsError(
            "the session was lost, together with changes that were not yet on stable storage",
            errno.EIO,
        )
        lost = self.lease.lose(error)
        for fn in self.on_fenced:
            fn(held or bool(self.ended), lost)

    def deleted(self, e: VolumeDeleted) -> None:
        """The volume is gone, and with it what still waits to be committed."""
        log.warning("%s: all further reads and writes fail", e)
        self._deleted = e
        self._end(str(e))
        for fn in self.on_fenced:
            fn(True, set())

    def _end(self, why: str) -> None:
        """No other session will be opened: whoever waits for one is told why."""
        self.ended = why
        self.freshness.end()

    def check(self) -> None:
        """Raise `FsError` EIO if no session will be opened any more; see `Session.check`."""
        if self.ended:
            raise FsError(self.ended, errno.EIO) from self._deleted

    async def wait_fresh(self, give_up: float, began: float | None = None) -> None:
        """Until the view may answer an operation that `began` at a monotonic time, or begins now.

        Raises `FsError`: EIO at the monotonic time `give_up`, EACCES if the homes refuse us.
        """
        began = self.clock.monotonic() if began is None else began
        if not (self.over or self.freshness.refused or self.freshness.covers(began)):
            self.freshness.look()  # the watch under way may be older, and may wait for seconds
        if not await self.freshness.wait(give_up, began):
            self.check()
            if self.freshness.refused:
                raise FsError(self.freshness.refused, errno.EACCES)
            raise self.router.no_quorum(self.deadline)

    # ------------------------------------------------------------------ entries

    async def absorb(self, received: Entries) -> None:
        """Apply entries that came from a home."""
        while True:
            root = self.view.root
            try:
                moved = await self.feed.absorb(received)
            except Gone as e:
                await self._leave(root, e)
                received = ()
            else:
                break
        if moved:
            self.freshness.wake()

    async def fetch(self, hashes: Sequence[bytes]) -> None:
        """Get tree nodes into the cache, or move the view to a tree that is there.

        Whoever slept for some rounds of the collector has an old one.  Raises `FsError` EIO.
        """
        root = self.view.root
        try:
            await self.feed.fetch(hashes)
        except Gone as e:
            await self._leave(root, e)

    async def _leave(self, root: bytes, error: Gone) -> None:
        """Go on from the newest tree; raises `error` if there is no newer one than `root`."""
        if self.view.root != root or self.over:
            return  # somebody else has been here, or the next session will begin with the newest
        try:
            _, _, covered, newest, *_ = await self.router.ask_any(
                "vol.mark", (self.volume, entries.SAME), timeout=ATTEMPT_TIMEOUT
            )
        except UnknownMethod:  # homes of that version delete nothing
            raise error from None
        view = self.view
        if covered <= view.root_seq:
            if view.root == root:
                raise error
        elif covered > view.seq:
            self.jump(newest, covered)
        else:
            view.rebase(newest, covered)

    def jump(self, root: bytes, seq: int) -> None:
        """The home has forgotten the entries up to `seq`: go on from the checkpoint `root`."""
        self.feed.reset(root, seq)
        self.writers.forget()
        for fn in self.on_change:
            fn(None)

    def _known(self, entry: entries.JournalEntry, seq: int) -> bool:
        """Whether the view's next entry holds what was done here; then the view has it."""
        held = self.lease
        if entry.kind != entries.DATA or not held.batches:
            return False
        sid, no, *_ = entry.body[0][0]
        if sid != self.sid or not held.journaled < no <= held.no:
            self.lose("another client changed the volume while this session held the write lease")
            return False
        held.confirm(self.view, no, seq)
        return True

    def _note(self, entry: entries.JournalEntry, changed: list[bytes]) -> None:
        if entries.rolls_back(entry, self.view.seq):
            for fn in self.on_change:
                fn(None)
        if entry.kind == entries.DATA:
            if changed and any(part[0] != self.sid for part in entry.body[0]):
                for fn in self.on_change:
                    fn(changed)
            return
        if entries.flushes(entry) and self.mode == "rw":
            for asked in self.on_flush:
                asked(self.view.seq)
        self.writers.note(entry)
        self.note_gc_cycle(entries.marked(entry))
        ended = entries.closed(entry)
        if self.sid in ended:
            self.lose("the volume's leader closed it")
        if ended:
            for told in self.on_closed:
                told(ended)


def _timeline(params: dict[str, Any]) -> int:
    """Which timeline a volume is on: another one if it was rolled back."""
    return int(params.get(entries.TIMELINE, 0))
