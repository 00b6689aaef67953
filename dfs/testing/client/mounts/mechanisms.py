"""The mechanisms that a seed switches on, and the patches that switch the others off."""

from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from enum import Enum
from random import Random
from unittest import mock

from dfs.client.data.writing.writeback import WriteBack
from dfs.client.session.commit.intents import IntentSender
from dfs.client.session.leases.lease_holder import LeaseHolder
from dfs.client.session.leases.lease_planner import Wish
from dfs.client.session.leases.subtree_leases import WHOLE_VOLUME, SubtreeLeases
from dfs.client.session.view.omissions import Omissions
from dfs.metadata.leader.locking import lock_service


class Mechanism(Enum):
    """What a run may use. The last three apply to some of its mounts, or to the operator."""

    VOLUME_LEASE = "the lease on /"
    SUBTREE_LEASES = "subtree leases"
    OPLOCKS = "oplocks"
    THIN_ENTRIES = "thin entries"
    INTENT_LOG = "the intent log"
    LENT_LOCKS = "lent locks"
    SHORT_WRITES = "the short path of writes"
    HARD_SESSIONS = "hard sessions"
    SURVIVING_MOUNTS = "surviving mounts"
    SNAPSHOTS = "snapshots"


# Each of these functions returns 0 to refuse its mechanism.
_SWITCHES: dict[Mechanism, tuple[object, str]] = {
    Mechanism.VOLUME_LEASE: (LeaseHolder, "should_request"),
    Mechanism.OPLOCKS: (SubtreeLeases, "may_share"),
    Mechanism.THIN_ENTRIES: (Omissions, "note_full_part"),
    Mechanism.INTENT_LOG: (IntentSender, "send"),
    Mechanism.LENT_LOCKS: (lock_service, "_lend"),
    Mechanism.SHORT_WRITES: (WriteBack, "write_nowait"),
}


def _refuse(*_arguments: object) -> int:
    return 0


def choose_mechanisms(random: Random) -> list[Mechanism]:
    """The short path of writes has no effect on the others, so it needs no draw of its own."""
    share = random.choice((0.3, 0.6, 0.9))
    drawn = [mechanism for mechanism in Mechanism if mechanism is not Mechanism.SHORT_WRITES]
    chosen: list[Mechanism] = [mechanism for mechanism in drawn if random.random() < share]
    return [*chosen, Mechanism.SHORT_WRITES] if len(chosen) % 2 else chosen


@contextmanager
def only(mechanisms: Collection[Mechanism]) -> Iterator[None]:
    """Switch the other mechanisms off."""
    choose = SubtreeLeases._choose

    def choose_allowed(leases: SubtreeLeases, now: float) -> Wish | None:
        wish = choose(leases, now)
        needed = Mechanism.VOLUME_LEASE if wish == WHOLE_VOLUME else Mechanism.SUBTREE_LEASES
        return wish if needed in mechanisms else None

    with ExitStack() as stack:
        stack.enter_context(mock.patch.object(SubtreeLeases, "_choose", choose_allowed))
        for mechanism, (owner, name) in _SWITCHES.items():
            if mechanism not in mechanisms:
                stack.enter_context(mock.patch.object(owner, name, _refuse))
        yield
