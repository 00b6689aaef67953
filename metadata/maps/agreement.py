"""Agreement on cluster maps, through a journal whose members are the voters.

The map journal is an ordinary journal under a reserved ID. Its genesis is a pure function of the
map of epoch 1, so every initial voter creates it without a vote. Later voters start blank.

An entry is `("map", stamp_ns, note, encoded map)`. It *counts* only if its map follows the newest
map that counts. All replicas ignore other entries, so racing proposers are harmless. A map that
counts goes to this node's keeper, and spreads by gossip, `StaleEpoch` errors and polling.

At most one voter changes per epoch: first in the map, then in a config entry. The journal's members
are updated before any further map is proposed, so the maps never run ahead of them.
"""

import logging
from collections.abc import Callable

import trio

from dfs.base.codec import pack, unpack
from dfs.base.ids import MAP_JOURNAL
from dfs.cluster.eras import era_of
from dfs.cluster.map import METADATA, ClusterMap
from dfs.env import Answer, Env, Handler, Priority, RequestContext
from dfs.errors import (
    Busy,
    DeadlineExceeded,
    DfsError,
    DiskFull,
    InvalidArgument,
    NoQuorum,
    NotFound,
    NotHome,
    StaleEpoch,
    StoreFailed,
    Unreachable,
)
from dfs.metadata.journal.handle import JournalHandle
from dfs.metadata.journal.host import JournalHost
from dfs.metadata.journal.records import config_of
from dfs.metadata.maps.departures import DepartureCheck
from dfs.metadata.maps.steps import check_step
from dfs.rpc import calls
from dfs.rpc.mapkeeper import MapKeeper
from dfs.system.scheduling.beat import round_to_beat
from dfs.volume import entries
from dfs.volume.records.entry_types import ConfigEntry, pack_entry, pack_genesis, unpack_genesis
from dfs.wire.methods import map_rpc
from dfs.wire.reports.node_status import MapJournalStatus

log = logging.getLogger(__name__)

KEPT = 8  # maps that stay in the journal
POLL_INTERVAL = 1.0  # seconds between checks that the members are the voters
# seconds, times its rank, that a voter waits for the leader to change the members
LEADER_TIMEOUT = 3.0
ATTEMPT_TIMEOUT = 2.0
MAX_HANDLING = 30.0
# After these errors, a proposal is forwarded to the next voter.
_ELSEWHERE = (Unreachable, DeadlineExceeded, NotHome, NoQuorum, DiskFull, StoreFailed, NotFound)
_KIND = "map"


def genesis_of(first: ClusterMap) -> bytes:
    """The genesis entry of the map journal: a pure function of the map of epoch 1."""
    if first.epoch != 1:
        raise InvalidArgument("the map journal begins with the map of epoch 1")
    return pack_genesis({"map": first.encode()}, first.voters, stamp=0)


def encode_entry(stamp: int, note: str, data: bytes) -> bytes:
    """Encode a map as a journal entry."""
    return pack((_KIND, stamp, note, data))


def decode_entry(payload: bytes) -> tuple[int, str, ClusterMap] | None:
    """(stamp, note, map) of an entry; None if it holds none.  Raises `Corrupt`."""
    config = config_of(payload)
    if config is not None:
        if config[0] != entries.GENESIS:
            return None
        params = unpack_genesis(payload).params
        return 0, "the cluster was made", ClusterMap.decode(params["map"])
    kind, stamp, note, data = unpack(payload)
    if kind != _KIND:
        return None
    return stamp, note, ClusterMap.decode(data)


