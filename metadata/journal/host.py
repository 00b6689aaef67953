"""Drives all journals of a node: their shared log, their messages and their timers.

A node has one log and four tasks, which write and sync the log, preallocate it, clean it up and run
the timers. A message needs no task: the `jrnl` handler feeds the replica and executes its effects.
Votes are sent in groups, once the log has synced the records that they depend on.

Everything runs on one loop, with no await between reading a replica's state and its effects.

An entry is *chosen* when a majority has accepted it. The *genesis* is a journal's first entry, and
a *blank* replica has no entry yet. The *map journal* holds the cluster maps, and belongs to no
volume. In a *fork*, two nodes have chosen different entries at one position. Each `rule_*` method
decides one protocol rule, so that a mutant in the tests can override it.
"""

from collections.abc import Awaitable, Callable, Collection
from functools import partial

import trio

from dfs.base.ids import MAP_JOURNAL, SYSTEM_VOLUME
from dfs.cluster.map import ClusterMap
from dfs.env import Answer, Env, Handler, Priority, RequestContext
from dfs.errors import (
    AlreadyExists,
    DfsError,
    DiskFull,
    InvalidArgument,
    NoQuorum,
    NotFound,
    StoreFailed,
    VolumeDeleted,
)
from dfs.metadata.journal.forks import KnownForks
from dfs.metadata.journal.handle import JournalHandle, Trimmed
from dfs.metadata.journal.log import SEGMENT_BYTES, JournalLog
from dfs.metadata.journal.messages import ACCEPT, FILL, PREPARE, Message, Ticket
from dfs.metadata.journal.outbox import JournalOutbox
from dfs.metadata.journal.records import Ballot, RecoveredState
from dfs.metadata.journal.replica import PaxosReplica
from dfs.metadata.journal.retries import RetryBudget
from dfs.rpc import calls
from dfs.wire.methods import journal_rpc
from dfs.wire.methods.journal_rpc import (
    JournalGenesisReply,
    JournalGenesisRequest,
    JournalMessageRequest,
    JournalStatusReply,
    JournalStatusRequest,
    JournalVolumes,
)

TICK = 0.02  # seconds between timer checks of busy journals
IDLE_LOOK = 1.0  # seconds between checks of distant timers
MAX_ERRORS = 100
MAX_DELETED = 1_000_000  # volumes; their records stay in memory, and each start reads them all

__all__ = ["JournalHandle", "JournalHost", "Trimmed"]


