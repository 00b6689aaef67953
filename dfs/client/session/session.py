"""`Session`: the interface through which the rest of the client reads and changes a volume.

Everything runs on one trio loop, so the code between two awaits is atomic. README.md in this
package lists the background tasks and what each may write, and describes the route of `fsync`.
"""

import contextlib
import errno
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Sequence

import trio

from dfs.base import ids
from dfs.base.ids import SessionId
from dfs.client.connect import Cluster
from dfs.client.hard import outages
from dfs.client.scheduler.scheduler import scheduler_of
from dfs.client.session.commit.change_recorder import ChangeRecorder, Ranges
from dfs.client.session.commit.commit_trace import CommitTrace
from dfs.client.session.commit.committer import CommitCounts, Committer
from dfs.client.session.commit.exclusive_names import ExclusiveNames
from dfs.client.session.commit.retained_chunks import MAX_RETAINED, Retained
from dfs.client.session.commit.stranded import StrandedChanges
from dfs.client.session.commit.transactions import Change, TransactionRunner
from dfs.client.session.commit.write_lease import LEASE_SECONDS
from dfs.client.session.hooks import (
    AdoptAccesses,
    BeforeChange,
    BeforeCommit,
    Freeze,
    OnAccess,
    OnChange,
    OnClosed,
    OnFenced,
    OnRecall,
    Reintegrate,
    Renew,
    StoreStaged,
    WriteBuffers,
)
from dfs.client.session.inode_allocator import InodeAllocator, InodeNumbersPending
from dfs.client.session.leases.file_leases import FileLeases
from dfs.client.session.leases.lag import JournalLag
from dfs.client.session.leases.lease_guard import LeaseGuard
from dfs.client.session.leases.lease_holder import LeaseHolder
from dfs.client.session.locking.lock_client import LockClient
from dfs.client.session.locking.lock_survey import LockSurvey
from dfs.client.session.old_names import OldSessionNames
from dfs.client.session.recovery import LastCommit, SessionRecovery
from dfs.client.session.requests import closing
from dfs.client.session.requests.flushing import FlushResponder
from dfs.client.session.requests.forwarded_accesses import forward_accesses
from dfs.client.session.requests.open_orphans import OpenOrphans, query_open_orphans
from dfs.client.session.requests.sending_reports import SendingReporter
from dfs.client.session.rights import InodeRights
from dfs.client.session.rights_query import RightsQuery
from dfs.client.session.state import SessionState
from dfs.client.session.view.follower import JournalFollower
from dfs.client.session.view.freshness import FRESH_SECONDS
from dfs.client.session.watcher import Watcher
from dfs.errors import DfsError, FsError
from dfs.rpc.flow.slow_requests import slow_requests_of
from dfs.system.scheduling.future import SyncCallback
from dfs.volume.items import inode_key
from dfs.volume.localtxn import LocalTxn
from dfs.volume.records.params import VolumeParams
from dfs.volume.records.session_kinds import name_to_send
from dfs.volume.trees.tree import Missing
from dfs.volume.view import NodeCache, Txn, View
from dfs.wire.methods.watch_rpc import Access

DEADLINE = outages.DEADLINE
STALLED_REQUEST = 3.0  # seconds after which an unanswered request suggests an outage


class SessionStatistics(CommitCounts):
    """The result of `Session.statistics`."""

    batches: int
    intents: int
    opens: int
    delegation: int
    subtree_leases: int
    shared_leases: int
    oplocks: int
    claims: int
    pending: int
    fetched: int
    warmed: int
    sid: SessionId
    seq: int
    owner: int | None  # the leader
    age: float