class MapService:
    """The map journal on one node, and the handlers of `map.*`. It also runs on non-voters."""

    def __init__(
        self,
        env: Env,
        number: int,
        keeper: MapKeeper,
        journals: JournalHost,
        is_up: Callable[[int], bool] = lambda _: False,
    ) -> None:
        """`is_up` is gossip's view of a metadata node."""
        self.departures = DepartureCheck(env, is_up)
        self._env = env
        self._number = number
        self.keeper = keeper
        self._journals = journals
        self._journal: JournalHandle | None = None
        self._counted: list[tuple[int, int, str, ClusterMap]] = []  # seq, stamp, note, map
        self._lock = trio.Lock()
        self._waiting_since: float | None = None  # since when the members differ from the voters
        self._changed = trio.Event()  # the journal or the map, since the last `_look` began
        keeper.subscribe(lambda _old, _new: self._changed.set())

    # ---------------------------------------------------------------------------------- journal

    @property
    def newest(self) -> ClusterMap | None:
        """The newest map of the journal here; None without a journal."""
        return self._counted[-1][3] if self._counted else None

    @property
    def is_leader(self) -> bool:
        """Whether this node leads the map journal, and therefore drives transitions."""
        return self._journal is not None and self._journal.is_leader

    def seconds_leaving(self, number: int) -> float | None:
        """The age of a node's removal by the wall clock; None if the journal here lacks it."""
        age = None
        for _seq, stamp, _note, chosen in reversed(self._counted):
            if number not in chosen.leaving:
                break
            age = max(0.0, (self._env.clock.time_ns() - stamp) / 1e9)
        return age

    def status(self) -> MapJournalStatus:
        """For `node.status`."""
        journal = self._journal
        if journal is None:
            return {}
        return {"members": journal.members, "owner": journal.leader, "chosen": journal.chosen}

    def _find(self) -> JournalHandle | None:
        """The local map journal. An initial voter creates it if it is missing."""
        if self._journal is None:
            found = self._journals.get(MAP_JOURNAL)
            first = self.keeper()
            if found is None and first.epoch == 1 and self._number in first.voters:
                found = self._journals.begin(MAP_JOURNAL, genesis_of(first))
            if found is not None:
                self._journal = found
                self._replay(found)
                found.subscribe(self._chosen, self._reset)
        return self._journal

    def _replay(self, journal: JournalHandle) -> None:
        self._counted = []
        seq = journal.base
        while seq < journal.chosen:
            for number, payload in journal.entries(seq):
                self._count(number, payload)
                seq = number
        self._offer()

    def _chosen(self, seq: int, payload: bytes) -> None:
        self._changed.set()
        before = self.newest
        self._count(seq, payload)
        if self.newest is not before:
            self._offer()

    def _reset(self, _base: int) -> None:
        self._changed.set()
        self._counted = []

    def _count(self, seq: int, payload: bytes) -> None:
        """Append the map of a chosen entry to `_counted`, if the entry counts."""
        try:
            found = decode_entry(payload)
        except (DfsError, ValueError, TypeError, KeyError) as e:
            log.error("entry %d of the map journal is not usable: %s", seq, e)  # noqa: TRY400 - damage, not a bug: no traceback
            return
        if found is None:
            return
        stamp, note, new = found
        newest = self.newest
        if newest is not None and not self.rule_follows(newest, new):
            return
        self._counted.append((seq, stamp, note, new))

    def rule_follows(self, newest: ClusterMap, new: ClusterMap) -> bool:
        """An entry counts only if it was made from the newest map that counts."""
        return new.epoch == newest.epoch + 1 and new.prev_hash == newest.digest

    def _offer(self) -> None:
        """Give the newest map to the keeper, which holds the map that this node works with."""
        newest = self.newest
        if newest is None:
            return
        try:
            self.keeper.offer(newest)
        except (DfsError, OSError) as e:
            # the keeper's status reports it, and the next offer retries
            log.error("the chosen map of epoch %d: %s", newest.epoch, e)  # noqa: TRY400 - damage, not a bug: no traceback

    # ------------------------------------------------------------------------------------ worker

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Follow the journal and keep its members equal to the voters, until cancelled."""
        if self._find() is not None:
            await self._journals.sync()
        task_status.started()
        while True:
            await trio.sleep(round_to_beat(POLL_INTERVAL))
            self._changed = trio.Event()
            try:
                await self._look()
            except DfsError as e:
                log.info("the voters of the map: %s", e)
                continue
            if self._is_settled():
                await self._changed.wait()

    def _is_settled(self) -> bool:
        """Whether `_look` has nothing to do until the journal or the map changes."""
        journal = self._journal
        newest = self.newest
        return (
            journal is not None
            and newest is not None
            and newest.epoch == self.keeper().epoch
            and self._number in journal.members
            and set(journal.members) == set(newest.voters)
        )

    async def _look(self) -> None:
        """Catch up with the voters, trim old maps, and change the members if that is due."""
        journal = self._find()
        newest = self.newest
        if journal is None or newest is None:
            return
        current = self.keeper()
        if (
            current.epoch > newest.epoch
            and self._number in current.voters
            and set(journal.members) != set(current.voters)
        ):
            journal.catch_up(current.voters)  # they changed without us: those we know may be gone
        if era_of(current.epoch) > era_of(newest.epoch):
            journal.catch_up(current.voters)  # a forced recovery has replaced this journal
        if self._number not in journal.members:
            journal.hand_over()
            return
        # A change can be cancelled only while the map before it is kept.
        stable = [at for at, (*_, m) in enumerate(self._counted) if m.transition is None]
        if (first_kept := min([len(self._counted) - KEPT, *stable[-1:]])) > 0:
            self._counted = self._counted[first_kept:]
            # the entry that the journal then begins with is one that counts
            await journal.trim(self._counted[0][0])
        if set(journal.members) == set(newest.voters):
            self._waiting_since = None
            return
        now = self._env.clock.monotonic()
        if self._waiting_since is None:
            self._waiting_since = now
        rank = journal.members.index(self._number)
        if journal.is_leader or now - self._waiting_since > LEADER_TIMEOUT * (1 + rank):
            async with self._lock:
                await journal.acquire(ATTEMPT_TIMEOUT)
                await self._configure(journal)

    async def _configure(self, journal: JournalHandle) -> None:
        """Change the journal's members to the voters of the newest map."""
        newest = self.newest
        if newest is None or set(journal.members) == set(newest.voters):
            return
        config = ConfigEntry(version=journal.config_version + 1, members=newest.voters)
        entry = pack_entry(config, stamp=self._env.clock.time_ns())
        await journal.propose(entry, ATTEMPT_TIMEOUT)

    # ----------------------------------------------------------------------------------- proposing

    async def finish_pending(self) -> None:
        """Become the leader if another one has left an entry undecided here, which decides it."""
        journal = self._find()
        if journal is not None and journal.has_pending and not journal.is_leader:
            async with self._lock:
                await journal.acquire(ATTEMPT_TIMEOUT)

    async def propose(self, new: ClusterMap, note: str = "", *, timeout: float = 10.0) -> int:
        """Make `new` the next map; returns its epoch.

        Raises `StaleEpoch` (details: the newest map) when another map was first, `InvalidArgument`
        when it may not follow, `NoQuorum` when too few voters answer: it may be chosen later then.
        Raises `Busy` while a running node that the map drops has KV copies to hand over.
        """
        return await self._propose(new, note, False, self._env.clock.monotonic() + timeout)

    async def _propose(self, new: ClusterMap, note: str, forwarded: bool, deadline: float) -> int:
        clock = self._env.clock
        error: DfsError = NoQuorum("no voter answered in time")
        while True:
            journal = self._find()
            if journal is not None and self._number in journal.members:
                try:
                    return await self._propose_locally(journal, new, note, deadline)
                except (NotHome, NoQuorum) as e:
                    error = e
            elif forwarded:
                raise NotHome(
                    f"node {self._number} holds no journal of the map", *self.keeper().voters
                )
            if not forwarded:
                epoch_or_error = await self._forward(new, note, deadline)
                if isinstance(epoch_or_error, int):
                    return epoch_or_error
                error = epoch_or_error or error
            pause = self._env.random.uniform(0.02, 0.2)
            if clock.monotonic() + pause >= deadline:
                raise error
            await trio.sleep(pause)

    async def _propose_locally(
        self, journal: JournalHandle, new: ClusterMap, note: str, deadline: float
    ) -> int:
        clock = self._env.clock
        async with self._lock:
            while True:
                left = deadline - clock.monotonic()
                if left <= 0:
                    raise NoQuorum("the voters did not agree on the map in time")
                await journal.acquire(min(left, ATTEMPT_TIMEOUT))
                newest = self.newest
                if newest is None:
                    raise NotHome("the map journal here is not filled yet", *journal.members)
                if newest.epoch >= new.epoch:
                    # Success is detected here, in the pass after the proposal or on a resend.
                    if any(m == new for _, _, _, m in self._counted):
                        await self._journals.sync()
                        return new.epoch
                    raise StaleEpoch(
                        f"the cluster map is now at epoch {newest.epoch}: base the change on that"
                        " map",
                        newest.encode(),
                    )
                check_step(newest, new)
                if set(journal.members) != set(newest.voters):
                    await self._configure(journal)
                    continue
                if obstacles := await self.departures.obstacles(newest, new):
                    raise Busy("; ".join(obstacles))
                entry = encode_entry(clock.time_ns(), note, new.encode())
                await journal.propose(entry, min(left, ATTEMPT_TIMEOUT))

    async def _forward(self, new: ClusterMap, note: str, deadline: float) -> int | DfsError | None:
        """Ask the other voters in turn, and return the epoch or the last error."""
        current = self.keeper()
        targets = [v for v in current.voters if v != self._number]
        self._env.random.shuffle(targets)
        error: DfsError | None = None
        for target in targets:
            left = deadline - self._env.clock.monotonic()
            if left <= 0:
                break
            try:
                reply, _ = await calls.call(
                    self._env.rpc,
                    current.address(METADATA, target),
                    map_rpc.PROPOSE,
                    map_rpc.MapProposeRequest(
                        epoch=new.epoch - 1, map=new.encode(), note=note, told=1
                    ),
                    timeout=min(left, 2 * ATTEMPT_TIMEOUT),
                    priority=Priority.HIGH,
                )
            except _ELSEWHERE as e:
                error = e
            except StaleEpoch as e:
                self.keeper.learn(e)
                raise
            else:
                return reply.epoch
        return error

    # ------------------------------------------------------------------------------------ handlers

    def handlers(self) -> dict[str, Handler]:
        """`map.*`; see `dfs.wire.methods.map_rpc`."""
        return dict(
            [
                calls.serve(map_rpc.GET, self._on_get),
                calls.serve(map_rpc.PROPOSE, self._on_propose),
                calls.serve(map_rpc.HISTORY, self._on_history),
            ]
        )

    def _on_get(
        self, _ctx: RequestContext, request: map_rpc.MapGetRequest, _data: memoryview
    ) -> Answer[map_rpc.MapGetReply]:
        epoch = request.epoch
        current = self.keeper()
        if not epoch or epoch == current.epoch:
            return map_rpc.MapGetReply(map=current.encode()), b""
        for _, _, _, found in self._counted:
            if found.epoch == epoch:
                return map_rpc.MapGetReply(map=found.encode()), b""
        raise NotFound(
            f"the map of epoch {epoch!r} is not kept here; the newest is {current.epoch}"
        )

    async def _on_propose(
        self, ctx: RequestContext, request: map_rpc.MapProposeRequest, _data: memoryview
    ) -> Answer[map_rpc.MapProposeReply]:
        new = ClusterMap.decode(request.map)
        if new.epoch != request.epoch + 1:
            raise InvalidArgument(f"the map of epoch {new.epoch} cannot follow {request.epoch}")
        deadline = min(ctx.deadline, self._env.clock.monotonic() + MAX_HANDLING)
        epoch = await self._propose(new, request.note or "", bool(request.told), deadline)
        return map_rpc.MapProposeReply(epoch), b""

    def _on_history(
        self, _ctx: RequestContext, _request: tuple[()], _data: memoryview
    ) -> Answer[map_rpc.MapHistoryReply]:
        found = tuple(
            map_rpc.MapHistoryEntry(m.epoch, digest=m.digest, stamp_ns=stamp, note=note)
            for _, stamp, note, m in self._counted
        )
        return map_rpc.MapHistoryReply(entries=found), b""
