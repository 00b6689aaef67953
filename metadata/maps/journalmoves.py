"""Moves each volume's journal to the replicas that the cluster map assigns to it.

A journal decides its own members in a config entry. The leader proposes one when the members differ
from the map. If it does not, the other members take over after staggered delays. The entry is
proposed only when a majority of the new members responds and has the map, because the volume would
otherwise be unavailable until they arrive.

An *amendment* redirects a running transition to other replicas. The map's `marks.epoch` is the
epoch of the amendment, or 0 if there is none or its journals are confirmed.

After an amendment, a config entry for the abandoned replicas may still be undecided, or a node with
the old map may be about to propose one. Each affected journal is therefore *confirmed* by a new
entry, even if its members are right. That entry takes the version that earlier proposals need. A
later proposal is prevented because it first asks a majority of the members for their epochs.

A former member announces its last entry until all new members acknowledge it, and redirects clients
to them. `progress` reports this node's journals during a transition.

A new map makes the task check all volumes. Otherwise it checks only those whose journal has changed
or whose move is unfinished (`VolumeSchedule`).
"""

import logging
import operator
from collections.abc import Callable

import trio

from dfs.base.hashing import digest, partition_of
from dfs.cluster.changes.joint_quorum import JournalReport as JournalReport
from dfs.cluster.map import METADATA, ClusterMap
from dfs.env import Env, Priority
from dfs.errors import ConfigError, DfsError, NoQuorum
from dfs.metadata.journal.host import JournalHost
from dfs.metadata.journal.schedule import VolumeSchedule
from dfs.metadata.leader.routing import VolumeDispatcher
from dfs.rpc import calls
from dfs.rpc.mapkeeper import MapKeeper
from dfs.wire.methods import node_rpc
from dfs.wire.reports.node_status import JournalMoveCounts

log = logging.getLogger(__name__)

POLL_INTERVAL = 0.5  # seconds between checks, at least
HAND_OVER = 2.0  # seconds between announcements to the new members
LEADER_TIMEOUT = 3.0  # seconds a member waits for those before it to move a volume
RETRY_DELAY = (0.3, 2.0)  # seconds after a failed attempt: first, longest
PARALLEL_MOVES = 8  # volumes moved at the same time
PING = 1.0  # seconds that a node may take to tell its map epoch


