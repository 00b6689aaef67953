"""A session: what a client reads and changes a volume by.

Concurrency contract.  Everything runs on one trio loop, so code between two awaits is atomic.  Six
tasks serve a session: *commit* (`Committer`: the only one that changes the volume, one request in
flight), *watch* (`Watcher`: long poll; also the session's beat, and the only one that opens and
reopens), *sync* (`Watcher`: confirmed reads on demand), *stall* (`StallMonitor`: why commits wait,
when they do), *flush* (`FlushResponder`: commits what is held back when all sessions are asked to)
and *lock* (`LockClient`, which has another one for who waits his turn).  All but *stall* and
*flush* hand journal entries to the `JournalFeed`, which applies them in order.  An operation is a
pure function on a `Txn` of the view and may be run any number of times.

The view is *fresh* while the last confirmed answer was asked for less than 1.5 s ago, or 12 s while
the session holds the volume's delegation (`dfs.client.session.write_lease`): then nobody else can
change it, and operations are committed here first.  A view that is not fresh answers nothing:
operations wait for an answer that is new enough for them (`Freshness.covers`) until the deadline,
then EIO.

The module is longer than most because it is all that the rest of the client sees of a session; what
its tasks do is in modules of their own.
"""

import contextlib
import errno
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import Any, TypeVar

import trio

from dfs.base import ids
from dfs.client.connect import Cluster
from dfs.client.session import closing
from dfs.client.session.change_recorder import ChangeRecorder, Ranges
from dfs.client.session.commit_trace import CommitTrace
from dfs.client.session.committer import BeforeCommit, Committer
from dfs.client.session.flushing import FlushResponder
from dfs.client.session.lease_holder import LeaseHolder
from dfs.client.session.lock_client import LockClient
from dfs.client.session.old_names import OldSessionNames
from dfs.client.session.open_orphans import OpenOrphans, query_open_orphans
from dfs.client.session.recovery import SessionRecovery
from dfs.client.session.stall import STALLED, no_space_error
from dfs.client.session.state import OnChange, OnClosed, OnFenced, Renew, SessionState
from dfs.client.session.submission import Submission
from dfs.client.session.watcher import Watcher
from dfs.client.session.write_lease import LEASE_SECONDS
from dfs.errors import DfsError, FsError, Outdated
from dfs.volume.localtxn import LocalTxn
from dfs.volume.tree import Missing
from dfs.volume.validation import sets_limits
from dfs.volume.view import NodeCache, Txn, View

T = TypeVar("T")
Change = tuple[bytes, bytes | None]  # an item and its new value, None if it is removed
INHERIT = 5.0  # seconds to hear that we have the delegation
FASTER = 3  # conflicts after which a transaction wants its turn
DEADLINE = 30.0  # seconds until an operation gives up with EIO