class JournalHost:
    """All journals of node `number`. `run` recovers and drives them.

    If a message arrives for an unknown volume that the map places here, the node votes as a blank
    replica and catches up from the sender. Volumes in `deleted` are never recreated.
    """

    replica_class: type[PaxosReplica] = PaxosReplica
    journal_class: type[JournalHandle] = JournalHandle

    def __init__(
        self,
        env: Env,
        number: int,
        get_map: Callable[[], ClusterMap],
        *,
        segment_bytes: int = SEGMENT_BYTES,
    ) -> None:
        self.env = env
        self.number = number
        self.log: JournalLog
        self.now = env.clock.monotonic
        self.active: set[JournalHandle] = set()  # journals whose timers may be due soon
        self._timers_parked: trio.Event | None = None  # wakes the timer task while it is parked
        self._resting = False  # the timer task is parked, and the log has nothing to mark
        self.errors: dict[str, int] = {}
        self.forks = KnownForks(env.disk, get_map)
        self.failed: StoreFailed | None = None
        self.deleted: Collection[bytes] = ()  # deleted volumes whose journals are removed
        self._forget_listeners: list[Callable[[bytes], None]] = []
        self._change_listeners: list[Callable[[bytes], None]] = []
        self._get_map = get_map
        self._map: ClusterMap | None = None
        self._addresses: dict[int, str] = {}
        self._states: dict[bytes, RecoveredState] | None = None  # between `open` and `run`
        self._journals: dict[bytes, JournalHandle] = {}
        self._later: dict[JournalHandle, float] = {}  # journals that are not active -> next timer
        self._segment_bytes = segment_bytes
        self._running = False
        self._tickets = 0
        self._retries = RetryBudget()
        self._outbox = JournalOutbox(env.rpc, number)
        self._cleanup_wanted = trio.Event()
        self._broken = trio.Event()

    # ------------------------------------------------------------------------------------- use

    def get(self, volume: bytes) -> JournalHandle | None:
        """The journal of a volume; None when this node holds no entry of it."""
        journal = self._journals.get(volume)
        return None if journal is None or journal.replica.state.blank else journal

    def promised(self, volume: bytes, leader: int) -> Ballot | None:
        """The highest ballot promised here; None if a `CONFIRM` of `leader` might be ignored."""
        journal = self.get(volume)
        if journal is None or not self._running or self.forks.all or self.rule_excluded(leader):
            return None
        return journal.replica.state.promised

    def volumes(self) -> list[bytes]:
        """The volumes that have a journal here. The map journal is not included."""
        return sorted(
            v for v, j in self._journals.items() if not j.replica.state.blank and v != MAP_JOURNAL
        )

    def begin(self, volume: bytes, entry: bytes) -> JournalHandle:
        """Start a journal without a vote. Every member must create the same genesis."""
        journal = self._journals.get(volume) or self._blank(volume)
        if journal.replica.state.blank:
            journal.genesis_entry(entry)
        return journal

    def lacks(self, volume: bytes, seq: int) -> bool:
        """Whether this node should have a journal up to the chosen entry `seq`, but does not."""
        journal = self._journals.get(volume)
        behind = journal is None or journal.chosen < seq
        return behind and volume not in self.deleted and self._expects(volume)

    def catch_up(self, volume: bytes, peer: int) -> None:
        """Ask a peer for the entries that this node `lacks`. Call it repeatedly."""
        (self._journals.get(volume) or self._blank(volume)).catch_up((peer,))

    def after_change(self, listener: Callable[[bytes], None]) -> None:
        """Call `listener(volume)` for each chosen entry or snapshot, except in the map journal.

        This includes the first entry of a new journal, and every change of its members.
        """
        self._change_listeners.append(listener)

    def before_forget(self, listener: Callable[[bytes], None]) -> None:
        """Call `listener(volume)` just before `forget` removes a journal."""
        self._forget_listeners.append(listener)

    def forget(self, volume: bytes) -> None:
        """Remove a journal, and record permanently that its volume is deleted.

        The volume must have no name, and some replica must have chosen its deletion. This takes
        effect at once, and `sync` makes it durable. Raises the errors of `check`.
        """
        self.check()
        if volume in (SYSTEM_VOLUME, MAP_JOURNAL):
            raise InvalidArgument(f"the cluster's own journal {volume!r} cannot be deleted")
        if volume in self.deleted:
            return
        for listener in self._forget_listeners:
            listener(volume)
        journal = self._journals.pop(volume, None)
        if journal is not None:
            self.active.discard(journal)
            self._later.pop(journal, None)
            journal.end()
        self._retries.forget(volume)
        self._outbox.forget(volume)
        self.log.end(volume)
        self.request_cleanup()

    async def sync(self) -> None:
        """Return once every record made so far is durable."""
        await self.log.sync()

    async def create(self, volume: bytes, entry: bytes, *, timeout: float) -> None:
        """Send the genesis entry to the volume's replicas, and return when a majority has it.

        This is idempotent for an identical entry. The registry must list the volume as `creating`.
        Raises `AlreadyExists` if a replica has another genesis, `VolumeDeleted` or `NoQuorum`.
        """
        replicas = self._get_map().volume_replicas(volume)
        answers: dict[int, object] = {}
        news = trio.Event()

        def answered(node: int, answer: object) -> None:
            answers[node] = answer
            news.set()

        for node in replicas:
            calls.call_with_callback(
                self.env.rpc,
                self.address(node),
                journal_rpc.GENESIS,
                JournalGenesisRequest(volume, entry),
                timeout=timeout,
                on_reply=partial(answered, node),
                priority=Priority.NORMAL,
                epoch=self._get_map().epoch,
            )
        held: list[int] = []
        while len(answers) < len(replicas) and len(held) <= len(replicas) // 2:
            await news.wait()
            news = trio.Event()
            for answer in answers.values():
                if isinstance(answer, AlreadyExists | VolumeDeleted):
                    raise answer
            held = [h for h, a in answers.items() if not isinstance(a, DfsError)]
        if len(held) <= len(replicas) // 2:
            why = "; ".join(
                f"node {h}: {answers[h]}"
                for h in replicas
                if isinstance(answers.get(h, NoQuorum()), DfsError)
            )
            raise NoQuorum(
                f"volume {volume.hex()}: its journal is at nodes {held} of {list(replicas)}: {why}"
            )

    def handlers(self) -> dict[str, Handler]:
        """RPC methods; see `dfs.wire.methods.journal_rpc`."""
        return dict(
            [
                calls.serve(journal_rpc.MESSAGE, self._on_message),
                calls.serve(journal_rpc.GENESIS, self._on_genesis),
                calls.serve(journal_rpc.STATUS, self._on_status),
                calls.serve(journal_rpc.VOLUMES, self._on_volumes),
                calls.serve(journal_rpc.FORGET, self._on_forget),
            ]
        )

    def statistics(self) -> dict[str, int]:
        """Numbers of the log and of journals."""
        return {"journals": len(self._journals), "active": len(self.active)} | (
            self.log.statistics() if self._running else {}
        )

    # ------------------------------------------------------------------------------------- run

    async def open(self) -> dict[bytes, RecoveredState]:
        """Recover the log under `journals/`, unless that is done; the state of each journal.

        Raises `StoreFailed` when the log is damaged: such a node must not vote.
        """
        if self._states is None:
            self.forks.load()
            self.log, self._states = await JournalLog.open(
                self.env.disk,
                "journals",
                segment_bytes=self._segment_bytes,
                later=self.env.rpc.later,
            )
        return self._states

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """`open`, then serve until cancelled; raises `StoreFailed` also when the disk fails."""
        states = await self.open()
        self._states = None
        for text in self.log.cut:
            self.report(text)
        self._journals = {v: self._make_journal(v, s) for v, s in states.items()}
        self.deleted = self.log.deleted.keys()
        self._running = True
        self.active.update(self._journals.values())
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._drive, self.log.run)
                nursery.start_soon(self._drive, self.log.preallocate)
                nursery.start_soon(self._timers)
                nursery.start_soon(self._clean_up)
                task_status.started()
                await self._broken.wait()
                nursery.cancel_scope.cancel()
            raise self.failed or StoreFailed()
        finally:
            self._running = False
            ended = self.failed or StoreFailed("the journals of this node were stopped")
            for journal in self._journals.values():
                journal.stop(ended)

    async def _drive(self, run: Callable[[], Awaitable[None]]) -> None:
        try:
            await run()
        except StoreFailed as e:
            self._break(e)

    def _break(self, error: StoreFailed) -> None:
        if self.failed is None:
            self.failed = error
            self._running = False
            self._broken.set()

    async def _timers(self) -> None:
        """Tick the journals that are due, and let an idle log mark its last sync as durable.

        Active journals are checked every `TICK`. A journal whose timer is more than `IDLE_LOOK`
        away waits in `_later`. Without active journals, the task parks.
        """
        look = 0.0
        while True:
            now = self.now()
            if now >= look:
                look = now + IDLE_LOOK
                self.active.update(j for j, due in self._later.items() if due < look)
            # Sorted, because the order of a set of objects differs from run to run.
            for journal in sorted(self.active, key=lambda j: j.volume):
                due = journal.replica.due()
                self._later.pop(journal, None)
                if due is not None and due <= now:
                    journal.tick(now)
                elif due is None or due > now + IDLE_LOOK:
                    self.active.discard(journal)
                    if due is not None:
                        self._later[journal] = due
            marked = self.log.idle(now)
            if self.active:
                await trio.sleep(TICK)
                continue
            # A replica that only votes has no timers, so its votes do not wake this task.
            pause = IDLE_LOOK if self._later else float("inf")
            if not marked:
                pause = min(pause, self.log.idle_at(now) - now)
            self._resting = marked
            self._timers_parked = event = trio.Event()
            with trio.move_on_after(pause):
                await event.wait()
            self._timers_parked = None
            self._resting = False

    def watch_timers(self, journal: JournalHandle) -> None:
        """Wake the timer task if an event has given an inactive journal, or the log, a timer."""
        if journal.replica.due() is not None:
            self.active.add(journal)
        elif not self._resting or self.log.is_marked:
            return
        if self._timers_parked is not None:
            self._timers_parked.set()

    async def _clean_up(self) -> None:
        while True:
            await self._cleanup_wanted.wait()
            self._cleanup_wanted = trio.Event()
            try:
                await self.log.collect()
            except StoreFailed as e:
                self._break(e)

    # ----------------------------------------------------------------------------- for journals

    def check(self, *, writes: bool = True) -> None:
        """Raise `StoreFailed` unless the log works, and `DiskFull` for `writes` on a full disk."""
        if self.failed is not None or not self._running:
            raise StoreFailed(str(self.failed or "the journals of this node are not running"))
        if writes and self.log.full is not None:
            raise DiskFull(str(self.log.full))

    def ticket(self) -> Ticket:
        """Return a new identifier for a waiting call."""
        self._tickets += 1
        return self._tickets

    def fetch(self, volume: bytes, seq: int) -> tuple[bytes, bytes]:
        """(prev_hash, payload) of an entry, from the log."""
        try:
            return self.log.read(volume, seq)
        except StoreFailed as e:
            self._break(e)
            raise

    def send(self, to: int, volume: bytes, message: Message) -> None:
        """Send a message to a node; lost if the map lacks it, or if the retry budget is spent."""
        address = self.address(to)
        if address and self._retries.admits(volume, to, message, self.now()):
            self._outbox.send(address, volume, message)

    def is_sending(self, to: int, volume: bytes) -> bool:
        """See `JournalOutbox.is_sending`."""
        return self._outbox.is_sending(self.address(to), volume)

    def address(self, node: int) -> str:
        """The address of a metadata node, or "" if the map lacks it."""
        current = self._get_map()
        if current is not self._map:
            self._map = current
            self._addresses = {n.number: n.metadata_addr for n in current.nodes}
        return self._addresses.get(node, "")

    def report(self, text: str) -> None:
        """Record an error for the operator; `errors` counts them by text."""
        if text in self.errors or len(self.errors) < MAX_ERRORS:
            self.errors[text] = self.errors.get(text, 0) + 1

    def request_cleanup(self) -> None:
        """Wake the task that removes obsolete segments."""
        self._cleanup_wanted.set()

    # -------------------------------------------------------------------------------- handlers

    def _on_message(
        self, _ctx: RequestContext, request: JournalMessageRequest, _data: memoryview
    ) -> Answer[tuple[()]]:
        volume = request.volume
        sender = request.from_node
        message = request.message
        if self.rule_excluded(sender) or (
            self.forks.all and self.rule_forked(volume, sender, message)
        ):
            return (), b""
        journal = self._journals.get(volume)
        if journal is None:
            if volume in self.deleted:
                if address := self.address(sender):  # the sender has missed the deletion
                    deleted = JournalVolumes(volumes=(volume,))
                    calls.notify(self.env.rpc, address, journal_rpc.FORGET, deleted)
                return (), b""
            if not self._running or not self._expects(volume):
                return (), b""
            journal = self._blank(volume)
        # A full disk keeps its old promises and makes no new ones: nothing may pile up in memory.
        if self._running and (self.log.full is None or message[0] not in (PREPARE, ACCEPT, FILL)):
            self._retries.received(volume, sender, message)
            journal.receive(sender, message)
        return (), b""

    def rule_excluded(self, sender: int) -> bool:
        """Whether to ignore the sender because the local map does not list it.

        A removed node may have another history. A new node will resend its message.
        """
        return not self.address(sender)

    def rule_forked(self, volume: bytes, sender: int, message: Message) -> bool:
        """Whether a message could overwrite this side of a fork.

        That is any message from the other side, and any snapshot: a snapshot replaces the entries
        here, and its history cannot be compared with them.
        """
        sides = [fork[1:] for fork in self.forks.open() if fork.volume == volume]
        if any({self.number, sender} == set(pair) for pair in sides):
            return True
        snapshot = message[0] == FILL and message[1] is not None  # Field 1 is the base.
        return snapshot and any(self.number in pair for pair in sides)

    def _expects(self, volume: bytes) -> bool:
        """Whether the map makes this node a member of a journal that it holds nothing of."""
        current = self._get_map()
        if volume == MAP_JOURNAL:
            return self.number in current.voters
        return self.number in current.volume_replicas(volume)

    def _blank(self, volume: bytes) -> JournalHandle:
        journal = self._journals[volume] = self._make_journal(volume, RecoveredState())
        return journal

    def _make_journal(self, volume: bytes, state: RecoveredState) -> JournalHandle:
        def changed(*_: object) -> None:
            for listener in self._change_listeners:
                listener(volume)

        journal = self.journal_class(self, volume, state)
        if volume != MAP_JOURNAL:
            journal.subscribe(changed, changed)
        return journal

    async def _on_genesis(
        self, _ctx: RequestContext, request: JournalGenesisRequest, _data: memoryview
    ) -> Answer[JournalGenesisReply]:
        volume = request.volume
        entry = request.entry
        self.check()
        self._check_not_deleted(volume)
        if len(self.deleted) >= MAX_DELETED and volume not in self._journals:
            raise InvalidArgument(
                f"node {self.number} has the records of {len(self.deleted):,} deleted volumes,"
                " which is the limit for one node: reuse a volume, or move to a new cluster"
            )
        journal = self._journals.get(volume) or self._blank(volume)
        if journal.replica.state.blank:
            journal.genesis_entry(entry)
        elif journal.genesis != entry:
            raise AlreadyExists(f"volume {volume.hex()} has another genesis entry at this node")
        await self.log.sync()
        return JournalGenesisReply(seq=1), b""

    async def _on_status(
        self, _ctx: RequestContext, request: JournalStatusRequest, _data: memoryview
    ) -> Answer[JournalStatusReply]:
        volume = request.volume
        self.check(writes=False)
        self._check_not_deleted(volume)
        journal = self._journals.get(volume)
        if journal is None:
            raise NotFound(f"volume {volume.hex()} has no journal at node {self.number}")
        status = journal.status()
        await self.log.sync()  # "holds an entry" means durably
        return JournalStatusReply(status), b""

    def _check_not_deleted(self, volume: bytes) -> None:
        if volume in self.deleted:
            raise VolumeDeleted(f"volume {volume.hex()} was deleted")

    def _on_volumes(
        self, _ctx: RequestContext, _request: tuple[()], _data: memoryview
    ) -> Answer[JournalVolumes]:
        self.check(writes=False)
        return JournalVolumes(volumes=tuple(sorted(self._journals.keys() - {MAP_JOURNAL}))), b""

    async def _on_forget(
        self, _ctx: RequestContext, request: JournalVolumes, _data: memoryview
    ) -> Answer[tuple[()]]:
        for volume in request.volumes:
            self.forget(volume)
        await self.log.sync()
        return (), b""
