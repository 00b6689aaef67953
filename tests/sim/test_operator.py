"""After overlapping troubles, `dfs health` tells the truth and its advice leads to OK."""

import pytest

from dfs.testing.operator import scenario_operator
from dfs.testing.operator.protection import SLOW_TROUBLES
from dfs.testing.operator.stages import PAIRS, troubles_of
from dfs.testing.operator.troubles import TROUBLES
from tests.support.plugins.tiers import tiered

COVERING = [
    1,  # The alarm about lost data ends, although a former home had queued its repair.
    14,  # A hung disk is removed while its chunkserver still answers.
    21,  # A destroyed machine is replaced while a disk is full.
    35,  # A snapshot loses data.
    50,  # A disk is added to a change that has run out of space.
    63,  # A lock holder has lost its session, and returns to another leader.
    64,  # Two disks die before a power cut.
    128,  # A metadata disk and a chunk disk die.
    257,  # Another program fills a disk, and the collector's clock is wrong.
    267,  # A backup and a disk decay.
    296564562,  # Writes to both volumes wait for space before the operator runs a command.
]
SEEDS = [*dict.fromkeys([*COVERING, *range(len(PAIRS)), *range(64, 128, 3), *range(192, 320, 5)])]


def describe(seed):
    return f"{seed}-{'+'.join(troubles_of(seed))}"


@pytest.mark.parametrize("case", tiered(SEEDS, 0, len(COVERING)), ids=describe)
def test_the_advice_of_health_ends_overlapping_troubles(case):
    assert scenario_operator.run(case) == []


def test_the_full_tier_stages_every_trouble():
    assert {trouble for seed in COVERING for trouble in troubles_of(seed)} == {
        *TROUBLES,
        *SLOW_TROUBLES,
    }
