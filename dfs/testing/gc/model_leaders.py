"""The volume leaders and client sessions of `scenario_sweep`.

A volume is the product's `LeaderCore` and `Checkpointer`, with a journal that commits at once.
After a failover, the new leader recovers its state from that journal.
"""

from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any, cast

from dfs.base.ids import NO_SESSION, SYSTEM_VOLUME, SessionId
from dfs.client.connect import Cluster
from dfs.client.session.state import SessionState
from dfs.cluster.map import CHUNK, METADATA
from dfs.env import Handler, RequestContext
from dfs.errors import DeadlineExceeded, DfsError, InUse, NotFound, Unreachable, VolumeNotFound
from dfs.metadata.gc.counting import references
from dfs.metadata.leader.checkpoints.checkpointer import Checkpointer
from dfs.metadata.leader.clients.exclusion import Excluded
from dfs.metadata.leader.commit.batches import Answer
from dfs.metadata.leader.commit.requests import Close, Commit, Delete, Mark, Open, Request, Rollback
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.deletion import client_sessions
from dfs.testing.gc.fast_loop import sleep
from dfs.testing.gc.model_clients import SweepBlobs
from dfs.testing.gc.model_cluster import WAY, SweepCluster
from dfs.testing.leader.journal_model import ModelState
from dfs.volume import effects, entries, items
from dfs.volume.effects import Effect
from dfs.volume.localtxn import LocalTxn
from dfs.volume.records.entry_types import (
    CheckpointEntry,
    MarkEntry,
    effects_in,
    unpack_entry,
)
from dfs.volume.trees import tree
from dfs.volume.trees.checkpoint import build_checkpoint
from dfs.volume.trees.node import Missing, decode
from dfs.volume.trees.nodecache import NodeCache
from dfs.volume.view import Txn, View
from dfs.wire.methods import journal_rpc
from dfs.wire.volume_fields import SeqReply

if TYPE_CHECKING:
    from dfs.volume.records.params import VolumeParams

NODE = 400  # bytes of a tree node: a small volume has a tree of several levels
REPLY_TIMEOUT = 3.0  # seconds that the leader has to reply


