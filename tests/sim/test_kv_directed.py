"""Fixed KV schedules for situations that random schedules rarely reach, and their mutants.

See `dfs.testing.kv.directed`.
"""

import pytest

from dfs.testing.kv.directed import (
    SCHEDULES,
    home_again,
    home_again_to_a_new_value,
)
from dfs.testing.kv.mutants import MUTANTS
from tests.support.plugins.pinned import violates


@pytest.mark.full
@pytest.mark.parametrize("schedule", dict.fromkeys(SCHEDULES.values()), ids=lambda f: f.__name__)
def test_directed_schedules_keep_the_invariants(schedule):
    schedule(None)


FORGETTING = (home_again, home_again_to_a_new_value)


@pytest.mark.full
@pytest.mark.parametrize("schedule", FORGETTING)
def test_former_replicas_discard_their_data(schedule):
    schedule(None)


# Each invariant of `dfs.testing.kv.checks`, and the mutants that violate it.
VIOLATED = {
    "fresh": (
        "readfence-1",
        "anyreport",
        "nofence",
        "nowritefence",
        "pushwaiting",
        "push-1",
        "fence-1",
        "readb",
        "alwaysintact",
        "trust-cache",
    ),
    "copies": ("m3",),
    "liveness": ("nomap", "neverintact", "needswitness"),
    "unique": ("oldclock",),
    "covered": ("sameactor", "lastingguest"),
    "kept": ("discards", "clears"),
    "merged": ("allghosts", "missedall"),
    "dead": (
        "purgeearly",
        "notall",
        "purgemoving",
        "oldhints",
        "hintreceiver",
        "hintsender",
        "settle0",
        "nograce",
        "grace0",
        "mixesold",
        "expush",
        "keepsold",
        "nohorizon",
        "nowitness",
        "anyage",
        "unpurged",
        "peerhorizon",
        "missednone",
        "mergesall",
        "newestwrite",
        "outdated",
    ),
}


@pytest.mark.full
@pytest.mark.mutant
@pytest.mark.parametrize("mutant", SCHEDULES)
def test_mutants_are_caught(mutant):
    assert mutant in MUTANTS
    (invariant,) = (name for name, mutants in VIOLATED.items() if mutant in mutants)
    with violates(f"KvViolation: {invariant}: "):
        SCHEDULES[mutant](mutant)
