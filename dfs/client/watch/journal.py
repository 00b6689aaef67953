"""Reads a volume's journal without a session, and keeps a view at the reader's own position."""

import errno
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

import trio

from dfs.client.connect import Cluster
from dfs.client.session.requests.sessionless import ask_until_answered
from dfs.client.session.router import VolumeRouter
from dfs.client.watch.cursor import WatchCursor
from dfs.errors import DfsError, Forbidden, FsError, NotFound
from dfs.volume import entries
from dfs.volume.effects import Effect
from dfs.volume.records.entry_types import (
    CheckpointEntry,
    GenesisEntry,
    SessionEntry,
    TypedEntry,
    closed_by,
    effects_in,
    typed_entry,
    unpack_entry,
)
from dfs.volume.trees import tree
from dfs.volume.view import Missing, NodeCache, View
from dfs.wire.methods import watch_rpc

NODE_BYTES = 32 << 20
FETCH_TIMEOUT = 10.0  # seconds for one attempt to fetch tree nodes
MAX_FETCH = 256  # tree nodes in one request
RETRY_PAUSE = 1.0  # seconds
OLD_TREE_WAIT = 60.0  # seconds of failures after which a replaced tree counts as collected
FIRST_SEARCH = 1024  # entries before a cursor in which a resumed watch first looks for a checkpoint


class JournalGap(Exception):
    """The entries or the tree at the reader's position are no longer available."""


