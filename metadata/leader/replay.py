"""Replay: from the intents of a majority of witnesses to commits in their holder's name.

`metadata/intents/README.md` has the rules; `dfs.metadata.leader.term` says when.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import NamedTuple

import trio

from dfs.base.codec import unpack
from dfs.cluster.map import METADATA, ClusterMap
from dfs.env import Rpc
from dfs.errors import DfsError, NoQuorum, UnknownMethod
from dfs.volume.effects import Effect
from dfs.volume.validation import validate

log = logging.getLogger(__name__)

SEAL_TIMEOUT = 10.0  # seconds: there may be megabytes, and the first majority is enough
PIECE = 128 << 10  # bytes of intents that are checked in one go, and make one commit


class Intent(NamedTuple):
    """What the holder of an epoch changed by its operations after `after`, up to `upto`."""

    epoch: int
    generation: int
    after: int
    upto: int
    effects: bytes  # encoded, and not looked at yet


# (volume, members, generation) -> what a majority of them holds, and no more will be added
Seal = Callable[[bytes, tuple[int, ...], int], Awaitable[list[Intent]]]


def rpc_sealer(rpc: Rpc, get_map: Callable[[], ClusterMap]) -> Seal:
    """Seals witnesses by `intent.seal`; raises `NoQuorum`."""

    async def seal(volume: bytes, members: tuple[int, ...], generation: int) -> list[Intent]:
        found: list[Intent] = []
        sealed: set[int] = set()
        failures: list[str] = []

        async def ask(member: int) -> None:
            try:
                address = get_map().address(METADATA, member)
                (node, held), _ = await rpc.call(
                    address, "intent.seal", (volume, generation), timeout=SEAL_TIMEOUT
                )
            except UnknownMethod:  # of an older version, which has taken none
                node, held = member, ()
            except DfsError as e:
                failures.append(f"node {member}: {e}")
                return
            found.extend(Intent(*intent) for intent in held)
            sealed.add(node)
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
    """Whether every majority has one of those that are sealed."""
    return len(sealed.intersection(members)) > len(members) // 2


def missing_intents(
    intents: Iterable[Intent], epoch: int, have: int, *, system: bool
) -> Iterator[tuple[Intent, tuple[Effect, ...]]]:
    """Those of an epoch that follow operation `have` without a gap, in order, and their effects.

    One that a home would refuse is none: its sender has not relied on it.
    """
    for intent in sorted((i for i in intents if i.epoch == epoch), key=lambda i: i.upto):
        if not intent.after <= have < intent.upto:
            continue
        try:
            effects = unpack(intent.effects)
            validate(effects, system=system)
        except DfsError as e:
            log.warning("the intent up to operation %d is not replayed: %s", intent.upto, e)
            continue
        have = intent.upto
        yield intent, effects


def group_into_commits(
    intents: Iterable[tuple[Intent, tuple[Effect, ...]]],
) -> Iterator[tuple[int, tuple[Effect, ...]]]:
    """(number, effects) of commits that hold what is `lacking`."""
    effects: list[Effect] = []
    upto = size = 0
    for intent, its in intents:
        effects += its
        upto, size = intent.upto, size + len(intent.effects)
        if size >= PIECE:
            yield upto, tuple(effects)
            effects, size = [], 0
    if effects:
        yield upto, tuple(effects)
