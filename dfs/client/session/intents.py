"""Intents: syncs under the delegation that go straight to a majority of the volume's homes.

`metadata/intents/README.md` has the rules.  One intent is under way at a time; the next holds all
that was done meanwhile (group commit).  It goes to as many witnesses as make a majority, the
quickest ones, and to another for each that fails or is silent.  Nobody is asked twice: where that
is not enough, the journal is the way, as it is without witnesses.  No task is needed for any of it.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

from dfs.base.codec import pack
from dfs.base.gc_epochs import CYCLE_BASE
from dfs.base.ids import SYSTEM_VOLUME
from dfs.client.session.router import ATTEMPT_TIMEOUT
from dfs.client.session.state import SessionState
from dfs.client.session.write_lease import WriteLease
from dfs.cluster.map import METADATA
from dfs.errors import DeadlineExceeded, DfsError, InvalidArgument
from dfs.volume.effects import Effect
from dfs.volume.validation import validate

log = logging.getLogger(__name__)

MOST = 256 << 10  # bytes of an intent, roughly: a second hop is nothing to what is larger
PATIENCE = (0.02, 1.0)  # seconds that a witness has: least and most
SLOWER = 4  # times as long as the last ones took, between these
PAUSE = (0.05, 5.0)  # seconds before homes that are no witnesses are asked again: first, longest
YOUNG = 3600 * 10**9  # ns since chunks were put, before the collector's first round
PROBES = 4  # intents that go to all witnesses, to see who is quick


class _Generation:
    """Those that have a permit of one generation, the quickest first, and where they listen."""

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


class _Flight:
    """An intent that is under way."""

    __slots__ = ("acks", "args", "generation", "hopes", "mark", "sent_at", "spare", "upto")

    def __init__(
        self, generation: _Generation, held: WriteLease, effects: bytes, now: float
    ) -> None:
        self.generation = generation
        self.upto, self.mark = held.no, held.unsaved.position()
        self.args = generation.number, held.durable, held.no, held.journaled, effects
        self.sent_at = now
        self.acks = 0
        self.hopes = len(generation.witnesses)  # those that have not failed
        self.spare: list[int] = []  # of those, who was not asked


class IntentSender:
    """The witnesses of a session's delegation, and the intent that is under way."""

    def __init__(self, standing: SessionState, failed: Callable[[], None]) -> None:
        """`failed`: whoever waits in `WriteLease.syncs` has to wait for the journal."""
        self.count = 0  # that were durable
        self._standing = standing
        self._held = standing.lease
        self._rpc = standing.cluster.rpc
        self._now = standing.clock.monotonic
        self._failed = failed
        self._patience = PATIENCE[0]
        self._begin(0)

    def _begin(self, epoch: int) -> None:
        """A delegation of which no witness knows."""
        self._epoch = epoch
        self._generation = _Generation()
        self._flight: _Flight | None = None
        self._asking: set[int] = set()
        self._ask_at = float("-inf")
        self._pause = PAUSE[0]

    def send(self, now: float) -> bool:
        """See to it that witnesses get all that is not durable; False if they cannot."""
        held = self._held
        if held.epoch != self._epoch:
            self._begin(held.epoch)
        if now >= self._ask_at:
            self._ask(now)
        generation = self._generation
        witnesses, asked = generation.witnesses, generation.needed
        if len(witnesses) < asked or held.frail_bytes > MOST:
            return False
        if held.frail_oldest and not self._is_young(held.frail_oldest):
            return False
        if self._flight is None:  # else its end sends the rest, if somebody waits for that
            effects = held.intent()
            flight = self._flight = _Flight(generation, held, pack(effects), now)
            if generation.probes:
                generation.probes, asked = generation.probes - 1, len(witnesses)
            flight.spare = witnesses[asked:]
            for witness in witnesses[:asked]:
                self._send(flight, witness)
            if not self._is_valid(effects):  # asked only now, while the witnesses write
                self._flight = None
                return False
        return True

    def _is_valid(self, effects: tuple[Effect, ...]) -> bool:
        """Whether a home would replay them, and so whatever is synced after them."""
        try:
            validate(effects, system=self._standing.volume == SYSTEM_VOLUME)
        except InvalidArgument as e:
            log.debug("volume %s: an intent is not valid: %s", self._standing.volume.hex(), e)
            return False
        return True

    def _is_young(self, stamp: int) -> bool:
        """Whether a home would take chunks of that stamp, in the round of the generation."""
        standing = self._standing
        if stamp >= CYCLE_BASE or standing.min_gc_epoch:
            return stamp >= standing.min_gc_epoch
        return standing.clock.elapsed_ns() - stamp < YOUNG

    def _send(self, flight: _Flight, witness: int) -> None:
        generation = flight.generation
        self._rpc.request(
            generation.addresses[witness],
            "intent.log",
            (self._standing.volume, witness, *flight.args),
            timeout=self._patience,
            on_reply=partial(self._answered, flight, witness),
        )

    def _answered(self, flight: _Flight, witness: int, answer: Any) -> None:
        held, generation = self._held, flight.generation
        if flight is not self._flight or held.epoch != self._epoch:
            return
        if type(answer) is not tuple:
            self._missed(flight, witness, answer)
            return
        if not flight.spare:  # all were asked
            generation.move(witness, flight.acks)
        flight.acks += 1
        if flight.acks < generation.needed:
            return
        self._flight = None
        held.made_durable(flight.upto)
        held.unsaved.operations_witnessed(flight.mark)
        self.count += 1
        now = self._now()
        wanted = max(PATIENCE[0], SLOWER * (now - flight.sent_at), 0.9 * self._patience)
        self._patience = min(wanted, PATIENCE[1])
        if held.syncs and not self.send(now):
            self._failed()

    def _missed(self, flight: _Flight, witness: int, error: DfsError) -> None:
        """A witness has not taken an intent."""
        log.debug("volume %s: witness %d: %s", self._standing.volume.hex(), witness, error)
        generation, silent = flight.generation, isinstance(error, DeadlineExceeded)
        if silent:
            generation.move(witness, len(generation.witnesses))
            generation.probes = PROBES
        elif witness in generation.witnesses:
            generation.witnesses.remove(witness)
            self._pause = PAUSE[0]
            self._ask_at = min(self._ask_at, self._now() + self._pause)
        flight.hopes -= 1
        if flight.spare:
            self._send(flight, flight.spare.pop(0))
        elif flight.hopes < generation.needed:
            if silent:  # most of them: their disks may be slow, or far away
                self._patience = min(2 * self._patience, PATIENCE[1])
            self._flight = None
            self._failed()

    # ------------------------------------------------------------------ finding witnesses

    def _ask(self, now: float) -> None:
        """Ask the homes that are no witnesses to become some."""
        standing = self._standing
        self._ask_at, self._pause = now + self._pause, min(2 * self._pause, PAUSE[1])
        current = standing.cluster.get_map()
        for home in standing.router.numbers():
            if home not in self._generation.witnesses and home not in self._asking:
                self._asking.add(home)
                address = current.address(METADATA, home)
                self._rpc.request(
                    address,
                    "intent.open",
                    (standing.volume, self._epoch),
                    timeout=ATTEMPT_TIMEOUT,
                    on_reply=partial(self._opened, self._epoch, home, address),
                )

    def _opened(self, epoch: int, home: int, address: str, answer: Any) -> None:
        if epoch != self._epoch:
            return
        self._asking.discard(home)
        if isinstance(answer, DfsError):
            log.debug(
                "volume %s: node %d is not a witness: %s", self._standing.volume.hex(), home, answer
            )
            return
        number, members, collector_round = answer[0]
        self._standing.note_gc_cycle(collector_round)
        if number > self._generation.number:  # those of the last one have to be asked again
            self._generation = _Generation(number, len(members))
            self._ask_at, self._pause = float("-inf"), PAUSE[0]
        generation = self._generation
        if number == generation.number:
            generation.witnesses.append(home)
            generation.addresses[home] = address
            generation.probes = PROBES


def majority(members: int) -> int:
    """How many of them must have an intent."""
    return members // 2 + 1
