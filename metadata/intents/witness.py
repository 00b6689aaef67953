"""A node's role as a witness in the intent logs of its volumes; README.md has the rules.

The *holder* of a write lease makes an `fsync` durable by sending its changes, an *intent*, to a
majority of the journal's members. Each of these *witnesses* stores the intent in its *ring*, a
circular log file. If the holder dies, the leader *replays* the intents into the journal.

A holder is identified by (volume, epoch). A *generation* is a period in which witnesses accept its
intents, and is numbered by a journal entry that precedes it. A witness needs the leader's *permit*
for each generation. Before a replay, the leader *seals* the generation, which revokes the permits.

The handlers that store an intent and seal a generation never await, so they cannot interleave.
"""

import logging
from collections.abc import Callable
from typing import NamedTuple

import trio

from dfs.base.codec import unpack
from dfs.cluster.map import METADATA, ClusterMap
from dfs.env import Answer, Env, Handler, HandlerResult, RequestContext
from dfs.errors import Busy, DfsError, DiskFull, NotHome, StoreFailed, UnknownMethod
from dfs.metadata.intents import format as frames
from dfs.metadata.intents.ring import IntentRing
from dfs.metadata.journal.host import JournalHost
from dfs.metadata.leader.clients.session_owners import RestrictedUser, user_of
from dfs.metadata.leader.commit.replay import Intent
from dfs.metadata.leader.routing import VolumeDispatcher
from dfs.rpc import calls
from dfs.wire.methods import intent_rpc
from dfs.wire.methods.intent_rpc import (
    IntentLogRequest,
    IntentOpenRequest,
    IntentSealReply,
    IntentSealRequest,
    PermitReply,
)

log = logging.getLogger(__name__)

POLL_INTERVAL = 1.0  # seconds between checks; intents that survive two checks are replayed
REPLY_TIMEOUT = 1.0  # seconds for a member to show that it supports intents
MAX_PERMITS = 256  # of one volume; a holder whose permit was dropped asks again
ROOM = 8  # times the size of a ring that must be free for one to be made


class _Permit(NamedTuple):
    """The leader's permission to store the intents of one generation."""

    epoch: int  # of the write lease
    user: RestrictedUser | None  # who asked for it; no other user may log with it


class _Asking:
    """A pending request for a permit, and the generation that was sealed while it waited."""

    __slots__ = ("sealed", "volume")

    def __init__(self, volume: bytes) -> None:
        self.volume = volume
        self.sealed = 0  # the highest such generation; 0 if there is none