class Session(OldSessionNames):
    """One client's session on one volume: runs transactions, and is the facade of this package.

    An operation is a pure function of a `Txn` and may be run any number of times.

    A lost session is replaced automatically. An *exclusive* session is the only writer, so its user
    may cache data and buffer writes without the session's knowledge. It is therefore replaced only
    under a file system, and only if no other client has opened the volume for writing. Otherwise
    all operations fail, as they do after `fence`, an eviction or the deletion of the volume.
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
        """Prepare a session, which `run` opens.

        `mode` is "rw", "ro" or "rwx" (exclusive); `force` closes the sessions that block "rwx".
        `delegate` lets a busy session request leases. `nodes` caches tree nodes.
        `succession` names the sessions of a dead process that this one replaces.
        An infinite `deadline` makes the session *hard*: it waits out outages.
        """
        name = name_to_send(name)
        state = SessionState(cluster, volume, mode, deadline, succession or SessionRecovery(), name)
        self._state = state
        self._inodes = InodeAllocator(state)
        self._follower = JournalFollower(state, NodeCache() if nodes is None else nodes)
        self._holder = LeaseHolder(state, self._follower, delegate=delegate)
        self._watcher = Watcher(state, self._follower, self._holder, name, force=force)
        self._guard = LeaseGuard(state, self._holder.subtrees, self._watcher)
        self.oplocks = self._guard.oplocks
        self._rights = RightsQuery(state, self._guard)
        self._committer = Committer(state, self._follower, self._holder)
        self.exclusive_names = ExclusiveNames(state, self._committer, lambda: self._watcher.sparse)
        self._file_leases = FileLeases(
            state, self._holder, self._guard, self._watcher, self._committer.stall.check
        )
        self.locks = LockClient(state, self._follower, self._guard, self._committer)
        self.lock_survey = LockSurvey(state, self.locks)
        self._transactions = TransactionRunner(
            state, self._follower, self._holder, self._guard, self._committer
        )
        self._reporter = SendingReporter(state, self._committer.stall)
        self._lag = JournalLag(state, self._follower.omissions, self._reporter)
        self._flush_responder = FlushResponder(state, self._committer, self._reporter)
        self.cluster = cluster
        self.volume = volume
        self.name = name
        self.homes = state.router  # COMPAT(0.1)
        self.mode = state.mode  # "rw" or "ro"
        self.exclusive = state.exclusive
        self.delegates = delegate
        self.deadline = deadline
        self.hard = state.hard
        self.retrier = state.retrier
        self._clock = cluster.clock
        self._feed = self._follower.feed
        self._freshness = state.freshness
        self._pending = state.pending
        self._own_leases = state.own_leases
        self._lease_table = state.lease_table

    # ------------------------------------------------------------------ life cycle

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Open the session, report `started`, and run the background tasks until cancelled.

        The first open may raise `NotFound`, `InUse` if a live session blocks this one, or
        `FsError`: EIO if no replica answers within the deadline, ENOSPC if their disks are full.
        """
        with slow_requests_of(self.cluster.rpc).listening(self._note_slow_request):
            reintegrated = await self._state.reintegrate()  # None, unless `inherit` was called
            if not self._state.fenced:
                await self._watcher.open(reintegrated)
            task_status.started()
            await self._run_tasks()

    def begin_as(self, sid: ids.SessionId, reader: Session) -> None:
        """Stand for another process's lost session, so that a `FileSystem` can be built.

        Until `run` has opened a session, this one has the parameters and the tree of `reader`.
        """
        self._follower.begin(sid, reader.view.root, reader.view.root_seq, reader.params.copy())

    def inherit(self, stranded: StrandedChanges) -> None:
        """Follow `begin_as`. `run` then makes one attempt at a reintegration before it opens."""
        self._state.inherit(stranded)

    def last_commit_of(self, nonce: bytes) -> LastCommit:
        """The last commit of an earlier session of this client, or () if it is unknown."""
        return self._state.last_commits.get(nonce, ())

    def _note_slow_request(self, method: str) -> None:
        self._state.note_slow_request(method)
        self._reporter.note_slow_request(method)
        self._lag.note_slow_request(method)

    async def _run_tasks(self) -> None:
        async with self._inodes.open_nursery() as nursery:
            nursery.start_soon(self._watcher.watch)
            nursery.start_soon(self._committer.run)
            nursery.start_soon(self._committer.stall.run)
            nursery.start_soon(self._watcher.serve_refreshes)
            nursery.start_soon(self._follower.serve_prefetches)
            nursery.start_soon(self._flush_responder.run)
            nursery.start_soon(self._holder.subtrees.buffers.run, self._reporter.report)
            nursery.start_soon(self.locks.send_requests)
            nursery.start_soon(self.locks.poll_grants)

            def answer_survey(number: int) -> None:
                self.lock_survey.note(number)
                if nursery.child_tasks:  # Another task may apply entries after the nursery's end.
                    nursery.start_soon(self.lock_survey.answer, number)

            self._state.hooks.locks_surveyed.append(answer_survey)

    async def close(self) -> None:
        """Ask the leader to end the session. If that fails, the session expires later.

        Call this even if `run` failed or was cancelled: the leader may have opened the session.
        """
        self._state.start_closing()
        if self._state.active:
            await closing.close(self._state.router, self.volume, self.sid)
        else:
            await self._watcher.withdraw()
        await self._inodes.close()

    def check(self) -> None:
        """Raise `FsError` EIO if the session has ended for good; a `VolumeDeleted` is its cause."""
        self._state.check()

    def lose(self, why: str, generation: int = 0) -> None:
        """See `SessionState.lose`."""
        self._state.lose(why, generation)

    def lose_before_next_change(self, why: str) -> None:
        """See `SessionState.lose_before_next_change`."""
        self._state.lose_before_next_change(why)

    def note_conflict(self) -> None:
        """See `SessionState.note_conflict`."""
        self._state.note_conflict()

    def note_gc_cycle(self, number: int) -> None:
        """See `SessionState.note_gc_cycle`. A lost session does not learn it from the journal."""
        self._state.note_gc_cycle(number)

    @property
    def is_recovering(self) -> bool:
        """Whether the writes that an earlier process has left may not all be buffered again."""
        return not self._state.recovery.recovered

    @property
    def awaits_reintegration(self) -> bool:
        """Whether the session is lost or about to be, so that a reintegration will follow."""
        return self._state.stranded is not None or bool(self._state.due_loss)

    def give_up(self, why: str) -> None:
        """See `SessionState.give_up`."""
        self._state.give_up(why)

    def fence(self, why: str) -> None:
        """See `SessionState.fence`."""
        self._state.fence(why)

    def end_if_evicted(self, error: DfsError) -> None:
        """See `SessionState.end_if_evicted`."""
        self._state.end_if_evicted(error)

    @property
    def fence_reason(self) -> str:
        """Why `fence` was called, and what the user should do; "" if it was not called."""
        return self._state.end_reason if self._state.fenced else ""

    @property
    def refusal(self) -> str:
        """Why the cluster refuses this hard session for now, as after a revocation, or ""."""
        return self._state.freshness.denied if self._state.is_refused else ""

    @property
    def has_ended(self) -> bool:
        """Whether the session has ended for good.  One that is only `over` gets a successor."""
        return bool(self._state.end_reason)

    @property
    def has_pending(self) -> bool:
        """Whether `commit_pending` has changes to wait for."""
        return bool(self._state.pending.batches) or self._state.has_stranded_operations

    @property
    def gave_up(self) -> bool:
        """Whether `give_up` was called."""
        return self._state.gave_up

    @property
    def eviction(self) -> DfsError | None:
        """The leader's refusal, if this client is evicted or its host was fenced."""
        return self._state.eviction

    @property
    def admitted_at(self) -> int:
        """See `SessionRecovery.since`."""
        return self._state.recovery.since

    @property
    def contact_age(self) -> float:
        """The seconds since the leader has last answered."""
        return self._state.grace.contact_age

    @property
    def in_outage(self) -> bool:
        """Whether the session is hard, and its operations may be waiting for the cluster."""
        patience = LEASE_SECONDS if self._watcher.sparse else STALLED_REQUEST
        needs_leader = not self._freshness.permanent
        return self.hard and (
            (needs_leader and self._state.grace.contact_age > patience)
            or self.retrier.is_stalled(STALLED_REQUEST, self._data_moved_at())
            or bool(self.disk_full_reason)
        )

    def _data_moved_at(self) -> float:
        scheduler = scheduler_of(self.cluster.rpc, self.cluster.clock)
        return max(scheduler.up.moved_at, scheduler.down.moved_at)

    def end_on_loss(self) -> None:
        """Let all operations fail when the session is lost, instead of replacing it."""
        self._state.single_use = True
        if self.over or self.generation > 1:
            raise FsError("the session was lost as soon as it was open", errno.EIO)

    @property
    def stranded(self) -> StrandedChanges | None:
        """What a lost session has left for reintegration."""
        return self._state.stranded

    @property
    def sid(self) -> ids.SessionId:
        """The session's ID, which changes when a lost session is replaced."""
        return self._state.sid

    @property
    def generation(self) -> int:
        """The number of sessions opened so far, including the current one."""
        return self._state.generation

    @property
    def over(self) -> bool:
        """Whether no session exists at the leader: before the first open, or after a loss."""
        return not self._state.active

    # ------------------------------------------------------------------ callbacks

    def on_change(self, fn: OnChange) -> None:
        """Call `fn(keys)` after changes of other sessions were applied; None means any key."""
        self._state.hooks.changed.append(fn)

    def on_access(self, fn: OnAccess) -> None:
        """Call `fn(inos)` instead of `on_change` if other sessions have set only access times."""
        self._state.hooks.accessed.append(fn)

    def set_access_adopter(self, fn: AdoptAccesses) -> None:
        """Call `fn(accesses)` with those that other sessions pass on; see `forward_accesses`."""
        self._state.hooks.adopt_accesses = fn

    def before_change(self, fn: BeforeChange) -> None:
        """Call `fn(effects)` while the view still lacks the changes of `on_change`."""
        self._state.hooks.changing.append(fn)

    def on_own_commit(self, fn: OnChange) -> None:
        """Call `fn(keys)` for the changes that `on_change` omits, except those under a lease."""
        self._state.hooks.committed.append(fn)

    def on_fenced(self, fn: OnFenced) -> None:
        """Call `fn(discard, inos)` when the session is lost.

        `discard` means that no buffered data may be committed, because the session held a write
        lease or will not be replaced. `inos` are the inodes whose acknowledged changes are lost.
        If `stranded` is set, the reintegrator decides about both instead.
        """
        self._state.hooks.fenced.append(fn)

    def on_opened(self, fn: Callable[[], None]) -> None:
        """Call `fn()` whenever the leader has opened a session."""
        self._state.hooks.opened.append(fn)

    def on_closed(self, fn: OnClosed) -> None:
        """Call `fn(sids)` when the journal records the end of sessions."""
        self._state.hooks.closed.append(fn)

    def on_lease_recall(self, fn: OnRecall | None) -> None:
        """Call `fn(release)` on a recall; other sessions wait until `release()` is called."""
        self._state.hooks.lease_recall = fn

    def set_write_buffers(self, buffers: WriteBuffers) -> None:
        """Let flushes and recalls include the writes that were accepted under `may_buffer`."""
        self._state.hooks.write_buffers = buffers

    def on_flush(self, fn: Callable[[], Awaitable[None]], *, first: bool = False) -> None:
        """Await `fn()` on `flush_sessions`; an error is logged, and the flush is not confirmed."""
        steps = self._state.hooks.flush_steps
        steps.insert(0 if first else len(steps), fn)

    def set_freezer(self, fn: Freeze) -> None:
        """Answer flushes within `fn()`, which stops all writes; see `requests.flushing`."""
        self._state.hooks.freeze = fn

    def before_commit(self, fn: BeforeCommit) -> None:
        """Await `fn(keys)` briefly before keys that witnesses hold are sent to the journal."""
        self._state.hooks.before_commit = fn

    def set_staged_writer(self, fn: StoreStaged) -> None:
        """Await `fn(batch)` before a batch with staged data is closed. It must not take long."""
        self._state.hooks.store_staged = fn

    def set_reintegrator(self, fn: Reintegrate) -> None:
        """Await `fn()` for `stranded` before each attempt to open the next session."""
        self._state.hooks.reintegrate = fn

    def set_sums_reader(self, fn: Callable[[], Awaitable[None]]) -> None:
        """Await `fn()` when an operation raises `Missing(DIRECTORY_SUMS)`, then run it again."""
        self._state.hooks.read_sums = fn

    def set_space_waiter(self, fn: Callable[[], Awaitable[None]]) -> None:
        """Await `fn()` when an operation raises `Missing(FREE_SPACE)`, then run it again."""
        self._state.hooks.wait_for_space = fn

    def set_upload_probe(self, fn: Callable[[], bool]) -> None:
        """Call `fn()` during a flush, to learn whether chunks are crossing a slow link."""
        self._state.hooks.is_uploading = fn

    def set_written_files_source(self, fn: Callable[[], Collection[int]]) -> None:
        """Call `fn()` during a slow flush, for the inodes that may have uncommitted writes."""
        self._state.hooks.written_files = fn

    def set_chunk_renewer(self, fn: Renew) -> None:
        """Await `fn({chunk ID: length})` when a commit is delayed; it returns the new GC epoch."""
        self._state.hooks.renew_chunks = fn

    def set_open_orphans_source(self, fn: Callable[[], tuple[int, ...]]) -> None:
        """Call `fn()` for the inodes of the view's orphans that are open here; 0 means any."""
        self._state.hooks.open_orphans = fn

    def set_change_recorder(self, unsaved: ChangeRecorder) -> None:
        """Report all acknowledged but uncommitted operations to this recorder."""
        self._pending.recorder = unsaved

    # ------------------------------------------------------------------ the view

    @property
    def params(self) -> VolumeParams:
        """The volume's genesis parameters."""
        return self._state.params

    @property
    def allows_format_6(self) -> bool:
        """Whether new chunks of the volume may be paged. It can change in both directions."""
        return self._state.allows_format_6

    @property
    def view(self) -> View:
        """The volume as this session knows it."""
        return self._feed.view

    @property
    def nodes(self) -> NodeCache:
        """The cache of the view's tree nodes; it may be replaced by one of another size."""
        return self._feed.nodes

    @nodes.setter
    def nodes(self, nodes: NodeCache) -> None:
        self._feed.nodes = self._feed.view.nodes = nodes

    def set_resting(self, resting: bool) -> None:
        """Send long watches, which save CPU time. Operations then refresh the view on demand."""
        self._watcher.resting = resting

    def follow_on_demand(self, has_open_files: Callable[[], bool]) -> None:
        """Receive other sessions' changes only when a read needs them, and rest while idle.

        All readers of `view` must then pass what is `Missing` to `fetch`.
        """
        self._follower.omissions.accepted = True
        self._watcher.rest.has_open_files = has_open_files

    def shrink_nodes(self, size: int) -> None:
        """Evict tree nodes down to about `size` bytes, unless an operation is fetching some."""
        self._feed.shrink_nodes(size)

    async def fetch(self, hashes: Sequence[bytes]) -> None:
        """Get what is `Missing`, or move to a tree that still exists; raises `FsError` EIO."""
        await self._follower.fetch(hashes)

    def prefetch_inode(self, ino: int) -> None:
        """Fetch the omitted changes of an INODE item in the background, if there are any."""
        if self.view.gaps.absent(keys := [inode_key(ino)]):
            self._follower.prefetch(keys)

    def unreadable(self, what: str, error: DfsError) -> FsError:
        """The error to raise when a part of the volume cannot be read."""
        return FsError(f"{what}: {error}", errno.EIO)

    async def keep_warm(self) -> None:
        """Prefetch tree nodes until cancelled; see `Warmup`."""
        await self._feed.warmup.run()

    async def wait_warm(self) -> None:
        """Wait until `keep_warm` has finished its first pass."""
        await self._feed.warmup.wait_warm()

    async def refresh(self, *inos: int) -> None:
        """Wait until the view contains every change that any client had completed before this call.

        With `inos`, only the changes of these inodes count, which needs no request under a lease.
        """
        self._feed.warmup.note_used(inos)
        if inos and self._lease_table.partitioned:
            if self.rights(*inos).current:
                return
        elif self._own_leases.excludes_others(self._clock.monotonic()):
            return
        if inos:
            self.note_unleased_read(*inos)
        if inos and self._lease_table.shared:
            await self.confirm(inos, set())
            return
        await self._guard.refresh(inos, self._holder.refresh)
        if self._lease_table.shared:
            await (self.oplocks.flush(inos, set()) if inos else self.oplocks.flush_all())

    async def confirm(
        self,
        inos: Collection[int],
        confirmed: set[int],
        *,
        oplocks: bool = True,
        claims: bool | None = None,  # COMPAT(0.4): the released name of `oplocks`
    ) -> bool:
        """`refresh` inodes outside the own leases, unless an earlier request of the call did so.

        `confirmed` collects the inodes of the call's requests. Returns whether one was needed.
        Without `oplocks`, the view may lack others' changes within shared directories.
        """
        if claims is not None:
            oplocks = claims
        self._feed.warmup.note_used(inos)
        confirm = self._guard.confirm_with_oplocks if oplocks else self._guard.confirm
        return await confirm(inos, confirmed, self._holder.refresh)

    def note_unleased_read(self, *inos: int, passing: bool = False) -> None:
        """Count a read that a lease would have served; see `LeasePlanner.is_demand`."""
        self._holder.subtrees.note_demand(inos, wrote=False, passing=passing)

    async def wait_fresh(self) -> None:
        """Wait until the view has the journal of the last 1.5 s. Raises `FsError` EIO."""
        if not self._freshness.is_fresh:
            await self._state.wait_fresh(self._clock.monotonic() + self.deadline)

    async def reach_leader(self) -> None:
        """Wait for a reply to a new request, even under a lease. Raises `FsError` EIO."""
        await self._freshness.request_refresh().wait()

    async def wait_news(self) -> None:
        """COMPAT(0.1): wait until the view has changed or was confirmed."""
        await self._freshness.wait_news()

    @property
    def in_touch(self) -> bool:
        """Whether the leader responds: the view has the journal of a moment ago."""
        freshness = self._freshness
        limit = LEASE_SECONDS if self._watcher.sparse else FRESH_SECONDS
        return freshness.is_fresh or freshness.journal_age <= limit

    # ------------------------------------------------------------------ other sessions

    def rights(self, *inos: int) -> InodeRights:
        """What the session may do with these inodes without a request, and until when.

        Without arguments, the result is for the whole volume. `fresh` then says only that the view
        has the journal, and `leased_elsewhere` that another session holds the write lease on `/`.
        The call counts as a use of the leases and oplocks on the inodes, which keeps them.
        """
        return self._rights.ask(inos)

    def may_buffer(self, ino: int) -> bool:
        """Whether another session's use of a file first makes this one commit its writes."""
        return self._file_leases.may_buffer(ino)

    async def acquire_buffer_right(self, ino: int) -> None:
        """Try to make `may_buffer` true. Raises `FsError` if the leader does not answer."""
        await self._file_leases.acquire(ino)

    @property
    def has_volume_lease(self) -> bool:
        """Whether the journal names this session as the holder of the write lease on `/`."""
        return self._lease_table.holder == self.sid

    @property
    def has_read_lease(self) -> bool:
        """Whether the session holds any read lease."""
        own = self._own_leases.subtrees
        return bool(own) and not all(each.row.write for each in own.values())

    async def group_by_lease(self, inos: Iterable[int]) -> dict[int, list[int]]:
        """The inodes by the root of the write or shared lease on them, of any session, or by 0.

        A transaction on inodes of different groups ends those leases.
        """
        left, groups = [*inos], defaultdict(list)
        left.reverse()
        while left:
            try:
                roots = self._guard.roots(left[-1]) if self._lease_table.partitioned else None
                shared = self.oplocks.directory_of(left[-1])
            except Missing as e:
                await self._follower.fetch(e.hashes)
            else:
                groups[next(filter(self._lease_table.writer_at, roots or ()), shared)].append(
                    left.pop()
                )
        return groups

    async def forward_accesses(self, root: int, accesses: tuple[Access, ...]) -> None:
        """Ask the holder of a group of `group_by_lease` to commit access times, which can fail.

        Raises `DfsError` if the leader does not answer.
        """
        await forward_accesses(self._state, root, accesses)

    @property
    def lease_period(self) -> int | None:
        """A number that changes before a lease protects more; None if a renewal could do that."""
        own_leases = self._own_leases
        lapsed = own_leases.subtrees and self._clock.monotonic() > own_leases.valid_until
        whole = self.exclusive or own_leases.volume or self._lease_table.holder == self.sid
        return None if lapsed or whole else self._lease_table.version

    @property
    def awaits_holder(self) -> bool:
        """Whether an operation waits for another session that holds a lease."""
        return self._watcher.awaits_holder or self.oplocks.waiting > 0

    @property
    def added_usage(self) -> tuple[int, int]:
        """The bytes and inodes that local operations have added, but the view's USAGE lacks."""
        return self._pending.added_usage

    @property
    def is_only_writer(self) -> bool:
        """Whether the view shows no other session open for writing, responsive or not.

        This is weaker than `InodeRights.current`: a writer may have come since the last reply.
        """
        state = self._state
        return state.active and state.open_sessions.is_only_writer(state.sid)

    @property
    def other_writers(self) -> frozenset[ids.SessionId] | None:
        """The other sessions that the view shows open for writing, or None if they are unknown."""
        return self._state.open_sessions.other_writers(self._state.sid)

    @property
    def newest_flush(self) -> int:
        """The journal entry of the newest `flush_sessions` that has reached this client, or 0."""
        return self._flush_responder.requested

    @property
    def has_peers(self) -> bool:
        """Whether another session, which may be read-only, could have files open."""
        return self._state.open_sessions.has_peers(self._state.sid)

    async def query_open_orphans(self, seq: int) -> OpenOrphans | None:
        """Ask which files that became orphans up to entry `seq` are open in other sessions.

        Returns None if the leader is too old to know. Raises `FsError` EIO.
        """
        return await query_open_orphans(self._state, seq)

    async def is_last_client(self) -> bool:
        """For a session without peers: whether no client that has lost its session may return."""
        reply = await self.query_open_orphans(0)
        # COMPAT(0.4): such a leader expects nobody, and waits in vain for this session's report.
        return reply is None or not reply.caught_up or reply.all_writers_report

    # ------------------------------------------------------------------ transactions

    async def read[T](self, op: Callable[[Txn], T]) -> T:
        """Run a read-only operation on a view that lacks at most the 1.5 s before the call.

        The call does not yield if the view is fresh and all tree nodes are cached.
        """
        began = 0.0
        while True:
            if not (self._lease_table.partitioned or self._freshness.is_fresh):
                began = began or self._clock.monotonic()
                await self._state.wait_fresh(began + self.deadline, began)
            try:
                if not self._lease_table.partitioned:
                    return op(LocalTxn(self._feed.view))
                began = began or self._clock.monotonic()
                if done := await self._guard.try_read(op, began):
                    return done[0]
            except Missing as e:
                await self._follower.fetch(e.hashes)

    def read_nowait[T](self, op: Callable[[Txn, int], T], ino: int) -> T | None:
        """Return `op(txn, ino)`, which may read only that inode's items; None if `read` must wait.

        The inode is known in advance, so the reads need no tracking.
        """
        if not self._rights.ask((ino,)).fresh:
            return None
        try:
            return op(LocalTxn(self._feed.view), ino)
        except Missing:
            return None

    async def read_committed[T](self, op: Callable[[Txn], T]) -> T:
        """Like `read`, but without the changes that another session has pending under its lease.

        This does not wait for that session, which suits figures that programs poll.
        """
        if self.rights().leased_elsewhere and self.in_touch:
            return await self.peek(op)
        return await self.read(op)

    async def peek[T](self, op: Callable[[Txn], T]) -> T:
        """Like `read`, but on the view as it is. The caller must `confirm` what it relies on."""
        while self._state.active and self._state.leases_known and self._freshness.has_journal:
            try:
                return op(LocalTxn(self._feed.view))
            except Missing as e:
                await self._follower.fetch(e.hashes)
        return await self.read(op)

    async def transact[T](
        self,
        op: Callable[[Txn], T],
        *,
        oldest: int = 0,
        kept: bool = False,
        sent: CommitTrace | None = None,
        turn: Callable[[], Awaitable[None]] | None = None,
    ) -> T:
        """Run an operation and commit its changes; returns when a majority has stored them.

        `op` runs again after a conflict. A `DfsError` from `op` is raised only after the leader has
        validated its reads. Under a write lease the call only applies the changes to the view,
        and yields only if tree nodes are missing or too much is pending; `sync` makes them durable.

        - `oldest`: the lowest GC epoch of the chunks that the changes reference, or 0.
        - `kept`: the caller retries after an error, so ENOSPC may be raised with the outcome open.
        - `sent`: records the request, for `outcome`.
        - `turn`: awaited once after repeated conflicts, for example to take a lock.

        Raises `FsError` (EIO at the deadline, ENOSPC if the metadata disks are full), `TooLarge` if
        the changes exceed one commit, and `Outdated` if the chunks must be stored again.
        """
        while True:
            try:
                return await self._transactions.run(op, oldest, sent, turn, kept=kept)
            except InodeNumbersPending:
                await self._inodes.wait()

    def transact_nowait[T](
        self, op: Callable[[Txn], T], *, oldest: int = 0, settling: bool = False
    ) -> tuple[T] | None:
        """Fast path of `transact` under a write lease: `(result,)`, or None if it would block.

        `settling` promises that the caller starts a sync before it yields, which sends the changes.
        """
        return self._transactions.run_nowait(op, oldest, settling=settling)

    def is_in_view(self, trace: CommitTrace) -> bool:
        """Whether the view has a transaction, whose caller may not have got the result yet."""
        nonce, last = self._state.commit_in_view
        if trace.in_doubt:
            return trace.nonce == nonce and bool(trace.result_from(last))
        return bool(trace.committed)

    def tally_view(self) -> None:
        """Apply the `Tally` of each transaction that the view has got ahead of its caller."""
        self._transactions.tally_early(self.is_in_view)

    async def outcome(self, sent: CommitTrace) -> bool | None:
        """Whether a transaction took effect whose reply was lost; None if that cannot be known.

        Raises `FsError` EIO or ENOSPC while the transaction may still take effect.
        """
        return await self._committer.outcome(sent, self.deadline)

    async def allocate_ino(self) -> ids.Ino:
        """Allocate an inode number that is never used again; raises `FsError` EIO.

        The call yields only if the leader has been unable to grant more numbers in advance.
        """
        if self._inodes.exhausted:
            await self._inodes.wait()
        return self.mint_ino()

    def upcoming_inos(self, count: int) -> range:
        """See `InodeAllocator.upcoming`."""
        return self._inodes.upcoming(count)

    def mint_ino(self) -> ids.Ino:
        """`allocate_ino` for the operations of `transact`, which runs them again if it must wait.

        Other callers get `FsError` EAGAIN in that case.
        """
        ino = self._inodes.allocate()
        self._pending.recorder.inode_allocated(ino)
        return ino

    @property
    def min_gc_epoch(self) -> int:
        """The lowest GC epoch of chunks that a commit may reference, as far as known; 0 for any."""
        return self._state.min_gc_epoch

    # ------------------------------------------------------------------ durability

    async def sync(self) -> None:
        """Wait until all local changes are durable, in the intent log or in the journal.

        Raises `FsError` EIO, or ENOSPC; after ENOSPC the changes are committed when space is free.
        """
        self._state.check()
        await self._committer.sync()

    def sync_with_callback(self, then: SyncCallback) -> bool:
        """Fast path of `sync` that needs no task; see `Committer.sync_with_callback`."""
        self._state.check()
        return self._committer.sync_with_callback(then)

    @property
    def intent_log_has_room(self) -> bool:
        """Whether a `sync` of much inline data can be expected to bypass the journal."""
        return self._committer.intents.has_room

    def may_stage(self, size: int) -> bool:
        """Whether an operation may add so many bytes of staged data; see `LocalTxn.is_staged`."""
        return self._pending.may_stage(size)

    def note_upload(self, size: int, seconds: float) -> None:
        """Record that the link has carried a chunk of this size, for `may_stage`."""
        self._pending.pace.note_upload(size, seconds)

    @property
    def retained_bytes(self) -> int:
        """The size of `retained_chunks`."""
        return self._pending.retained_bytes

    def retained_chunks(self) -> Retained:
        """The new chunks that stay in memory until the journal references them."""
        return self._pending.retained()

    async def wait_to_retain(self) -> None:
        """Wait for the journal if too many chunks are retained; raises the errors of `sync`."""
        if self._pending.retained_bytes > MAX_RETAINED:
            await self.commit_pending()

    def is_syncing(self) -> bool:
        """Whether all local changes are on their way to witnesses, so that no sync must start."""
        return self._committer.intents.covers_all()

    def start_sync(self) -> None:
        """Fast path: start making local changes durable, because a `sync` is expected."""
        self._committer.start_sync()

    async def commit_pending(self) -> None:
        """Wait until all local changes are in the journal; raises the errors of `sync`."""
        self._state.check()
        await self._committer.commit_pending()

    @property
    def volatile_operations(self) -> range:
        """The numbers of the local changes that are not durable yet."""
        volatile = self._pending.volatile
        return range(volatile[0].number, volatile[-1].number + 1) if volatile else range(0)

    @property
    def volatile_inodes(self) -> set[int]:
        """The inodes with local changes that are not durable yet."""
        return self._pending.volatile_inodes()

    @property
    def lost_contents(self) -> dict[int, list[bytes]]:
        """The files whose content had volatile changes when the last session was lost.

        Each comes with all INODE items that it may have now, since some changes may have arrived.
        """
        return self._pending.lost_contents

    @property
    def seconds_since_sync(self) -> float:
        """Seconds since a caller last had to wait for durability."""
        return self._clock.monotonic() - self._committer.synced_at

    @property
    def disk_full_reason(self) -> str:
        """Why commits are stalled by full metadata disks; "" if they are not."""
        return self._committer.stall.disk_full_reason

    # ------------------------------------------------------------------ session recovery

    async def redo(self, done: Sequence[tuple[int, Ranges, Sequence[Change]]]) -> None:
        """Replay and commit the operations that a dead predecessor made under write leases.

        Each is `(oldest, deleted ranges, changes)`. Raises the errors of `transact`.
        """
        await self._transactions.redo(done)
        await self.commit_pending()

    def report_inherited_loss(self, inos: set[int], *, dirty: bool) -> None:
        """Call the `on_fenced` callbacks with `(dirty, inos)` for a predecessor that was lost."""
        self._state.hooks.notify_fenced(dirty, inos)

    def statistics(self) -> SessionStatistics:
        """Counters and the current state, for diagnostics."""
        return {
            **self._committer.counts,
            "batches": self._pending.committed_batches,
            "intents": self._committer.intents.count,
            "opens": self.generation,
            "delegation": self._pending.epoch,
            "subtree_leases": len(self._own_leases.subtrees),
            "shared_leases": sum(map(self.oplocks.is_holder, self._lease_table.shared)),
            "oplocks": self.oplocks.granted,
            "claims": self.oplocks.granted,  # COMPAT(0.4)
            "pending": self._pending.pending_bytes,
            "fetched": self._feed.fetched,
            "warmed": self._feed.warmup.fetched,
            "sid": self.sid,
            "seq": self.view.seq,
            "owner": self._state.router.leader,
            "age": round(self._freshness.age, 3),
        }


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
    """Run a `Session` for the length of the block; errors are not wrapped in a group."""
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
