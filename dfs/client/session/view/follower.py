"""Following the journal: what each entry means for the session, and skipping to newer trees."""

import logging
from collections.abc import Iterator, Sequence
from functools import partial

import trio

from dfs.base.ids import SessionId
from dfs.client.hard.outages import DEADLINE
from dfs.client.session.commit.write_lease import WriteLeaseKind
from dfs.client.session.hooks import DIRECTORY_SUMS, FREE_SPACE
from dfs.client.session.router import ATTEMPT_TIMEOUT
from dfs.client.session.state import SessionState
from dfs.client.session.view.feed import Entries, Gone, JournalFeed
from dfs.client.session.view.omissions import Omissions
from dfs.errors import DfsError, NoQuorum, UnknownMethod
from dfs.volume import effects as fx
from dfs.volume import entries
from dfs.volume.effects import OP
from dfs.volume.gaps import is_gap
from dfs.volume.grants.coverage import inodes_in
from dfs.volume.records.access_times import only_sets_access_times
from dfs.volume.records.entry_types import (
    CheckpointEntry,
    DataEntry,
    FlushEntry,
    FormatEntry,
    GenesisEntry,
    MarkEntry,
    SessionEntry,
    SurveyEntry,
    TypedEntry,
    closed_by,
    effects_in,
)
from dfs.volume.records.params import VolumeParams
from dfs.volume.thin import changed_keys, is_private
from dfs.volume.view import Missing, NodeCache
from dfs.wire.methods import session_rpc, volume_rpc

log = logging.getLogger(__name__)


