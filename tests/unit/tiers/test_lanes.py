"""Lanes and shards run each part once, and within their time."""

import math
import re

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from tests.tiers import lanes
from tests.tiers.membership import ROOT, Tier
from tests.tiers.parts import parts_of, shard
from tests.tiers.results import Results


def batches(queue, time_left=math.inf):
    return list(iter(lambda: queue.take(time_left), []))


@given(st.lists(st.integers(0, 300), max_size=40), st.integers(1, 8), st.integers(0, 900))
def test_each_part_that_fits_is_in_one_batch_that_fits(seconds, count, time_left):
    table = {f"{n}.py": elapsed for n, elapsed in enumerate(seconds)}
    taken = batches(lanes.PartQueue(table, count), time_left)
    fitting = [part for part in table if table[part] <= time_left]
    assert sorted(part for batch in taken for part in batch) == sorted(fitting)
    assert all(sum(map(table.get, batch)) <= time_left for batch in taken)


def test_only_files_share_a_process_and_no_kind_of_part_overtakes_another():
    lab = "tests/kubernetes/a.py::TestA"
    table = dict.fromkeys(["a.py", "linters", "b.py", lab, *lanes.ALONE, "c.py"], 1)
    assert [batches(queue) for queue in lanes.queues(table, 1)] == [
        [["a.py", "b.py"], ["linters"]],
        [[lab]],
        [list(lanes.ALONE)],
        [["c.py"]],
    ]


@pytest.mark.parametrize("which", ["0/2", "3/2", "1/0", "1/4", "2", "a/b"])
def test_an_unknown_shard_is_refused(which):
    with pytest.raises(ValueError, match="no shard"):
        shard(["a.py", "b.py", "c.py"], which)


def test_the_release_runs_each_slow_part_once_in_shards_that_need_half_of_their_time():
    def jobs(name):
        return yaml.safe_load((ROOT / ".github/workflows" / name).read_text())["jobs"]

    limit = re.search(r"'--slow' && (\d+)", jobs("tier.yaml")["run"]["timeout-minutes"])[1]
    everything = parts_of(Tier.SLOW)
    matrix = jobs("release.yaml")["slow"]["strategy"]["matrix"]
    shards = [shard(everything, which) for which in matrix["shard"]]
    assert sorted(part for parts in shards for part in parts) == sorted(everything)
    results = Results(Tier.SLOW)
    for parts in shards:
        seconds = {part: results.expected_seconds(part) for part in parts}
        total = 0
        for queue in lanes.queues(seconds, lanes=5):  # as on two cores
            ends = [0] * queue.lanes
            for batch in batches(queue):
                ends[ends.index(min(ends))] += sum(map(seconds.get, batch))
            total += max(ends)
        assert total / 60 < int(limit) / 2
