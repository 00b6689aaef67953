"""Random operations under a quota: it is kept exactly by one client, and no commit ever fails."""

import random

import pytest
import trio

from dfs.client.data.quotas.quota import Quota
from dfs.client.data.writing.writeback import WriteBack
from dfs.testing.simulator.seeded import run_seeded
from tests.support.plugins.pinned import expect_violation
from tests.support.plugins.tiers import tiered
from tests.support.space_model import PAGE, SpaceModel
from tests.unit.client.support import filesystem, new_leader

PAGES = 24  # in which the operations on a file begin
LIMIT = 50 * PAGE
STEPS = 120


async def run(seed, delegates):
    rnd, leader = random.Random(seed), new_leader(quota_bytes=LIMIT)
    leader.delegates = delegates
    async with filesystem(leader, delegate=delegates) as fs:
        model = SpaceModel(fs, rnd, LIMIT, PAGES)
        for _ in range(STEPS):
            await model.step()
            assert (await fs.statfs()).free == LIMIT - model.held
            if rnd.random() < 0.1:
                await trio.sleep(rnd.choice([0.01, 1.5]))  # the write-back may come
        await model.check_contents()
        await model.close()
        assert fs.namespace.quota.reserved == 0
        assert (await fs.statfs()).used == model.held


@pytest.mark.parametrize("delegates", [False, True])
@pytest.mark.parametrize("seed", tiered(range(30), default=5))
async def test_a_quota_is_kept_exactly_and_no_commit_fails_for_it(seed, delegates):
    await run(seed, delegates)


@pytest.mark.parametrize("delegates", [False, True])
async def test_the_general_path_alone_keeps_a_quota_exactly(delegates, monkeypatch):
    monkeypatch.setattr(WriteBack, "write_nowait", lambda *_: False)
    await run(0, delegates)


class HoldsNothing(Quota):
    """A mutant that reserves no quota for accepted writes."""

    def take(self, file, size):
        pass


class HoldsForEver(Quota):
    """A mutant that keeps the reservation of committed writes."""

    def committed(self, file):
        pass


class ForgetsCuts(Quota):
    """A mutant that keeps the reservation of discarded writes."""

    def release(self, file):
        return 0


class OneMore(Quota):
    """A mutant: a page more than the limit is let through."""

    def limits(self, get):
        size, inodes = super().limits(get)
        return size + PAGE, inodes


@pytest.mark.mutant
@pytest.mark.full
@pytest.mark.parametrize("mutant", [HoldsNothing, HoldsForEver, ForgetsCuts, OneMore])
def test_a_quota_that_counts_wrongly_is_found(monkeypatch, mutant):
    monkeypatch.setattr("dfs.client.filesystem.Quota", mutant)
    violation = ".free == LIMIT - model.held"
    expect_violation(lambda seed: run_seeded(run, seed, False, seed=seed), 0, violation)
