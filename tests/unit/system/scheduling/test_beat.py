"""Periodic pauses end on the beat."""

from math import inf

import pytest
import trio

from dfs.system.scheduling.beat import round_to_beat, set_beat


async def test_pauses_keep_their_length_without_a_beat():
    assert round_to_beat(3.3) == 3.3


@pytest.mark.parametrize(
    ("pause", "rounded"), [(0, 0), (0.9, 0.9), (1, 1.25), (4.7, 4.25), (4.8, 5.25), (inf, inf)]
)
async def test_long_pauses_end_on_the_nearest_beat(pause, rounded):
    set_beat(0.75)
    await trio.sleep(10.5)
    assert round_to_beat(pause) == rounded