class JournalMoves:
    """The background task that moves journals. `waiting` says why a volume has not moved."""

    def __init__(
        self,
        env: Env,
        number: int,
        keeper: MapKeeper,
        journals: JournalHost,
        volumes: VolumeDispatcher,
    ) -> None:
        self._env = env
        self._number = number
        self._keeper = keeper
        self._journals = journals
        self._volumes = volumes
        self._since: dict[bytes, float] = {}  # volume -> when it was seen at the wrong members
        self._due: dict[bytes, float] = {}  # volume -> the earliest time of its next attempt
        self._pause: dict[bytes, float] = {}  # volume -> seconds to wait after its next failure
        self._moving: set[bytes] = set()
        self._confirmed: dict[bytes, int] = {}  # volume -> epoch of the amendment
        self._handed = 0.0  # when the announcements to new members were last due
        self.moved = 0
        self.waiting: dict[bytes, str] = {}

    async def run(self) -> None:
        """Move volumes until cancelled."""
        schedule = VolumeSchedule(self._journals)
        seen_epoch = self._keeper().epoch
        async with trio.open_nursery() as nursery:
            while True:
                if self._keeper().epoch != seen_epoch:
                    seen_epoch = self._keeper().epoch
                    schedule.visit_all()
                    if not self._keeper().marks.epoch:
                        self._confirmed.clear()
                self._look(nursery, schedule)
                await self._wait_for_work(schedule)

    async def _wait_for_work(self, schedule: VolumeSchedule) -> None:
        """Wait for a new map, or for a due volume after `POLL_INTERVAL`."""
        with trio.CancelScope() as scope:
            unsubscribe = self._keeper.subscribe(lambda _old, _new: scope.cancel())
            try:
                await trio.sleep(POLL_INTERVAL)
                await schedule.wait_due(self._env.clock.monotonic())
            finally:
                unsubscribe()

    def _look(self, nursery: trio.Nursery, schedule: VolumeSchedule) -> None:
        """Check the due volumes, and start the moves for which it is this node's turn."""
        now = self._env.clock.monotonic()
        current = self._keeper()
        should_announce = now >= self._handed + HAND_OVER
        if should_announce:
            self._handed = now
        wrong: dict[bytes, float] = {}  # the next `_since`: the volumes that need a config entry
        for volume in schedule.take_due(now):
            journal = self._journals.get(volume)
            if journal is None:
                continue
            if self._number not in journal.members:
                if should_announce:
                    journal.hand_over()
                if not journal.handed_over:
                    schedule.visit_soon(volume)
                continue
            placed = set(journal.members) == set(current.volume_replicas(volume))
            if placed and not self._is_unconfirmed(volume, current):
                continue
            schedule.visit_soon(volume)
            since = wrong[volume] = self._since.get(volume, now)
            rank = journal.members.index(self._number)
            is_my_turn = journal.is_leader or now - since > LEADER_TIMEOUT * (1 + rank)
            if (
                is_my_turn
                and volume not in self._moving
                and len(self._moving) < PARALLEL_MOVES
                and self._due.get(volume, 0.0) <= now
            ):
                self._moving.add(volume)
                nursery.start_soon(self._move, volume, current)
        self._since = wrong
        self._due = {v: t for v, t in self._due.items() if v in wrong}
        self._pause = {v: t for v, t in self._pause.items() if v in wrong}
        self.waiting = {v: t for v, t in self.waiting.items() if v in wrong}

    async def _move(self, volume: bytes, current: ClusterMap) -> None:
        try:
            target = current.volume_replicas(volume)
            replica = self._volumes.find(volume)
            if replica is None:
                return
            members = replica.journal.members
            version = replica.journal.config_version
            epochs = {self._number: current.epoch}
            if unready := await self._dissent(current, target, epochs, operator.ge):
                self._later(volume, f"new replicas {unready} do not answer with this map yet")
                return
            if ahead := await self._dissent(current, members, epochs, self.rule_not_ahead):
                raise NoQuorum(f"members {ahead} do not answer or have a newer map")
            if not replica.is_leader():
                await replica.take_over()
            if self._keeper().volume_replicas(volume) != target:
                return  # the map has changed, and the next check uses the new one
            if replica.journal.config_version != version:
                return  # the answers were about an older config
            confirm = self._is_unconfirmed(volume, current)
            if await replica.configure(target, confirm=confirm) and confirm:
                self._confirmed[volume] = current.marks.epoch
            self.moved += 1
            log.info("volume %s moved to nodes %s", volume.hex(), target)
        except DfsError as e:
            self._later(volume, str(e))
            # It may have moved without us, and then the members that we ask may be gone for good.
            if (journal := self._journals.get(volume)) is not None:
                journal.catch_up(current.volume_replicas(volume))
        finally:
            self._moving.discard(volume)

    def rule_not_ahead(self, theirs: int, ours: int) -> bool:
        """A member with a newer map may have confirmed the journal on other replicas."""
        return theirs <= ours

    def _is_unconfirmed(self, volume: bytes, current: ClusterMap) -> bool:
        pending = self._confirmed.get(volume, 0) < current.marks.epoch
        return pending and current.is_redirected(partition_of(digest(volume)))

    def confirmed(self) -> tuple[bytes, ...] | None:
        """The volumes that this node has confirmed since the amendment; None without one."""
        amended = self._keeper().marks.epoch
        return tuple(v for v, at in self._confirmed.items() if at == amended) if amended else None

    def _later(self, volume: bytes, why: str) -> None:
        self.waiting[volume] = why
        pause = self._pause.get(volume, RETRY_DELAY[0])
        self._pause[volume] = min(2 * pause, RETRY_DELAY[1])
        self._due[volume] = self._env.clock.monotonic() + pause
        log.info("volume %s cannot move yet: %s", volume.hex(), why)

    async def _dissent(
        self,
        current: ClusterMap,
        nodes: tuple[int, ...],
        epochs: dict[int, int],
        agrees: Callable[[int, int], bool],
    ) -> list[int]:
        """Return [] once the epochs of a majority agree with ours, or else the other nodes.

        `epochs` collects the answers, so that no node is asked twice.
        """

        def others() -> list[int]:
            found = [x for x in nodes if x not in epochs or not agrees(epochs[x], current.epoch)]
            return found if 2 * len(found) >= len(nodes) else []

        async def ask(number: int) -> None:
            try:
                reply, _ = await calls.call(
                    self._env.rpc,
                    current.address(METADATA, number),
                    node_rpc.PING,
                    (),
                    timeout=PING,
                    priority=Priority.HIGH,
                )
                if reply.node_id == current.node(number).node_id:
                    epochs[number] = reply.map_epoch
                if not others():
                    nursery.cancel_scope.cancel()
            except (DfsError, ConfigError) as e:
                log.debug("node %d: %s", number, e)

        if unasked := [number for number in others() if number not in epochs]:
            async with trio.open_nursery() as nursery:
                for number in unasked:
                    nursery.start_soon(ask, number)
        return others()

    async def progress(self) -> tuple[JournalReport, ...]:
        """Return (volume, members, version, held) for each local journal whose partition moves.

        The log is synced after the lookup, so the report survives a power failure.
        """
        current = self._keeper()
        found: list[JournalReport] = []
        for volume in self._journals.volumes():
            journal = self._journals.get(volume)
            p = partition_of(digest(volume))
            if journal is None or not (
                current.old_replicas(METADATA, p) or current.is_redirected(p)
            ):
                continue
            found.append((volume, journal.members, journal.config_version, True))
        await self._journals.sync()
        return tuple(found)

    def statistics(self) -> JournalMoveCounts:
        """For status lines."""
        return {"moved": self.moved, "waiting": len(self.waiting), "moving": len(self._moving)}
