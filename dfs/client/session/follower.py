"""Following the journal: what each entry means for the session, and skipping to newer trees."""

from collections.abc import Sequence
from typing import Any

from dfs.client.session.feed import Entries, Gone, JournalFeed
from dfs.client.session.router import ATTEMPT_TIMEOUT
from dfs.client.session.state import SessionState
from dfs.errors import UnknownMethod
from dfs.volume import entries
from dfs.volume.view import NodeCache


class JournalFollower:
    """Advances a session's view. Every task that receives journal entries passes them here.

    A client that was suspended for several GC cycles may find that its tree has been deleted. The
    view then moves to the newest checkpoint.
    """

    def __init__(self, state: SessionState, nodes: NodeCache) -> None:
        self._state = state
        self.feed = JournalFeed(
            state.cluster.blobs, state.volume, nodes, state.deadline, self._is_own, self._on_applied
        )

    def begin(self, sid: int, root: bytes, seq: int, params: dict[str, Any]) -> None:
        """Start the view of a new session at the checkpoint `root`, which covers entry `seq`."""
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
        root = self._state.view.root
        try:
            await self.feed.fetch(hashes)
        except Gone as e:
            await self._leave_deleted_tree(root, e)

    async def _leave_deleted_tree(self, root: bytes, error: Gone) -> None:
        """Move the view to the newest tree; raises `error` if none is newer than `root`."""
        state, view = self._state, self._state.view
        if view.root != root or not state.active:
            return  # Another task has moved the view, or the next session will.
        try:
            _, _, covered, newest, *_ = await state.router.ask_any(
                "vol.mark", (state.volume, entries.SAME), timeout=ATTEMPT_TIMEOUT
            )
        except UnknownMethod:  # Servers of that version delete no trees.
            raise error from None
        if covered <= view.root_seq:
            if view.root == root:
                raise error
        elif covered > view.seq:
            self.jump(newest, covered)
        else:
            view.rebase(newest, covered)

    def jump(self, root: bytes, seq: int) -> None:
        """Skip to the checkpoint `root`, because the leader has dropped the entries up to `seq`."""
        self.feed.jump(root, seq)
        self._state.open_sessions.forget()
        self._state.hooks.notify_changed(None)

    def _is_own(self, entry: entries.JournalEntry, seq: int) -> bool:
        """Whether the entry holds changes made under the write lease; if so, confirm them."""
        state, lease = self._state, self._state.lease
        if entry.kind != entries.DATA or not lease.batches:
            return False
        sid, number, *_ = entry.body[0][0]
        if sid != state.sid or not lease.last_journaled < number <= lease.last_op:
            state.lose("another client changed the volume while this session held the write lease")
            return False
        lease.confirm(state.view, number, seq)
        return True

    def _on_applied(self, entry: entries.JournalEntry, changed: list[bytes]) -> None:
        state, hooks = self._state, self._state.hooks
        if entries.rolls_back(entry, state.view.seq):
            hooks.notify_changed(None)
        if entry.kind == entries.DATA:
            if changed and any(part[0] != state.sid for part in entry.body[0]):
                hooks.notify_changed(changed)
            return
        if entries.flushes(entry) and state.mode == "rw":
            for flush in hooks.flush_requested:
                flush(state.view.seq)
        state.open_sessions.note(entry)
        state.note_gc_cycle(entries.marked(entry))
        if ended := entries.closed(entry):
            if state.sid in ended:
                state.lose("the volume's leader closed it")
            for fn in hooks.closed:
                fn(ended)
