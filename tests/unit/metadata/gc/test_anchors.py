"""The default budget keeps a state from before an accident, however often it is repeated."""

import pytest

from dfs.metadata.gc import anchors
from dfs.metadata.gc.anchors import PERIOD, StateLifetime
from dfs.volume.retention import LONGEST_STATES
from tests.unit.metadata.gc.ledger_family import CHUNK_SIZE, Family

HOUR = 3600 * 10**9
DAY = 24 * HOUR
FILES = range(4)


class Timeline(Family):
    """One volume, whose states have dates and are noted as the collector does."""

    def __init__(self, budget="auto"):
        super().__init__()
        self.volume = self.add_volume(history_budget=budget, quota_bytes=1)
        self.time = 10 * PERIOD

    def now(self):
        return self.time

    async def overwrite(self, lasting):
        """Return a state with new contents in all files, after which `lasting` ns pass."""
        params = self.volume.info.params
        for last in self.volume.history[-1:]:
            known = anchors.longest_states(params, self.time)
            ended = StateLifetime(last.time, self.time - last.time)
            params[LONGEST_STATES] = tuple(anchors.with_ended_state(known, ended, self.time))
        self.write(self.volume, FILES)
        history = await self.thinned_cycle()
        assert history.held.total() <= history.budget < 5.1 * len(FILES) * CHUNK_SIZE
        self.time += lasting
        return self.volume.history[-1]


async def test_a_volume_that_is_always_rewritten_keeps_a_state_of_three_to_six_days_ago():
    timeline = Timeline()
    for number in range(60):
        now = (await timeline.overwrite(6 * HOUR)).time
        ages = [now - state.time for state in timeline.volume.history]
        assert number < 12 or any(3 * DAY <= age <= 6 * DAY for age in ages)
        assert number < 1 or 6 * HOUR in ages, "the state before the last overwrite"


@pytest.mark.parametrize("steps_before", [13, 16, 19, 22])
async def test_the_longest_lived_state_outlasts_gaps_that_expiries_have_made(steps_before):
    timeline = Timeline()
    for _ in range(steps_before):
        await timeline.overwrite(6 * HOUR)
    good = await timeline.overwrite(10 * HOUR)
    for _ in range(20):
        await timeline.overwrite(3 * HOUR)
    assert good in timeline.volume.history


async def test_a_budget_in_bytes_wins_but_keeps_the_oldest_anchor_first():
    timeline = Timeline(budget=5 * CHUNK_SIZE)
    good = await timeline.overwrite(7 * DAY)
    for _ in range(8):
        current = await timeline.overwrite(HOUR)
    assert timeline.volume.history == [good, current]


def test_a_record_with_a_wrong_date_or_form_is_ignored():
    now = 10 * PERIOD
    stored = ((now - 2 * PERIOD, 9), (now + PERIOD, 9), "text", (now - 5, 1, "a later field"))
    assert anchors.longest_states({LONGEST_STATES: stored}, now) == [(now - 5, 1)]