class Witness:
    """The witness of node `number`. Start it after `JournalHost` and `VolumeDispatcher`."""

    def __init__(
        self,
        env: Env,
        number: int,
        get_map: Callable[[], ClusterMap],
        journals: JournalHost,
        volumes: VolumeDispatcher,
        size: int,
    ) -> None:
        """`size` is the size in bytes of a newly created ring."""
        self._size = size
        self._env = env
        self._number = number
        self._get_map = get_map
        self._journals = journals
        self._volumes = volumes
        self._ring: IntentRing | None = None  # None until the ring is opened or created
        self._making = trio.Lock()
        self._nursery: trio.Nursery
        self._permits: dict[bytes, dict[int, _Permit]] = {}  # by volume and generation
        self._asking: list[_Asking] = []
        self._replaying = {number}  # nodes that are known to support intents
        self._intent_stored = trio.Event()
        self._taken = 0

    def handlers(self) -> dict[str, Handler]:
        """The methods `intent.*`."""
        return dict(
            [
                calls.serve(intent_rpc.OPEN, self._open),
                calls.serve(intent_rpc.LOG, self._log),
                calls.serve(intent_rpc.SEAL, self._seal),
            ]
        )

    def statistics(self) -> dict[str, int]:
        """Intents taken since the start, and bytes of those that are held."""
        return {"taken": self._taken, "bytes": self._ring.bytes if self._ring else 0}

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Read the ring, then serve until cancelled; raises `StoreFailed`."""
        disk = self._env.disk
        async with trio.open_nursery() as self._nursery:
            if (ring := await disk.run(IntentRing.open, disk)) is not None:
                self._begin(ring)
            task_status.started()
            await trio.sleep_forever()

    def _begin(self, ring: IntentRing) -> None:
        self._ring = ring
        self._nursery.start_soon(ring.run)
        self._nursery.start_soon(self._replay_leftovers, ring)

    # -------------------------------------------------------------------------------- handlers

    async def _open(
        self, ctx: RequestContext, request: IntentOpenRequest, _data: memoryview
    ) -> Answer[PermitReply]:
        """Obtain a permit for a holder.

        A seal can overtake the leader's reply. The permit must then be refused, because the replay
        would miss the intents that are stored under it. `_Asking` records such a seal.
        """
        volume = request.volume
        epoch = request.epoch
        user = user_of(ctx, volume)
        await self._have_ring()
        asking = _Asking(volume)
        self._asking.append(asking)
        try:
            reply = await self._volumes.permit(volume, epoch, user)
            members = reply.members
            if self._number not in members:
                raise NotHome(
                    f"node {self._number} is not a replica of volume {volume.hex()}", *members
                )
            await self._check_versions(volume, members)
        finally:
            self._asking.remove(asking)
        if reply.generation <= asking.sealed:
            raise Busy(f"the intents of volume {volume.hex()} are being replayed")
        ended = self._journals.deleted
        self._permits = {v: permit for v, permit in self._permits.items() if v not in ended}
        permits = self._permits.setdefault(volume, {})
        permits[reply.generation] = _Permit(epoch, user)
        if len(permits) > MAX_PERMITS:
            del permits[min(permits)]
        return reply, b""

    async def _have_ring(self) -> None:
        disk = self._env.disk
        async with self._making:
            if self._ring is not None:
                return
            if (free := disk.usage()[1]) < ROOM * self._size:
                raise DiskFull(f"{disk.path()} has {free} bytes free: too few for an intent log")
            try:
                salt = self._env.random.randbytes(frames.SALT)
                ring = await disk.run(IntentRing.make, disk, self._size, salt)
            except StoreFailed as e:
                # An error of a handler only reaches its caller, so a task makes `run` fail too.
                self._nursery.start_soon(_fail, StoreFailed(str(e)))
                raise
            self._begin(ring)

    async def _check_versions(self, volume: bytes, members: tuple[int, ...]) -> None:
        """Raise `Busy` unless every member could replay intents if it became the leader."""
        for member in members:
            if member not in self._replaying:
                current = self._get_map()
                address = current.address(METADATA, member)
                try:
                    # Sealing generation 0 revokes nothing. It only shows that the method exists.
                    probe = IntentSealRequest(volume, generation=0)
                    await calls.call(
                        self._env.rpc, address, intent_rpc.SEAL, probe, timeout=REPLY_TIMEOUT
                    )
                except UnknownMethod:
                    raise Busy(
                        f"{current.name_of(member)} runs a version that cannot replay intents"
                    ) from None
                self._replaying.add(member)

    def _log(
        self, ctx: RequestContext, request: IntentLogRequest, _data: memoryview
    ) -> HandlerResult[tuple[()]]:
        """Store the intent with the holder's operations in (`after`, `upto`].

        The journal has the operations up to `journaled`, so their intents are discarded.
        """
        volume = request.volume
        node = request.node
        generation = request.generation
        permits = self._permits.get(volume)
        ring = self._ring
        permit = permits and permits.get(generation)
        if not permit or ring is None or node != self._number:
            raise Busy(f"generation {generation} of volume {volume.hex()} is not open at {node}")
        self._journals.check()
        if ctx.grants is not None:
            self._volumes.check_user(volume, (((), (), unpack(request.effects)),))
            if user_of(ctx, volume) != permit.user:
                raise Busy(
                    f"generation {generation} of volume {volume.hex()} is not open for this user"
                )
        epoch = permit.epoch
        held = ring.intents.get((volume, epoch))
        if held is None:
            self._intent_stored.set()
        elif held[0].intent.upto <= request.journaled:
            ring.forget(volume, epoch, lambda old: old.upto <= request.journaled)
        self._taken += 1
        intent = Intent(epoch, generation, request.after, request.upto, request.effects)
        return ring.append(volume, intent)

    def _seal(
        self, _ctx: RequestContext, request: IntentSealRequest, _data: memoryview
    ) -> Answer[IntentSealReply]:
        """Revoke the permits up to a generation, and return the intents up to it."""
        volume = request.volume
        generation = request.generation
        permits = self._permits.pop(volume, {})
        if later := {number: permit for number, permit in permits.items() if number > generation}:
            self._permits[volume] = later
        for asking in self._asking:
            if asking.volume == volume:
                asking.sealed = max(asking.sealed, generation)
        held = self._ring.held(volume) if self._ring else ()
        found = tuple(intent for intent in held if intent.generation <= generation)
        return IntentSealReply(node=self._number, intents=found), b""

    # ---------------------------------------------------------------------------- leftover intents

    async def _replay_leftovers(self, ring: IntentRing) -> None:
        """Request the replay of intents that stay in the ring, until cancelled."""
        asking: set[tuple[bytes, int]] = set()
        while True:
            if ring.spent:
                self._intent_stored = trio.Event()
                await self._intent_stored.wait()
            written = ring.frames
            before = {holder: its[-1] for holder, its in ring.intents.items()}
            # under load commits are late
            await trio.sleep(self._volumes.quorum.stretch(POLL_INTERVAL))
            for holder, last in before.items():
                # The ring sets `volume` to b"" when it discards an intent.
                if last.volume and holder not in asking:
                    asking.add(holder)
                    self._nursery.start_soon(self._replay_and_discard, ring, *holder, asking)
            if ring.frames == written:
                ring.mark()

    async def _replay_and_discard(
        self, ring: IntentRing, volume: bytes, epoch: int, asking: set[tuple[bytes, int]]
    ) -> None:
        """Discard a holder's intents, after the leader has replayed those that are needed."""
        held = [kept.intent for kept in ring.intents.get((volume, epoch), ())]
        generation = max((intent.generation for intent in held), default=0)
        last = max((intent.upto for intent in held), default=0)
        try:
            if held and not self._has_left(volume, generation):
                await self._volumes.replay(volume, epoch, last)
        except DfsError as e:
            log.info("volume %s: intents are not replayed yet: %s", volume.hex(), e)
        else:
            ring.forget(volume, epoch, lambda i: i.generation <= generation and i.upto <= last)
        finally:
            asking.discard((volume, epoch))

    def _has_left(self, volume: bytes, generation: int) -> bool:
        """Whether the volume was deleted or has moved away. A replay precedes both."""
        journal = self._journals.get(volume)
        if journal is None:
            return volume in self._journals.deleted
        return journal.chosen >= generation and self._number not in journal.members


async def _fail(error: StoreFailed) -> None:
    raise error
