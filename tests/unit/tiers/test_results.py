"""The file of results has one line for a part in a tier, and orders the parts by their last pass."""

import pytest

from tests.support.plugins.verdicts import Result, Verdict
from tests.tiers.membership import Tier
from tests.tiers.results import Results


@pytest.fixture
def path(tmp_path):
    return tmp_path / "results.tsv"


def test_the_oldest_pass_comes_first_and_skips_come_last(path):
    lines = [
        "done full passed now 2020-01-01T00:00Z 1.0",
        "skips full skipped now - 0.0",
        "young full passed old 2020-03-01T00:00Z 1.0",
        "aged full failed old 2020-02-01T00:00Z 1.0",
    ]
    path.write_text("\n".join(lines).replace(" ", "\t"))
    stale = Results(Tier.FULL, path).stale("now", ["done", "skips", "young", "aged", "new"])
    assert stale == ["new", "aged", "young", "skips"]


@pytest.mark.parametrize(
    ("runs", "full", "slow"),
    [
        ([(Tier.FULL, Result.PASSED)], Result.PASSED, None),
        ([(Tier.ALL, Result.PASSED)], Result.PASSED, Result.PASSED),
        ([(Tier.SLOW, Result.PASSED), (Tier.FULL, Result.FAILED)], Result.FAILED, Result.FAILED),
        ([(Tier.FULL, Result.PASSED), (Tier.SLOW, Result.FAILED)], Result.FAILED, Result.FAILED),
        ([(Tier.SLOW, Result.FAILED), (Tier.FULL, Result.PASSED)], Result.PASSED, Result.FAILED),
    ],
)
def test_a_pass_holds_for_the_smaller_tier_and_a_failure_for_both(path, runs, full, slow):
    for tier, result in runs:
        Results(tier, path).store("tree", [Verdict("a", result)], {"a"})
    assert Results(Tier.FULL, path).result_on("tree", "a") is full
    assert Results(Tier.SLOW, path).result_on("tree", "a") is slow


def test_two_runs_share_the_file_which_keeps_no_history(path):
    first, second = Results(Tier.FULL, path), Results(Tier.FULL, path)
    before = {"a", "b", "deleted"}
    first.store("one", [Verdict(part, Result.PASSED) for part in before], before)
    second.store("two", [Verdict("a", Result.PASSED)], {"a", "b"})
    rows = [line.split()[:4] for line in path.read_text().splitlines()[1:]]
    assert rows == [["a", "full", "passed", "two"], ["b", "full", "passed", "one"]]


@pytest.mark.parametrize("line", ["=======", "a\tfull\tpassed\ttree\t-\t0.0"])
def test_the_remains_of_a_merge_conflict_are_named(path, line):
    path.write_text(f"a\tfull\tfailed\ttree\t-\t0.0\n{line}\n")
    with pytest.raises(ValueError, match=r"results\.tsv:2: "):
        Results(Tier.FULL, path)