class SweepVolume:
    """One volume: its journal, its current leader and its contents."""

    def __init__(self, leaders: SweepLeaders, volume: bytes, genesis: bytes) -> None:
        self.leaders = leaders
        self.volume = volume
        self.log: list[bytes] = []
        self.core = LeaderCore()
        self.ended = False
        self.is_leader = True
        self.checkpoint_at = self.control_entry_at = leaders.loop.now
        self.thin_parts = 0
        self.folder_blobs = SweepBlobs(leaders.cluster)
        self.clock = leaders.cluster.clock()
        self.state = ModelState()
        self._absorb(genesis)
        self.state = ModelState(leaders.holds(self.core.root))
        self.checkpoints = Checkpointer(cast("Any", self), self.clock, cast("Any", self), self.fold)

    # The parts of a `VolumeReplica` that a `Checkpointer` uses: journal, tail, term and nursery.

    @property
    def term(self) -> SweepVolume:
        """The model always has a leader."""
        return self

    @property
    def journal(self) -> SweepVolume:
        return self

    @property
    def tail(self) -> SweepVolume:
        return self

    @property
    def uncovered(self) -> int:
        return self.core.seq - self.core.covered

    uncovered_bytes = 0

    def entries(self, after: int, _size: int) -> list[tuple[int, bytes]]:
        """Return the entries that follow `after`, with their numbers."""
        return list(enumerate(self.log[after:], after + 1))

    def start_soon(self, function: Callable[..., Coroutine[Any, Any, Any]], *args: Any) -> None:
        self.leaders.loop.start(function(*args))

    async def execute(self, request: Request) -> Answer:
        return self.decide(request)

    async def fold(self, root: bytes, salt: bytes, data: Sequence[bytes]) -> tuple[bytes, int]:
        """Act as a `TreeBuilder` that is sometimes slow."""
        cluster = self.leaders.cluster
        nodes = NodeCache()
        wanted = [e for entry in data for e in effects_in(unpack_entry(entry))]
        while True:
            try:
                root, made = build_checkpoint(nodes.get, root, salt, wanted, NODE)
                break
            except Missing as e:
                nodes.add(await self.folder_blobs.get_many(e.hashes))
        slow = 2.0 if cluster.random.random() < self.leaders.slow_folds else 0.0
        if made:
            await cluster.pause(slow)
            await self.folder_blobs.put_many(list(made.values()))
            await cluster.pause(slow)
        return root, 0

    # ------------------------------------------------------------------------------ the journal

    def decide(self, request: Request) -> Answer:
        """Run a request to completion; return its answer or raise its `DfsError`."""
        core = self.core
        found = []
        core.submit(request)
        while not core.idle:
            formed = core.form_batch(self.clock.time_ns())
            found += formed.answers
            for doubtful in formed.confirm:
                if (answer := core.answer_confirmed(doubtful)) is not None:
                    found.append((doubtful, answer))
            if formed.payload is not None:
                found += self._absorb(formed.payload)
        (answer,) = (answer for asked, answer in found if asked is request)
        if isinstance(answer, DfsError):
            raise answer
        return answer

    def _decide_number(self, request: Open | Mark) -> int:
        answer = self.decide(request)
        if not isinstance(answer, int):
            raise TypeError(f"the leader answered {request} with {answer!r}")
        return answer

    def _absorb(self, entry: bytes) -> Any:
        self.log.append(entry)
        seq = len(self.log)
        answers = self.core.apply_entry(seq, entry)
        decoded = unpack_entry(entry)
        if isinstance(decoded, CheckpointEntry):
            self.checkpoint_at = self.leaders.loop.now
        if isinstance(decoded, CheckpointEntry) and decoded.rolls_back(seq):
            self.state = ModelState(self.leaders.holds(self.core.root))
        else:
            effects.apply(self.state, effects_in(decoded))
        return answers

    def take_over(self) -> None:
        """Fail over: rebuild the leader's state from the journal since the last checkpoint."""
        core = LeaderCore(self.core.covered)
        for seq, entry in self.entries(self.core.covered, 0):
            core.apply_entry(seq, entry)
        self.core = core

    # ----------------------------------------------------------------------------------- requests

    def open(self, mode: str, name: str, *, force: bool) -> int:
        """Open a session; `force` closes conflicting sessions."""
        nonce = entries.REPORTS_GC_CYCLE + self.leaders.cluster.random.randbytes(12)
        self.leaders.sids += 1
        request = Open(SessionId(self.leaders.sids), mode, nonce, name)
        try:
            return self._decide_number(request)
        except Excluded as e:
            if not force:
                raise InUse("another session has the volume open") from None
            self.decide(Close(tuple(session.sid for session in e.rivals)))
        return self._decide_number(request)

    async def mark(self, number: int) -> tuple[Any, ...]:
        number = self._decide_number(Mark(number))
        marked = self.core.marked
        until = self.leaders.loop.now + 2
        pause = 0.02
        while True:
            self.checkpoints.tick(self.leaders.loop.now)
            if self.core.covered >= marked or self.leaders.loop.now >= until:
                break
            await sleep(pause)
            pause *= 2
        core = self.core
        writers = tuple(
            (s.name, s.reports_gc_cycle)
            for s in client_sessions(core.sessions.values())
            if s.writes
        )
        return number, marked, core.covered, core.root, core.stamp, writers, -1

    def delete(self, name: str) -> None:
        """Delete the volume by force."""
        self.leaders.sids += 1
        self.decide(Delete(SessionId(self.leaders.sids), name, force=True))
        if left := client_sessions(self.core.sessions.values()):
            self.decide(Close(tuple(session.sid for session in left)))

    def roll_back(self, sid: SessionId, root: bytes) -> None:
        """Roll back to an older tree, and close the other sessions if they prevent it."""
        try:
            self.decide(Rollback(sid, root))
        except Excluded as e:
            self.decide(Close(tuple(session.sid for session in e.rivals)))
            self.decide(Rollback(sid, root))


