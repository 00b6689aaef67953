"""The ledger agrees with a count from scratch, and a budget keeps what a user needs most."""

from collections import Counter

import pytest

from dfs.base.sizes import MAX_LIMIT
from dfs.metadata.gc.history_space import holders_of, total_of
from dfs.metadata.gc.refcounts import CHUNK
from tests.unit.metadata.gc.ledger_family import CHUNK_SIZE, FILES, Family


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("clones", [False, True], ids=["exact", "with clones and rollbacks"])
async def test_an_expiry_frees_what_the_ledger_promises(seed, clones):
    family = Family(seed)
    family.write(family.add_volume(), range(FILES))
    promised_in_all = 0
    for _ in range(40):
        family.act(clones=clones)
        space = await family.cycle(in_single_steps=family.random.random() < 0.3)
        points = {bit: state for volume in space.volumes for bit, state in volume.points.items()}
        some = family.random.sample([*points], len(points) * 2 // 3)
        # Clones and rollbacks can need further expiries; `test_history_stories.py` has those.
        for bits in [points] if clones else [some, points]:
            promised = total_of(space.held_by(holders_of(bits), lambda h: {h.kind: h.size}))
            freed = family.freed_by([points[bit] for bit in bits])
            assert promised == freed
            promised_in_all += promised.total()
        assert sum((volume.held for volume in space.volumes), Counter()) == freed
    assert promised_in_all


async def test_a_cycle_reads_only_what_has_changed():
    family = Family()
    volume = family.add_volume()
    for _ in range(10):
        family.write(volume, range(200))
        await family.cycle()
    family.fetched = 0
    await family.cycle()
    assert family.fetched == 0
    family.write(volume, [7])
    await family.cycle()
    assert 0 < family.fetched < 30 < len(family.blobs) / 20


@pytest.mark.parametrize("mistake", ["deletion", "ransomware"])
async def test_a_full_budget_keeps_the_state_before_everything_was_lost(mistake):
    family = Family()
    volume = family.add_volume(history_budget="auto", quota_bytes=1)
    family.write(volume, range(FILES))
    for _ in range(30):
        family.write(volume, family.random.sample(range(FILES), FILES // 3))
        history = await family.thinned_cycle()
    assert len(volume.history) < 15
    assert 2 * FILES * CHUNK_SIZE < history.held.total() <= history.budget < 4 * FILES * CHUNK_SIZE
    before = volume.history[-1]
    for number in range(FILES):
        if mistake == "deletion":
            del volume.files[number]
        else:
            family.write(volume, [number])
        await family.thinned_cycle()
    for _ in range(FILES // 2):
        family.write(volume, [FILES])
        family.counts.reset()
        history = await family.thinned_cycle()
    assert before in volume.history
    assert history.held.total() <= history.budget


@pytest.mark.parametrize(
    ("params", "points"),
    [
        ({}, 6),
        ({"history_budget": "none"}, 6),
        ({"history_budget": 1, "history_minimum": "3m"}, 5),
        ({"history_budget": 1}, 1),
    ],
)
async def test_only_a_budget_thins_and_never_the_minimum(params, points):
    family = Family()
    volume = family.add_volume(quota_bytes=1, **params)
    for _ in range(6):
        family.write(volume, range(FILES))
        await family.thinned_cycle()
    assert len(volume.history) == points


async def test_the_budget_for_the_largest_quota_fits_into_a_report():
    family = Family()
    family.add_volume(history_budget="auto", quota_bytes=MAX_LIMIT)
    assert (await family.thinned_cycle()).budget == MAX_LIMIT


async def test_budgets_also_limit_the_history_that_clones_share():
    family = Family()
    one, other = (family.add_volume(history_budget=2 * CHUNK_SIZE) for _ in range(2))
    for _ in range(12):
        family.write(one, [0])
        other.files = dict(one.files)
        await family.thinned_cycle()
    assert family.freed_by(one.history + other.history)[CHUNK] <= 4 * CHUNK_SIZE


async def test_a_replay_does_not_take_a_large_volume_for_a_busy_one():
    family = Family()
    volume = family.add_volume()
    for files in range(FILES), [0]:
        family.write(volume, files)
        await family.cycle()
    family.counts.reset()
    assert CHUNK_SIZE < (await family.thinned_cycle()).written < 2 * CHUNK_SIZE
