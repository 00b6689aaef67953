"""The client's side of the intent log, which makes a sync durable in one round trip.

One intent is in flight at a time, and the next carries all operations made in the meantime. An
intent goes to the fastest majority of witnesses, and to a spare one for each that fails. It is
never resent: the journal is the fallback. `metadata/intents/README.md` describes the protocol.

A fast path such as this one stays in dfs only if it gains at least 10 % for some workload, which
`tests/bench/fast_paths.py` measures.
"""

import logging
from collections.abc import Callable
from functools import partial

from dfs.base.codec import pack
from dfs.base.gc_epochs import CYCLE_BASE
from dfs.base.ids import SYSTEM_VOLUME
from dfs.client.session.commit.write_lease import READY_BYTES, WriteLease
from dfs.client.session.router import ATTEMPT_TIMEOUT
from dfs.client.session.state import SessionState
from dfs.cluster.map import METADATA
from dfs.env import Buffer
from dfs.errors import DeadlineExceeded, DfsError, InvalidArgument
from dfs.rpc import calls
from dfs.volume.effects import Effect
from dfs.volume.validation import validate
from dfs.wire.methods import intent_rpc

log = logging.getLogger(__name__)

MAX_INTENT_BYTES = 256 << 10  # For more, the extra hop through the leader hardly matters.
MIN_TIMEOUT, MAX_TIMEOUT = 0.02, 1.0  # seconds for a witness to reply
TIMEOUT_FACTOR = 4  # the timeout as a multiple of the recent latency
MIN_PAUSE, MAX_PAUSE = 0.05, 5.0  # seconds between attempts to recruit witnesses
MAX_CHUNK_AGE = 3600 * 10**9  # ns; applies before the volume's first GC cycle
RECOVERY = 5.0  # seconds after a rejected intent in which large writes stay out of intents
PROBES = 4  # intents that go to all witnesses, to find the fastest


class _WitnessGroup:
    """The replicas that accept intents under one generation of permits, fastest first."""

    __slots__ = ("addresses", "needed", "number", "probes", "witnesses")

    def __init__(self, number: int = 0, members: int = 1) -> None:
        self.number = number
        self.needed = majority(members)
        self.witnesses: list[int] = []
        self.addresses: dict[int, str] = {}
        self.probes = PROBES

    def move(self, witness: int, place: int) -> None:
        if witness in self.witnesses:
            self.witnesses.remove(witness)
            self.witnesses.insert(place, witness)


class _Intent:
    """An intent in flight."""

    __slots__ = (
        "acks", "after", "candidates", "effects", "group", "journaled", "last_op", "position",
        "sent_at", "spare",
    )  # fmt: skip

    def __init__(
        self, group: _WitnessGroup, pending: WriteLease, effects: bytes, now: float
    ) -> None:
        self.group = group
        self.last_op = pending.batches[-1].last_op
        self.position = pending.recorder.position()
        self.after = pending.last_durable
        self.journaled = pending.last_journaled
        self.effects = effects
        self.sent_at = now
        self.acks = 0
        self.candidates = len(group.witnesses)  # witnesses that have not failed
        self.spare: list[int] = []  # witnesses that have not been asked


