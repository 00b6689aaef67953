"""One sync fails, the process starts again, then the power fails: nothing acknowledged is lost.

Each sync of a run is made to fail in turn.  The next process finds in the kernel's
cache data that may not be on the disk, and builds on it.  `tests/mount/test_failed_sync.py` does the
same on a real file system, once.
"""

from random import Random

import pytest

from dfs.base.clock import SystemClock
from dfs.env import Env
from dfs.errors import StoreFailed, leaves
from dfs.testing.simulator.disk import SimDisk
from dfs.testing.simulator.processes import SimProcesses
from dfs.testing.simulator.seeded import run_seeded
from dfs.testing.simulator.unsynced_start_mutant import trusting_cache
from tests.support.plugins.pinned import expect_violation
from tests.support.plugins.tiers import tiered
from tests.support.workloads.disklives import LIVES, chunk_life, journal_life, store_life

SEEDS = 3  # for each sync; they vary which pages reach the disk and which are dropped


async def outlive(life, fail, seed):
    """Run four processes on a disk whose sync number `fail` fails; return whether it did."""
    random = Random(seed)
    disk = SimDisk(random, sync_delay=0.003)
    disk.fail_sync = fail
    acknowledged = []
    for ends in (disk.kill, disk.kill, disk.crash, disk.crash):
        env = Env(SystemClock(), disk, None, SimProcesses(random), random)
        found = []
        try:
            await life(env, acknowledged)
        except* StoreFailed as e:
            found = leaves(e)
        for error in found:
            assert "Input/output" in str(error)  # the fault, not damage that came of it
        disk.kill() if found else ends()
    return disk.syncs >= fail


async def fail_each_sync(life, seed):
    """Run once for each sync that can fail; return how many there are."""
    fail = 1
    while await outlive(life, fail, seed):
        fail += 1
    return fail - 1


@pytest.mark.parametrize("seed", tiered(range(SEEDS), default=0))
@pytest.mark.parametrize("life", LIVES)
async def test_nothing_acknowledged_is_lost(life, seed):
    assert await fail_each_sync(life, seed) >= 10


# The mutant appends behind data that never reached the disk, so a later start finds a hole.
DAMAGE = {
    store_life: "[replay: raise Corrupt(",
    journal_life: 'assert "Input/output" in str(error)',
    chunk_life: "Corrupt: not a chunk header",
}


@pytest.mark.mutant
@pytest.mark.parametrize("life", LIVES)
def test_a_start_that_trusts_its_cache_is_found(life):
    with trusting_cache():
        expect_violation(
            lambda seed: run_seeded(fail_each_sync, life, seed, seed=seed), 0, DAMAGE[life]
        )