class JournalFollower:
    """Advances a session's view. Every task that receives journal entries passes them here.

    A client that was suspended for several GC cycles may find that its tree has been deleted. The
    view then moves to the newest checkpoint.
    """

    def __init__(self, state: SessionState, nodes: NodeCache) -> None:
        self._state = state
        self.feed = JournalFeed(
            state.cluster.blobs,
            state.volume,
            nodes,
            DEADLINE if state.hard else state.deadline,
            self._on_applied,
            self._effects_of,
            state.retrier,
        )
        self.omissions = Omissions(state, self.feed.warmup.switch_now)
        self._wanted: dict[bytes, None] = {}
        self._prefetch_wanted = trio.lowlevel.ParkingLot()
        if state.hard:
            self.feed.leave_tree = self._leave_unreachable_tree

    def begin(self, sid: SessionId, root: bytes, seq: int, params: VolumeParams) -> None:
        """Start the view of a new session at the checkpoint `root`, which covers entry `seq`."""
        self._state.hooks.notify_changing(None)
        self.feed.start(root, seq, params["salt"])
        self._state.begin(sid, params, self.feed.view)

    async def absorb(self, received: Entries) -> None:
        """Apply entries from a reply of the leader."""
        while True:
            root = self._state.view.root
            try:
                moved = await self.feed.absorb(received)
            except Gone as e:
                await self._leave_deleted_tree(root, e)
                received = ()
            else:
                break
        if moved:
            self._state.freshness.wake()

    async def fetch(self, hashes: Sequence[bytes]) -> None:
        """See `Session.fetch`."""
        if DIRECTORY_SUMS in hashes and (read_sums := self._state.hooks.read_sums) is not None:
            await read_sums()
            return
        if FREE_SPACE in hashes and (wait := self._state.hooks.wait_for_space) is not None:
            await wait()
            return
        if groups := [name for name in hashes if is_gap(name)]:
            await self.omissions.fetch(groups)
            return  # The view may have moved to another tree. The caller runs its operation again.
        root = self._state.view.root
        try:
            await self.feed.fetch(hashes)
        except Gone as e:
            await self._leave_deleted_tree(root, e)

    def prefetch(self, hashes: Sequence[bytes]) -> None:
        """`fetch` in the background, for a caller that cannot wait and will try again."""
        self._wanted.update(dict.fromkeys(hashes))
        self._prefetch_wanted.unpark_all()

    async def serve_prefetches(self) -> None:
        """Serve the calls of `prefetch`, until cancelled."""
        while True:
            while not self._wanted:
                await self._prefetch_wanted.park()
            wanted, self._wanted = [*self._wanted], {}
            try:
                await self.fetch(wanted)
                for group in filter(is_gap, wanted):
                    self._state.view.get(group)  # Later effects then need not queue in its gap.
            except (DfsError, Missing) as e:
                log.debug("prefetch for volume %s: %s", self._state.volume.hex(), e)

    async def _leave_deleted_tree(self, root: bytes, error: Gone) -> None:
        """Move the view to the newest tree; raises `error` if none is newer than `root`."""
        if not self._state.active:
            return  # The next session will move the view.
        try:
            left = await self._state.retrier.call(partial(self._leave_tree, root))
        except DfsError:
            if isinstance(error.__cause__, NoQuorum):  # The outage includes the leader.
                raise error from error.__cause__
            raise
        if not left:
            raise error

    async def _leave_tree(self, root: bytes) -> bool:
        """Move the view from `root` to the newest tree, and return whether it has moved."""
        state = self._state
        view = self._state.view
        if view.root != root:
            return True  # Another task has moved the view.
        # SAME would wait for this session's flush, which may in turn need the new tree.
        number = entries.JOURNALED if state.lease_table.shared else entries.SAME
        request = volume_rpc.MarkRequest(state.volume, round=number)
        try:
            newest = await state.router.ask_any(volume_rpc.MARK, request, timeout=ATTEMPT_TIMEOUT)
        except UnknownMethod:  # Servers of that version delete no trees.
            return False
        if newest.covered <= view.root_seq:
            return view.root != root
        if newest.covered > view.seq:
            self.jump(newest.root, newest.covered)
        else:
            view.rebase(newest.root, newest.covered)
        return True

    async def _leave_unreachable_tree(self, root: bytes) -> bool:
        """Like `_leave_tree`, but a lost session keeps the view for its stranded changes."""
        return self._state.active and await self._leave_tree(root)

    def jump(self, root: bytes, seq: int) -> None:
        """Skip to the checkpoint `root`, because the leader has dropped the entries up to `seq`."""
        if self._state.due_loss:
            self._state.lose(self._state.due_loss)
        self._state.hooks.notify_changing(None)
        self.feed.jump(root, seq)
        self._state.open_sessions.forget()
        self._state.leases_known = False  # The checkpoint's entry follows, with the table.
        if self._state.lease_table.partitioned:
            self._state.freshness.invalidate()
        self._state.hooks.notify_changed(None)

    def _effects_of(self, entry: TypedEntry) -> Sequence[fx.Effect]:
        """The effects that the view lacks, which excludes those made under own write leases."""
        state = self._state
        if state.due_loss and isinstance(entry, DataEntry):
            state.lose(state.due_loss)
        if state.hooks.changing:
            self._announce(entry)
        if not isinstance(entry, DataEntry) or not state.pending.batches:
            return effects_in(entry)
        found: list[fx.Effect] = []
        for sid, number, _, effects in entry.parts:
            if sid == state.sid and state.pending.is_pending(number):
                found += [effect for effect in effects if effect[OP] == fx.PATCH]  # the sums
                continue
            if self._breaks_lease(effects):
                state.lose("another client changed what this session had a write lease on")
            found += effects
        return found

    def _announce(self, entry: TypedEntry) -> None:
        state = self._state
        if isinstance(entry, DataEntry):
            if any(sid != state.sid for sid, _, _, _ in entry.parts):
                state.hooks.notify_changing(effects_in(entry))
        elif isinstance(entry, CheckpointEntry) and entry.rolls_back(state.view.seq + 1):
            state.hooks.notify_changing(None)

    def _breaks_lease(self, effects: Sequence[fx.Effect]) -> bool:
        """Whether these effects of the journal contradict the pending operations.

        The leader trusts clients to respect leases. If one does not, the pending batches would
        overwrite its changes without validation.
        """
        state = self._state
        if state.pending.lease_kind is WriteLeaseKind.VOLUME:
            return True
        keys = [effect[fx.KEY] for effect in effects]
        first = effects[0] if effects else None
        if first is not None and first[OP] == fx.OMITTED:
            keys += changed_keys(first)
        return not all(map(state.view.journaled, keys))

    def _on_data(self, parts: Sequence[fx.DataPart], changed: list[bytes]) -> None:
        state = self._state
        pending = self._state.pending
        foreign = False
        accessed: list[bytes] = []
        for sid, number, results, effects in parts:
            if sid != state.sid and only_sets_access_times(effects):
                accessed += [effect[fx.KEY] for effect in effects]
                continue
            if not state.exclusive:
                state.planner.name_changes.note_commit(sid, effects, state.clock.monotonic())
            if sid != state.sid:
                foreign = True
                self.feed.warmup.note_foreign(effects)
                if effects and effects[0][OP] != fx.OMITTED:
                    self.omissions.note_full_part()
                if not is_private(sid, effects, state.lease_table):
                    state.planner.note_foreign(effects, state.clock.monotonic())
            elif pending.is_pending(number):
                pending.confirm(state.view, number, state.view.seq)
            else:
                commit = session_rpc.LastCommit(no=number, seq=state.view.seq, verdicts=results)
                state.commit_in_view = state.nonce, commit
                pending.recorder.transactions_applied(number, results)
        if accessed:
            only_read = set(accessed).difference(_keys_changed_by_writers(parts))
            changed = [key for key in changed if key not in only_read]
            inos = inodes_in(only_read)
            for on_access in state.hooks.accessed:
                on_access(inos)
        if changed and foreign:
            state.hooks.notify_changed(changed)
        elif changed:
            for fn in state.hooks.committed:
                fn(changed)

    def _note_leases(self, entry: TypedEntry) -> None:
        state = self._state
        table = self._state.lease_table
        seq = self._state.view.seq
        version = table.version
        if state.leases_known:
            table.apply(seq, entry)
        elif isinstance(entry, CheckpointEntry):
            control = entry.read_control()
            table.restore(seq, control.params, control.epoch, control.holder)
        state.leases_known |= isinstance(entry, GenesisEntry | CheckpointEntry)
        if table.version != version:
            state.view.note_leases_changed()
            for fn in state.hooks.leases_changed:
                fn()

    def _on_applied(self, entry: TypedEntry, changed: list[bytes]) -> None:
        state = self._state
        hooks = self._state.hooks
        if isinstance(entry, DataEntry):
            self._on_data(entry.parts, changed)
            return
        if isinstance(entry, CheckpointEntry) and entry.rolls_back(state.view.seq):
            hooks.notify_changed(None)
        if isinstance(entry, FlushEntry) and state.mode == "rw":
            for flush in hooks.flush_requested:
                flush(state.view.seq)
        if isinstance(entry, SurveyEntry):
            for answer in hooks.locks_surveyed:
                answer(state.view.seq)
        state.open_sessions.note(entry)
        if isinstance(entry, SessionEntry) and entry.sid == state.sid:
            state.planner.forget_foreign()
        if isinstance(entry, MarkEntry):
            state.note_gc_cycle(entry.cycle)
        elif isinstance(entry, FormatEntry):
            state.allows_format_6 = bool(entry.allowed)
        elif isinstance(entry, CheckpointEntry):  # A jump to it may have skipped those two.
            params = entry.read_control().params
            state.note_gc_cycle(params.get("round", 0))
            state.allows_format_6 = bool(params.get(entries.FORMAT_6))
        if ended := closed_by(entry):
            if state.sid in ended:
                state.lose("the volume's leader closed it")
            for fn in hooks.closed:
                fn(ended)
        self._note_leases(entry)


def _keys_changed_by_writers(parts: Sequence[fx.DataPart]) -> Iterator[bytes]:
    """The keys of those parts that do more than set access times."""
    for _, _, _, effects in parts:
        if not only_sets_access_times(effects):
            for effect in effects:
                yield from changed_keys(effect) if effect[OP] == fx.OMITTED else (effect[fx.KEY],)