class IntentSender:
    """Recruits witnesses for the write lease and sends intents, using callbacks and no task."""

    def __init__(self, state: SessionState, fall_back: Callable[[], None]) -> None:
        """`fall_back` is called when `WriteLease.sync_waiters` must wait for the journal."""
        self.count = 0  # intents that became durable
        self._state = state
        self._pending = state.pending
        self._rpc = state.cluster.rpc
        self._now = state.clock.monotonic
        self._fall_back = fall_back
        self._timeout = MIN_TIMEOUT
        self._failed_at = float("-inf")
        self._reset(0)

    def _reset(self, epoch: int) -> None:
        """Start without witnesses under a new lease."""
        self._epoch = epoch
        self._group = _WitnessGroup()
        self._in_flight: _Intent | None = None
        self._recruiting: set[int] = set()
        self._recruit_at = float("-inf")
        self._pause = MIN_PAUSE

    @property
    def has_room(self) -> bool:
        """Whether witnesses will probably take a large intent, and its batch can still wait."""
        return (
            self._pending.epoch == self._epoch
            and len(self._group.witnesses) >= self._group.needed
            and self._pending.pending_bytes < READY_BYTES
            and self._now() >= self._failed_at + RECOVERY
        )

    def covers_all(self) -> bool:
        """Whether the intent in flight has all operations so far."""
        intent = self._in_flight
        pending = self._pending
        return (
            intent is not None
            and intent.last_op == pending.last_op
            and pending.epoch == self._epoch
        )

    def send(self, now: float) -> bool:
        """Start making all volatile operations durable; returns False if witnesses cannot."""
        pending = self._pending
        if pending.epoch != self._epoch:
            self._reset(pending.epoch)
        if now >= self._recruit_at:
            self._recruit(now)
        group = self._group
        witnesses = group.witnesses
        asked = group.needed
        if len(witnesses) < asked or pending.gate or pending.volatile_bytes > MAX_INTENT_BYTES:
            return False
        if pending.volatile_oldest and not self._chunks_are_recent(pending.volatile_oldest):
            return False
        if self._in_flight is None:  # Otherwise its reply sends the rest if a caller waits.
            effects = pending.start_intent()
            intent = self._in_flight = _Intent(group, pending, pack(effects), now)
            if group.probes:
                group.probes, asked = group.probes - 1, len(witnesses)
            intent.spare = witnesses[asked:]
            for witness in witnesses[:asked]:
                self._send(intent, witness)
            if not self._is_valid(effects):  # Checked late, to overlap with the disk writes.
                self._in_flight = None
                return False
        return True

    def _is_valid(self, effects: tuple[Effect, ...]) -> bool:
        """Whether a leader would replay these effects; an invalid intent blocks all later ones."""
        try:
            validate(effects, system=self._state.volume == SYSTEM_VOLUME, leased=True)
        except InvalidArgument as e:
            log.debug("volume %s: an intent is not valid: %s", self._state.volume.hex(), e)
            return False
        return True

    def _chunks_are_recent(self, gc_epoch: int) -> bool:
        """Whether a leader would accept chunks of this GC epoch when it replays the intent."""
        state = self._state
        if gc_epoch >= CYCLE_BASE or state.min_gc_epoch:
            return gc_epoch >= state.min_gc_epoch
        return state.clock.elapsed_ns() - gc_epoch < MAX_CHUNK_AGE

    def _send(self, intent: _Intent, witness: int) -> None:
        group = intent.group
        request = intent_rpc.IntentLogRequest(
            volume=self._state.volume,
            node=witness,
            generation=group.number,
            after=intent.after,
            upto=intent.last_op,
            journaled=intent.journaled,
            effects=intent.effects,
        )
        calls.call_with_callback(
            self._rpc,
            group.addresses[witness],
            intent_rpc.LOG,
            request,
            timeout=self._timeout,
            on_reply=partial(self._on_reply, intent, witness),
        )

    def _on_reply(
        self, intent: _Intent, witness: int, reply: tuple[tuple[()], Buffer] | DfsError
    ) -> None:
        pending = self._pending
        group = intent.group
        if intent is not self._in_flight or pending.epoch != self._epoch:
            return
        if isinstance(reply, DfsError):
            self._on_failure(intent, witness, reply)
            return
        if not intent.spare:  # All witnesses were asked, so the order of replies ranks them.
            group.move(witness, intent.acks)
        intent.acks += 1
        if intent.acks < group.needed:
            return
        self._in_flight = None
        pending.note_durable(intent.last_op)
        pending.recorder.operations_witnessed(intent.position)
        self.count += 1
        now = self._now()
        wanted = TIMEOUT_FACTOR * (now - intent.sent_at)
        if wanted > MIN_TIMEOUT or self._timeout > MIN_TIMEOUT:
            self._timeout = min(max(MIN_TIMEOUT, wanted, 0.9 * self._timeout), MAX_TIMEOUT)
        if pending.sync_waiters and not self.send(now):
            self._fall_back()

    def _on_failure(self, intent: _Intent, witness: int, error: DfsError) -> None:
        """Demote or drop a witness that did not store the intent, and try a spare one."""
        log.debug("volume %s: witness %d: %s", self._state.volume.hex(), witness, error)
        group = intent.group
        timed_out = isinstance(error, DeadlineExceeded)
        if timed_out:
            group.move(witness, len(group.witnesses))
            group.probes = PROBES
        elif witness in group.witnesses:
            group.witnesses.remove(witness)
            self._pause = MIN_PAUSE
            self._recruit_at = min(self._recruit_at, self._now() + self._pause)
        intent.candidates -= 1
        if intent.spare:
            self._send(intent, intent.spare.pop(0))
        elif intent.candidates < group.needed:
            if timed_out:  # Most witnesses timed out: they may be slow or far away.
                self._timeout = min(2 * self._timeout, MAX_TIMEOUT)
            else:
                self._failed_at = self._now()
            self._in_flight = None
            self._fall_back()

    # ------------------------------------------------------------------ finding witnesses

    def _recruit(self, now: float) -> None:
        """Ask the replicas that are not witnesses yet to become witnesses."""
        state = self._state
        self._recruit_at, self._pause = now + self._pause, min(2 * self._pause, MAX_PAUSE)
        current = state.cluster.get_map()
        for node in state.router.replicas():
            if node not in self._group.witnesses and node not in self._recruiting:
                self._recruiting.add(node)
                address = current.address(METADATA, node)
                calls.call_with_callback(
                    self._rpc,
                    address,
                    intent_rpc.OPEN,
                    intent_rpc.IntentOpenRequest(state.volume, epoch=self._epoch),
                    timeout=ATTEMPT_TIMEOUT,
                    on_reply=partial(self._on_recruited, self._epoch, node, address),
                )

    def _on_recruited(
        self,
        epoch: int,
        node: int,
        address: str,
        reply: tuple[intent_rpc.PermitReply, Buffer] | DfsError,
    ) -> None:
        if epoch != self._epoch:
            return
        self._recruiting.discard(node)
        if isinstance(reply, DfsError):
            log.debug(
                "volume %s: node %d is not a witness: %s", self._state.volume.hex(), node, reply
            )
            return
        permit, _ = reply
        number = permit.generation
        self._state.note_gc_cycle(permit.cycle)
        if number > self._group.number:  # The older witnesses must be recruited again.
            self._group = _WitnessGroup(number, len(permit.members))
            self._recruit_at = float("-inf")
            self._pause = MIN_PAUSE
        group = self._group
        if number == group.number:
            group.witnesses.append(node)
            group.addresses[node] = address
            group.probes = PROBES


def majority(members: int) -> int:
    """The number of witnesses that must store an intent."""
    return members // 2 + 1
