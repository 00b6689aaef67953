"""Collects a lease holder's intents from a majority of witnesses, and turns them into commits.

`metadata/intents/README.md` has the rules. `../term.py` decides when to replay.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import NamedTuple

import trio

from dfs.base.codec import unpack
from dfs.cluster.map import METADATA, ClusterMap
from dfs.env import Rpc
from dfs.errors import DfsError, NoQuorum, UnknownMethod
from dfs.rpc import calls
from dfs.volume.effects import Effect
from dfs.volume.validation import validate
from dfs.wire.methods import intent_rpc
from dfs.wire.methods.intent_rpc import IntentSealReply, IntentSealRequest

log = logging.getLogger(__name__)

SEAL_TIMEOUT = 10.0  # seconds: there may be megabytes, and the first majority is enough
PIECE = 128 << 10  # bytes of intents that are checked in one go, and make one commit


class Intent(NamedTuple):
    """The changes of a lease holder's operations in the range (`after`, `upto`]."""

    epoch: int
    generation: int
    after: int
    upto: int
    effects: bytes  # encoded, and not validated yet


# (volume, members, generation) -> the intents of a majority, which accepts no more of them
Seal = Callable[[bytes, tuple[int, ...], int], Awaitable[list[Intent]]]


def rpc_sealer(rpc: Rpc, get_map: Callable[[], ClusterMap]) -> Seal:
    """Return a `Seal` that calls `intent.seal` on the witnesses and may raise `NoQuorum`."""

    async def seal(volume: bytes, members: tuple[int, ...], generation: int) -> list[Intent]:
        found: list[Intent] = []
        sealed: set[int] = set()
        failures: list[str] = []

        async def ask(member: int) -> None:
            try:
                address = get_map().address(METADATA, member)
                request = IntentSealRequest(volume, generation)
                reply, _ = await calls.call(
                    rpc, address, intent_rpc.SEAL, request, timeout=SEAL_TIMEOUT
                )
            except UnknownMethod:  # an older release, which has stored no intents
                reply = IntentSealReply(node=member, intents=())
            except DfsError as e:
                failures.append(f"node {member}: {e}")
                return
            found.extend(Intent(*intent) for intent in reply.intents)
            sealed.add(reply.node)
            if enough(sealed, members):
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for member in members:
                nursery.start_soon(ask, member)
        if not enough(sealed, members):
            why = "; ".join(failures)
            raise NoQuorum(
                f"volume {volume.hex()}: cannot read the intent logs of a majority: {why}"
            )
        return found

    return seal


def enough(sealed: set[int], members: tuple[int, ...]) -> bool:
    """Whether the sealed witnesses intersect every majority."""
    return len(sealed.intersection(members)) > len(members) // 2


def missing_intents(
    intents: Iterable[Intent], epoch: int, have: int, *, system: bool
) -> Iterator[tuple[Intent, tuple[Effect, ...]]]:
    """Yield, with their effects, the epoch's intents that follow operation `have` without a gap.

    Invalid intents are skipped. The leader would have rejected them, so no client relies on them.
    """
    for intent in sorted((i for i in intents if i.epoch == epoch), key=lambda i: i.upto):
        if not intent.after <= have < intent.upto:
            continue
        try:
            effects = unpack(intent.effects)
            validate(effects, system=system, leased=True)
        except DfsError as e:
            log.warning("the intent up to operation %d is not replayed: %s", intent.upto, e)
            continue
        have = intent.upto
        yield intent, effects


def group_into_commits(
    intents: Iterable[tuple[Intent, tuple[Effect, ...]]],
) -> Iterator[tuple[int, tuple[Effect, ...]]]:
    """Group `missing_intents` into commits of about `PIECE` bytes: (request number, effects)."""
    effects: list[Effect] = []
    upto = size = 0
    for intent, its in intents:
        effects += its
        upto = intent.upto
        size = size + len(intent.effects)
        if size >= PIECE:
            yield upto, tuple(effects)
            effects = []
            size = 0
    if effects:
        yield upto, tuple(effects)