class SweepLeaders:
    """All volumes, and the RPC methods that metadata nodes serve for them."""

    def __init__(self, cluster: SweepCluster) -> None:
        self.cluster = cluster
        self.loop = cluster.loop
        self.slow_folds = 0.0  # share of checkpoints that sleep for some GC cycles
        self.slow_clients = 0.0  # the same for steps of clients
        self.sids = 0
        self.volumes: dict[bytes, SweepVolume] = {}
        self._reached: dict[bytes, tuple[frozenset[bytes], frozenset[bytes]]] = {}
        genesis = entries.encode(entries.GENESIS, 1, {"salt": b"system"}, 1, (1, 2, 3))
        self.system = self.volumes[SYSTEM_VOLUME] = SweepVolume(self, SYSTEM_VOLUME, genesis)
        cluster.others = self.handlers()

    def holds(self, root: bytes) -> dict[bytes, bytes]:
        """Return the items of a tree, regardless of where its nodes are stored."""
        return dict(tree.scan(lambda name: decode(self.cluster.made[name]), root, b"", None))

    def snapshots(self, volume: bytes) -> dict[str, bytes]:
        start = items.snapshot_key(volume, b"")
        return {
            key[len(start) :].decode(): items.decode_snapshot(value)[2]
            for key, value in self.system.state.items()
            if key.startswith(start)
        }

    def kept(self, volume: bytes) -> list[bytes]:
        """Return the roots of a volume's listed restore points."""
        start = items.state_key(volume, 0)[:-8]
        found = [*self.snapshots(volume).values()]
        for key, value in self.system.state.items():
            if key.startswith(start):
                found.append(items.decode_state(value)[1])
        return found

    def reach(self, root: bytes) -> tuple[frozenset[bytes], frozenset[bytes]]:
        """Return the nodes of a tree and the chunks that it references."""
        found = self._reached.get(root)
        if found is None:
            node = decode(self.cluster.made[root])
            if node.level:
                below = [self.reach(child) for child in node.values]
                nodes = frozenset({root}).union(*(nodes for nodes, _ in below))
                found = nodes, frozenset[bytes]().union(*(chunks for _, chunks in below))
            else:
                found = frozenset({root}), frozenset(r.chunk_id for r in references(node))
            self._reached[root] = found
        return found

    def needed(self) -> dict[str, dict[bytes, str]]:
        """Return the referenced chunks and tree nodes, each with the reason.

        A deleted volume counts as long as it has its name, because it can still be cloned.
        """
        chunks: dict[bytes, str] = {}
        nodes: dict[bytes, str] = {}

        def need(root: bytes, why: str) -> None:
            if root:
                found = self.reach(root)
                nodes.update(dict.fromkeys(found[0], why))
                chunks.update(dict.fromkeys(found[1], why))

        need(self.system.core.root, "the system volume")
        for key, value in self.system.state.items():
            if key[8] != items.VOLUME:
                continue
            volume, _, params = items.decode_volume(value)
            name = key[items.GROUP_SIZE :].decode()
            for root in (params.get("root", b""), *self.kept(volume)):
                need(root, f"a kept state of {name}")
            found = self.volumes.get(volume)
            if found is None:
                continue
            need(found.core.root, f"the newest tree of {name}")
            for k, v in found.state.items():
                if k[8] == items.EXTENT:
                    chunks[items.decode_extent(v)[2]] = f"a commit to {name}"
        return {CHUNK: chunks, METADATA: nodes}

    def find(self, volume: bytes) -> SweepVolume:
        found = self.volumes.get(volume)
        if found is None:
            raise VolumeNotFound("it has no journal")
        return found

    def handlers(self) -> dict[str, Handler]:

        async def genesis(_ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Any:
            volume, entry = args
            if volume not in self.volumes:
                self.volumes[volume] = SweepVolume(self, volume, entry)
            return journal_rpc.JournalGenesisReply(seq=1), b""

        async def commit(_ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Any:
            volume, sid, no, base, _, txns, oldest, epoch = args
            found = self.find(volume).decide(Commit(sid, no, base, txns, oldest, epoch))
            return found, b""

        async def mark(_ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Any:
            return await self.find(args[0]).mark(args[1]), b""

        async def rollback(_ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Any:
            volume, sid, root, _ = args
            self.find(volume).roll_back(sid, root)
            return SeqReply(seq=self.find(volume).core.seq, leader=-1), b""

        async def delete(_ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Any:
            self.find(args[0]).delete("somebody")
            return (), b""

        async def wrote(_ctx: RequestContext, _args: tuple[Any, ...], _data: memoryview) -> Any:
            return ((), (), -1), b""

        async def watched(_ctx: RequestContext, _args: tuple[Any, ...], _data: memoryview) -> Any:
            return (False,), b""

        return {
            "jrnl.genesis": genesis,
            "vol.commit": commit,
            "vol.mark": mark,
            "vol.rollback": rollback,
            "vol.delete": delete,
            "vol.wrote": wrote,
            "vol.watched": watched,
        }

    @asynccontextmanager
    async def open_session(
        self,
        cluster: Cluster,
        volume: bytes,
        *,
        mode: str = "rw",
        name: str = "",
        deadline: float = 30,
        force: bool = False,
        nodes: NodeCache | None = None,
    ) -> AsyncIterator[SweepSession]:
        """Replace `dfs.client.session.session.open_session`."""
        del nodes
        session = SweepSession(self, cluster, volume, mode, deadline)
        await session.open(name, force=force)
        try:
            yield session
        finally:
            with suppress(DfsError):
                session.leader.decide(Close((session.sid,)))


class SweepSession:
    """The part of a session that the registry, snapshots and the collector use."""

    def __init__(
        self, leaders: SweepLeaders, cluster: Cluster, volume: bytes, mode: str, deadline: float
    ) -> None:
        self.leaders = leaders
        self.cluster = cluster
        self.volume = volume
        self.mode = mode
        self.deadline = deadline
        self.leader = leaders.find(volume)
        self.sid = NO_SESSION
        self.no = 0
        self.view: View
        self.params: VolumeParams = {}

    async def open(self, name: str, *, force: bool = False) -> None:
        """Open the session; may raise `InUse` or `VolumeDeleted`."""
        await self._way()
        self.sid = SessionId(self.leader.open(self.mode, name, force=force))
        core = self.leader.core
        self.params = core.params
        self._gc_cycle = core.params.get("round", 0)
        self.view = View(NodeCache(), core.root, core.covered, core.params["salt"])
        await self.refresh()

    @property
    def min_gc_epoch(self) -> int:
        return int(cast("Any", SessionState.min_gc_epoch).fget(self))

    async def _way(self) -> None:
        cluster = self.leaders.cluster
        await sleep(cluster.random.random() * WAY)
        if cluster.random.random() < self.leaders.slow_clients:
            await cluster.pause(cluster.random.choice((0.3, 2)))

    async def refresh(self) -> None:
        await self._way()
        while self.view.seq < self.leader.core.seq:
            entry = self.leader.log[self.view.seq]
            try:
                self.view.apply_entry(self.view.seq + 1, entry)
            except Missing as e:
                await self._fetch(e)
            else:
                if isinstance(mark := unpack_entry(entry), MarkEntry):
                    self._gc_cycle = max(self._gc_cycle, mark.cycle)

    async def _fetch(self, missing: Missing) -> None:
        """Fetch tree nodes, or switch to the newest tree if they were collected."""
        view = self.view
        root = view.root
        try:
            view.nodes.add(await self.cluster.blobs.get_many(missing.hashes))
        except NotFound:
            core = self.leader.core
            if core.root == root:
                raise
            view.reset(core.root, core.covered)

    async def read[T](self, op: Callable[[Txn], T]) -> T:
        while True:
            try:
                return op(LocalTxn(self.view))
            except Missing as e:
                await self._fetch(e)

    async def transact[T](
        self, op: Callable[[Txn], T], *, oldest: int = 0, kept: bool = False
    ) -> T:
        del kept
        while True:
            txn = self.view.begin()
            try:
                result = op(txn)
            except Missing as e:
                await self._fetch(e)
                continue
            if not txn.effects:
                return result
            reads = tuple(txn.keys), tuple(txn.groups)
            if await self.commit(txn.effects, oldest, reads, txn.base):
                await self.refresh()
                return result
            await self.refresh()

    async def commit(
        self,
        wanted: Sequence[Effect],
        oldest: int,
        reads: tuple[tuple[bytes, ...], tuple[bytes, ...]] = ((), ()),
        base: int = 0,
    ) -> bool:
        """Resend one commit until it is answered, and return whether it was accepted."""
        await self._way()
        self.no += 1
        txns = ((*reads, tuple(wanted)),)
        args = (self.volume, self.sid, self.no, base or self.leader.core.seq, 0, txns, oldest, 0)
        current = self.cluster.get_map()
        node = self.leaders.cluster.random.choice(current.volume_replicas(self.volume))
        while True:
            try:
                (_, verdicts), _ = await self.cluster.rpc.call(
                    current.address(METADATA, node), "vol.commit", args, timeout=REPLY_TIMEOUT
                )
            except DeadlineExceeded, Unreachable:
                node = self.leaders.cluster.random.choice(current.volume_replicas(self.volume))
                await sleep(0.5)
            else:
                return bool(verdicts[0])


class SweepSnapshotSession:
    """Reads a restore point, in place of `dfs.client.session.view.fixed.FixedSession`."""

    def __init__(
        self,
        cluster: Cluster,
        _volume: bytes,
        params: dict[str, Any],
        root: bytes,
        seq: int,
        *,
        deadline: float,
    ) -> None:
        del deadline
        self.params = params
        self._cluster = cluster
        self._view = View(NodeCache(), root, seq, params["salt"])

    async def read[T](self, op: Callable[[Txn], T]) -> T:
        while True:
            try:
                return op(LocalTxn(self._view))
            except Missing as e:
                self._view.nodes.add(await self._cluster.blobs.get_many(e.hashes))