class Session(OldSessionNames):
    """One client's session at one volume.

    `view` is the volume as this session knows it, `params` the volume's genesis parameters, `sid`
    the session's id (it changes when the session is replaced after a loss).  `mode` is "rw" or
    "ro".  All that changes is in its `SessionState`, which the tasks share.

    An *exclusive* session is the only one that writes, so whoever uses it may keep what it writes
    for longer than the session knows of.  Hence it is not replaced when it is lost: what is written
    later could undo what others did in between.  Every operation fails from then on, as it does in
    any session once its volume was deleted.
    """

    def __init__(
        self,
        cluster: Cluster,
        volume: bytes,
        *,
        mode: str = "rw",
        name: str = "",
        deadline: float = DEADLINE,
        delegate: bool = False,
        force: bool = False,
        nodes: NodeCache | None = None,
        succession: SessionRecovery | None = None,
    ) -> None:
        """Prepare; `run` opens it.  `delegate`: ask for the volume's delegation when it is busy.

        `mode`: "rw", "ro", or "rwx" for an exclusive session that reads and writes; with `force`
        the sessions end that keep it out.  `nodes`: see there.  `succession`: whose place it takes.
        """
        self._standing = standing = SessionState(cluster, volume, mode=mode, deadline=deadline)
        standing.recovery = succession or standing.recovery
        self.locks = LockClient(standing)
        if standing.exclusive:
            self.locks.keep_local()
        self._holder = LeaseHolder(standing, delegate=delegate)
        self._committer = Committer(standing, self._holder)
        self._watcher = Watcher(standing, self._holder, name, force=force)
        self._flusher = FlushResponder(standing, self._committer.commit_pending)
        self.cluster = cluster
        self.volume = volume
        self.name = name
        self.homes = standing.router  # COMPAT(0.1)
        self.mode = standing.mode
        self.exclusive = standing.exclusive
        self.deadline = deadline
        self._clock = cluster.clock
        self._feed = standing.feed
        if nodes is not None:
            self._feed.nodes = nodes
        self._freshness = standing.freshness
        self._delegation = standing.lease

    # ------------------------------------------------------------------ life

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Open, report started, then serve until cancelled.

        Raises what the first open raises: `VolumeNotFound`/`NotFound`, `InUse` when a session that
        lives keeps this one out, or `FsError`: EIO when no home answers within the deadline, ENOSPC
        when the homes' disks are full.
        """
        await self._watcher.open()
        task_status.started()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watcher.watch)
            nursery.start_soon(self._committer.run)
            nursery.start_soon(self._committer.stall.run)
            nursery.start_soon(self._watcher.sync)
            nursery.start_soon(self._flusher.run)
            nursery.start_soon(self.locks.run)
            nursery.start_soon(self.locks.follow)

    async def close(self) -> None:
        """Tell the home that the session ends; best effort, the home also notices silence.

        Call it also when `run` failed or was cancelled: the home may have opened the session.
        """
        standing = self._standing
        standing.closing = True
        if standing.over:
            await self._watcher.withdraw()
        else:
            await closing.close(standing.router, self.volume, self.sid)

    def lose(self, why: str, generation: int = 0) -> None:
        """COMPAT(0.1): give the session up; see `SessionState.lose`."""
        self._standing.lose(why, generation)

    async def wait_news(self) -> None:
        """COMPAT(0.1): wait until the view has changed or was confirmed."""
        await self._freshness.wait_news()

    def on_change(self, fn: OnChange) -> None:
        """Call `fn(keys)` after others' effects were applied; None = anything may differ."""
        self._standing.on_change.append(fn)

    def on_fenced(self, fn: OnFenced) -> None:
        """Call `fn(held, inos)` when the session was lost; a new one is opened by itself.

        `held`: it had the delegation, or no other one will be opened: nothing of before may be
        committed any more.  `inos`: inodes with acknowledged changes that are lost, because they
        were not committed.
        """
        self._standing.on_fenced.append(fn)

    def on_closed(self, fn: OnClosed) -> None:
        """Call `fn(sids)` when the journal says that sessions ended."""
        self._standing.on_closed.append(fn)

    def on_lease_recall(self, fn: Callable[[Callable[[], None]], None] | None) -> None:
        """Call `fn(part)` when others want the volume that is delegated to us; None: nobody.

        They can change nothing before `part()` is called, which must be soon.
        """
        self._standing.parting = fn

    def on_flush(self, fn: Callable[[], Awaitable[None]], *, first: bool = False) -> None:
        """Await `fn()` when all sessions of the volume are asked to commit what programs wrote.

        `first`: before the others.  What it raises is logged, and the session counts as silent.
        """
        steps = self._flusher.steps
        steps.insert(0 if first else len(steps), fn)

    def set_chunk_renewer(self, fn: Renew) -> None:
        """Call `fn({chunk id: length})` to renew chunks, and get their stamp.

        Operations done here name them, and have waited long for their commit.
        """
        self._standing.renew = fn

    def before_commit(self, fn: BeforeCommit) -> None:
        """Await `fn(keys)` for a moment before items that witnesses hold go to the journal."""
        self._committer.before_commit = fn

    def set_change_recorder(self, unsaved: ChangeRecorder) -> None:
        """Tell what is done here and not committed yet."""
        self._delegation.unsaved = unsaved

    async def redo(self, done: Sequence[tuple[int, Ranges, Sequence[Change]]]) -> None:
        """Do again what another process did under the delegation that is ours now, and commit it.

        `done`: for each operation the lowest stamp of its chunks, ranges and items, in order.
        Raises `FsError`, and `Outdated` if a chunk may be gone.
        """

        def again(ranges: Ranges, changes: Sequence[Change], txn: Txn) -> None:
            for start, end in ranges:
                txn.delete_range(start, end)
            for key, value in changes:
                if value is None:
                    txn.delete(key)
                else:
                    txn.put(key, value)

        if done:
            await self._holder.inherit(self._clock.monotonic() + INHERIT)
        for oldest, ranges, changes in done:
            await self.transact(partial(again, ranges, changes), oldest=oldest)
        await self.commit_pending()

    def report_inherited_loss(self, inos: set[int], *, dirty: bool) -> None:
        """The session that this one succeeds was lost before: all hear of it, as of any.

        `inos`: inodes with acknowledged changes that are lost; `dirty`: and so is all that waits.
        """
        for fn in self._standing.on_fenced:
            fn(dirty, inos)

    @property
    def min_gc_epoch(self) -> int:
        """The oldest stamp of chunks that a commit may name, as far as is known here; 0: any."""
        return self._standing.min_gc_epoch

    @property
    def sid(self) -> ids.SessionId:
        """The session's id."""
        return self._standing.sid

    @property
    def generation(self) -> int:
        """How many sessions there were, with this one."""
        return self._standing.generation

    @property
    def over(self) -> bool:
        """Whether there is no session, until the next one is opened."""
        return self._standing.over

    @property
    def params(self) -> dict[str, Any]:
        """The volume's genesis parameters."""
        return self._standing.params

    @property
    def view(self) -> View:
        """The volume as this session knows it."""
        return self._feed.view

    @property
    def nodes(self) -> NodeCache:
        """The cache of the view's tree nodes; may be replaced by one of another size."""
        return self._feed.nodes

    @nodes.setter
    def nodes(self, nodes: NodeCache) -> None:
        self._feed.nodes = self._feed.view.nodes = nodes

    async def fetch(self, hashes: Sequence[bytes]) -> None:
        """Get tree nodes into the cache; raises `FsError` EIO when one cannot be had.

        If the view's tree is gone it has moved to a newer one instead.
        """
        await self._standing.fetch(hashes)

    def unreadable(self, what: str, error: DfsError) -> FsError:
        """What to raise when a part of the volume cannot be had."""
        return FsError(f"{what}: {error}", errno.EIO)

    async def keep_warm(self) -> None:
        """Fetch tree nodes before anybody asks for them, until cancelled; see `warmup`."""
        await self._feed.warmup.run()

    async def wait_warm(self) -> None:
        """Until `keep_warm` has fetched what it wants of a volume that was just opened."""
        await self._feed.warmup.wait_warm()

    @property
    def fresh(self) -> bool:
        """Whether the view may answer right now."""
        return self._freshness.now

    @property
    def in_touch(self) -> bool:
        """Whether the homes answer: the view is fresh, or they are slow and answered lately."""
        return self._freshness.now or (
            self._watcher.seldom and self._freshness.age <= LEASE_SECONDS
        )

    @property
    def view_is_current(self) -> bool:
        """Whether no other session can have committed anything that the view lacks.

        That takes a lease: the delegation, or an exclusive session.  Being the `last` writer is not
        enough, because another one may have come since the view was confirmed.
        """
        held = self._delegation
        leased = held.sole if held.held else self.exclusive
        return leased and self._freshness.now

    @property
    def lease_remaining(self) -> float:
        """Seconds for which nobody else changes the volume, even if this process is stopped.

        Less if others want it: see `on_parting`.
        """
        standing, held = self._standing, self._delegation
        if standing.over or not (self.exclusive or (held.sole and not held.wanted)):
            return 0.0
        return LEASE_SECONDS - self._freshness.age

    @property
    def is_only_writer(self) -> bool:
        """Whether no other session is open for writing in the view, not even a silent one."""
        standing = self._standing
        return not standing.over and standing.writers.only(standing.sid)

    @property
    def has_peers(self) -> bool:
        """Whether another session is open, for reading perhaps, that may have files open."""
        return self._standing.writers.company(self._standing.sid)

    def set_open_orphans_source(self, fn: Callable[[], tuple[int, ...]]) -> None:
        """Have `fn()` say which files without a name are open here: inodes, 0 for any.

        It has to know of all that the view knows of.
        """
        self._standing.holding = fn

    async def query_open_orphans(self, seq: int) -> OpenOrphans | None:
        """What others have open of files that lost their names up to entry `seq`.

        None if nobody can tell: the volume's home is of an older version.  Raises `FsError` EIO.
        """
        return await query_open_orphans(self._standing, seq)

    @property
    def commits_locally(self) -> bool:
        """Whether operations are committed here now, and sent later."""
        held = self._delegation
        return held.epoch > 0 and not held.recalled and self._freshness.now

    @property
    def disk_full_reason(self) -> str:
        """Why nothing can be committed: too few homes have room on their disks; "" if they do."""
        return self._committer.stall.full

    def mint_ino(self) -> ids.Ino:
        """A fresh inode number; never used before and never again."""
        standing = self._standing
        if standing.minted >= (1 << ids.COUNTER_BITS) - 1:
            if self.exclusive:
                raise FsError(
                    "all inode numbers of the session are used: mount again", errno.ENOSPC
                )
            standing.lose("the session has used up its inode numbers")  # the next one has new ones
        standing.minted += 1
        ino = ids.first_ino(standing.sid) + standing.minted
        self._delegation.unsaved.inode_allocated(ino)
        return ino

    def statistics(self) -> dict[str, Any]:
        """Counters and the present state, for people."""
        return {
            **self._committer.counts,
            "batches": self._delegation.saved,
            "intents": self._committer.intents.count,
            "opens": self.generation,
            "delegation": self._delegation.epoch,
            "pending": self._delegation.pending,
            "fetched": self._feed.fetched,
            "warmed": self._feed.warmup.fetched,
            "sid": self.sid,
            "seq": self.view.seq,
            "owner": self._standing.router.leader,
            "age": round(self._freshness.age, 3),
        }

    # ------------------------------------------------------------------ operations

    async def read(self, op: Callable[[Txn], T]) -> T:
        """Run a read-only operation on a view that lacks at most the 1.5 s before the call.

        Does not yield to other tasks when the view is fresh and all tree nodes are cached.
        """
        began = 0.0
        while True:
            if not self._freshness.now:
                began = began or self._clock.monotonic()
                await self._standing.wait_fresh(began + self.deadline, began)
            try:
                return op(LocalTxn(self._feed.view))
            except Missing as e:
                await self._standing.fetch(e.hashes)

    async def transact(
        self,
        op: Callable[[Txn], T],
        *,
        oldest: int = 0,
        kept: bool = False,
        sent: CommitTrace | None = None,
        turn: Callable[[], Awaitable[None]] | None = None,
    ) -> T:
        """Run a mutating operation and commit it; returns once a majority holds it.

        While the session holds the delegation it returns at once, without yielding unless tree
        nodes are missing or too much is pending; `sync` then waits for the majority.

        `op` is pure and is run again after a conflict.  A `DfsError` that it raises is only raised
        here once the home has confirmed that what the operation read is still so.  Raises `FsError`
        EIO when no quorum answered until the deadline, ENOSPC when the homes' disks are full; and
        `Outdated` if the collector may have taken the chunks that the effects rely on: put them
        again.  `oldest`: the lowest stamp of those, as `ChunkStore.put_prepared` has it, 0 if there
        are none.  `kept`: the caller keeps what it commits, and commits it again after an error; so
        it may be told ENOSPC before it is known whether it was committed.  `sent`: tells afterwards
        what became of it, see `outcome`.  `turn`: to be awaited once when others are always faster.
        An operation that does not fit into one commit raises `TooLarge` and has no effect.
        """
        held = self._delegation
        give_up = 0.0
        conflicts = 0
        while True:
            if not self._freshness.now:
                give_up = give_up or self._clock.monotonic() + self.deadline
                # The home judges what was read, but what is committed here needs a running lease.
                await self._standing.wait_fresh(
                    give_up, None if held.held else give_up - self.deadline
                )
                if held.held and not self._freshness.now:
                    continue
            if 0 < oldest < self._standing.min_gc_epoch:
                raise Outdated("a GC cycle has started since the chunks were stored")
            if held.held:
                if held.recalled or held.crowded:
                    give_up = give_up or self._clock.monotonic() + self.deadline
                    await self._wait_turn(give_up)
                    continue
                try:
                    return self._run_here(op, oldest)
                except Missing as e:
                    await self._standing.fetch(e.hashes)
                    continue
            give_up = give_up or self._clock.monotonic() + self.deadline
            txn = self.view.begin()
            error: DfsError | None = None
            try:
                result = op(txn)
            except Missing as e:
                await self._standing.fetch(e.hashes)
                continue
            except DfsError as e:
                error = e
                txn.effects.clear()
            if txn.effects and self.mode != "rw" and not sets_limits(txn.effects):
                raise FsError("volume is mounted read-only", errno.EROFS)
            traced = sent or (held.unsaved.trace_next_commit() if txn.effects else None)
            submission: Submission = Submission(txn, oldest, kept=kept, sent=traced)
            self._committer.submit(submission)
            if await submission.wait():
                if error is not None:
                    raise error
                return result
            conflicts += 1
            self._committer.counts["conflicts"] += 1
            if self._clock.monotonic() > give_up:
                raise FsError(f"{conflicts} conflicts on volume {self.volume.hex()}", errno.EIO)
            if turn is not None and conflicts == FASTER:
                await turn()
            elif conflicts > 4:  # others are faster than our round trip: spread out
                await trio.sleep(self.cluster.random.uniform(0, 0.002 * min(conflicts, 50)))

    def transact_nowait(
        self, op: Callable[[Txn], T], *, oldest: int = 0, settling: bool = False
    ) -> tuple[T] | None:
        """`transact` without a wait, for who holds the delegation; None where that cannot be.

        Raises what `op` raises.  `settling`: the caller waits for it (`sync`) in the same step.
        """
        if not self.commits_locally or self._delegation.crowded:
            return None
        try:
            return (self._run_here(op, oldest, wake=not settling),)
        except Missing:
            return None  # whoever may wait will fetch it

    def _run_here(self, op: Callable[[Txn], T], oldest: int, *, wake: bool = True) -> T:
        """Run an operation and commit it under the delegation; raises `Missing`."""
        txn = LocalTxn(self._feed.view)
        result = op(txn)
        if txn.changes or txn.ranges:
            self._delegation.commit(self._feed.view, txn, oldest, self._clock.monotonic())
            if wake:
                self._committer.wake()
        return result

    async def outcome(self, sent: CommitTrace) -> bool | None:
        """Whether a transaction took effect whose answer never came; None if nobody knows.

        Raises `FsError` while that may still change: EIO, or ENOSPC when the homes' disks are full.
        """
        standing, give_up = self._standing, self._clock.monotonic() + self.deadline
        while sent.in_doubt:
            standing.check()
            if sent.nonce != standing.nonce and not standing.over:
                return sent.result_from(standing.fates.get(sent.nonce, ()))
            if self._clock.monotonic() >= give_up:
                raise standing.router.no_quorum(self.deadline)
            if self.disk_full_reason:
                raise no_space_error(self.disk_full_reason)
            with trio.move_on_after(STALLED):
                await self._freshness.wait_news()
        return sent.committed

    async def commit_pending(self) -> None:
        """Wait until the journal holds all that was committed here.

        Raises `FsError` EIO, or ENOSPC when the homes' disks are full: it is kept then, and
        committed once there is room.
        """
        self._standing.check()
        await self._committer.commit_pending()

    async def sync(self) -> None:
        """Wait until a majority holds it, in the journal or as intents; raises as `settle`."""
        self._standing.check()
        await self._committer.sync()

    def sync_with_callback(self, then: Callable[[bool | DfsError], None]) -> bool:
        """The non-blocking twin of `sync`; see `Committer.sync_with_callback`."""
        self._standing.check()
        return self._committer.sync_with_callback(then)

    def start_sync(self) -> None:
        """Somebody is about to `sync`: send what was done here, if nothing is on its way."""
        self._committer.start_sync()

    @property
    def seconds_since_sync(self) -> float:
        """Seconds since somebody last waited for stable storage."""
        return self._clock.monotonic() - self._committer.settled_at

    async def refresh(self) -> None:
        """Wait until the view holds everything that was committed before this call."""
        await self._holder.refresh()

    async def _wait_turn(self, give_up: float) -> None:
        """Wait until the delegation is given back, or less is pending."""
        held = self._delegation
        with trio.move_on_at(give_up):
            while held.recalled or held.crowded:
                if self.disk_full_reason:
                    raise no_space_error(self.disk_full_reason)
                await held.wait_change()
            return
        raise self._standing.router.no_quorum(self.deadline)

    def check(self) -> None:
        """Raise `FsError` EIO if nothing can be committed any more, ever.

        Its cause is a `VolumeDeleted` if the volume is gone.
        """
        self._standing.check()


@contextlib.asynccontextmanager
async def open_session(
    cluster: Cluster,
    volume: bytes,
    *,
    mode: str = "rw",
    name: str = "",
    deadline: float = DEADLINE,
    force: bool = False,
    nodes: NodeCache | None = None,
) -> AsyncIterator[Session]:
    """A session for the length of the block, see `Session`; closed at its end.

    Errors of the open and of the block are raised as they are, not wrapped in a group.
    """
    session = Session(
        cluster, volume, mode=mode, name=name, deadline=deadline, force=force, nodes=nodes
    )
    error: BaseException | None = None
    async with trio.open_nursery() as nursery:
        try:
            await nursery.start(session.run)
            yield session
        except trio.Cancelled:
            raise
        except BaseException as e:
            error = e
        finally:
            with trio.CancelScope(shield=True), contextlib.suppress(DfsError):
                await session.close()
            nursery.cancel_scope.cancel()
    if error is not None:
        raise error