class JournalReader:
    """A position in a journal, with the state of the volume at that position.

    It has no task and requests entries only when its caller does. Any method that waits may raise
    `JournalGap`, after which the caller must `seek_end`.
    """

    def __init__(self, cluster: Cluster, volume: bytes, deadline: float) -> None:
        """`deadline` limits each wait for the cluster, in seconds."""
        self.deadline = deadline
        self.view: View
        self.stamp = 0  # of the entry `view.seq`, if it is known
        self.labels: dict[int, str] = {}  # of the open sessions, by ID
        self.backlog: deque[bytes] = deque()  # the entries that follow `view.seq`
        self._cluster = cluster
        self._volume = volume
        self._router = VolumeRouter(cluster, volume)
        self._nodes = NodeCache(NODE_BYTES)

    async def seek_end(self) -> None:
        """Move to the end of the journal."""
        reply = await self._ask(-1)
        self.labels.clear()
        await self._replay(reply.checkpoint, reply.salt, reply.seq)

    async def seek(self, cursor: WatchCursor) -> None:
        """Move to the last entry whose events were all delivered."""
        target = cursor.seq - bool(cursor.delivered)
        if not (cursor.seq and cursor.stamp):  # The leader would not check the timestamp 0.
            raise JournalGap
        reply = await self._ask(cursor.seq, cursor.stamp)
        if reply.entries is None:
            raise JournalGap
        span = FIRST_SEARCH
        while True:  # The journal may hold far more entries than the watch needs.
            after = max(reply.base, target - span)
            if (start := await self._find_checkpoint(reply, after, target)) is not None:
                return await self._replay(start, reply.salt, target)
            if after == reply.base:
                raise JournalGap
            span *= 4

    async def _find_checkpoint(
        self, reply: watch_rpc.ChangesReply, after: int, target: int
    ) -> tuple[int, bytes] | None:
        """The newest tree from which `target` can be reached, among the entries after `after`.

        A checkpoint's entry follows the entries that it covers. Only at the very beginning of the
        journal does the search therefore have to go beyond `target`.
        """
        start = None
        seq = after
        while True:
            may_pass_target = start is None and after == reply.base
            end = reply.seq if may_pass_target else target
            if seq >= end:
                break
            received = (await self._ask(seq)).entries
            if not received:
                raise JournalGap
            for _, data in received:
                entry = unpack_entry(data)
                self._note_sessions(entry)
                if isinstance(entry, GenesisEntry):
                    start = 0, entry.params.get("root", b"")
                elif isinstance(entry, CheckpointEntry) and reply.base <= entry.covered <= target:
                    start = entry.covered, entry.root
            seq, _ = received[-1]
        return start

    async def _replay(self, checkpoint: tuple[int, bytes], salt: bytes, upto: int) -> None:
        covered, root = checkpoint
        self.view = View(self._nodes, root, covered, salt)
        self.stamp = 0
        self.backlog.clear()
        while self.view.seq < upto:
            if not self.backlog:
                await self.receive(0.0)
            if not self.backlog:
                raise JournalGap
            seq = self.view.seq + 1
            stored = entries.decode(self.backlog.popleft())
            entry = typed_entry(stored)
            await self.apply(seq, effects_in(entry))
            self.finish(seq, entry, stamp=stored.stamp)

    async def receive(self, wait: float) -> bool:
        """Fill the empty `backlog`, and return whether it reaches the end of the journal."""
        reply = await self._ask(self.view.seq, self.stamp, wait)
        if reply.entries is None:
            raise JournalGap
        self.backlog.extend(data for _, data in reply.entries)
        return self.view.seq + len(self.backlog) >= reply.seq

    async def apply(self, seq: int, wanted: Sequence[Effect]) -> None:
        """Apply effects of the next entry, `seq`, to the view."""
        await self.read(partial(self.view.apply_effects, seq, wanted))

    def finish(self, seq: int, entry: TypedEntry, *, stamp: int) -> None:
        """Advance past the entry `seq`, whose effects were applied."""
        self.view.apply_effects(seq, ())
        self.stamp = stamp
        if isinstance(entry, CheckpointEntry):
            self.view.apply_checkpoint(seq, entry)
        self._note_sessions(entry)
        for sid in closed_by(entry):
            self.labels.pop(sid, None)

    def _note_sessions(self, entry: TypedEntry) -> None:
        if isinstance(entry, SessionEntry):
            self.labels[entry.sid] = entry.label
        elif isinstance(entry, CheckpointEntry):
            for session in entry.read_control().open_sessions():
                self.labels[session.sid] = session.label

    async def read[T](self, op: Callable[[], T], keys: Sequence[bytes] = ()) -> T:
        """Run a function that reads the view, fetching the tree nodes that it or `keys` need."""
        while True:
            try:
                return op()
            except Missing as e:
                ahead = tree.missing(self._nodes.get, self.view.root, sorted(keys))
                await self._fetch([*dict.fromkeys((*e.hashes, *ahead))][:MAX_FETCH])

    async def _fetch(self, hashes: list[bytes]) -> None:
        give_up = trio.current_time() + self.deadline
        waited = 0.0
        while True:
            began = trio.current_time()
            try:
                self._nodes.add(await self._cluster.blobs.get_many(hashes, timeout=FETCH_TIMEOUT))
            except Forbidden:
                raise
            except DfsError as e:
                # While a node is down, a collected tree looks like an unreachable one. An outage
                # that also stops the leader is waited out in `_ask`, and does not count.
                waited += trio.current_time() - began + RETRY_PAUSE
                reply = await self._ask(-1)
                newest_root = reply.checkpoint.root
                is_replaced = newest_root != self.view.root
                expired = reply.base > self.view.root_seq or waited > OLD_TREE_WAIT
                if is_replaced and (expired or isinstance(e, NotFound)):
                    raise JournalGap from e
                late = not is_replaced and trio.current_time() > give_up
                if isinstance(e, NotFound) or late:
                    raise FsError(f"tree of volume {self._volume.hex()}: {e}", errno.EIO) from e
                await trio.sleep(RETRY_PAUSE)
            else:
                return

    async def _ask(self, have: int, stamp: int = 0, wait: float = 0.0) -> watch_rpc.ChangesReply:
        request = watch_rpc.ChangesRequest(self._volume, have=have, stamp=stamp, wait=wait)
        reply = await ask_until_answered(
            self._router, watch_rpc.CHANGES, request, deadline=self.deadline, waits=wait
        )
        self._router.note_leader(reply.leader)
        return reply
