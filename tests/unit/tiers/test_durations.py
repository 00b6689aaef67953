"""Stored durations decide the budgets.

A *tier* is a set of tests with a budget of CPU seconds. Its *parts* are mostly test files.
A `Duration` is (CPU seconds, elapsed seconds).
"""

import pytest

from tests.tiers import durations
from tests.tiers.durations import Duration
from tests.tiers.membership import Tier


def test_the_lines_of_a_file_and_its_tests_are_added_up(tmp_path):
    path = tmp_path / "times.tsv"
    path.write_text("1\t2\ta.py\n3\t4\ta.py::test_x[a\tb]\n5\t6\tb.py::test_y\n")
    table = durations.read(path)
    assert table == {"a.py": Duration(4, 6), "b.py": Duration(5, 6)}
    durations.write(path, table)
    assert durations.read(path) == table


@pytest.mark.parametrize(
    "line", ["<<<<<<< HEAD", "1\tb.py", "x\t2\tb.py", "nan\t2\tb.py", "-1\t2\tb.py"]
)
def test_a_damaged_line_is_named(tmp_path, line):
    path = tmp_path / "times.tsv"
    path.write_text(f"1\t2\ta.py\n{line}\n")
    with pytest.raises(ValueError, match=r"times\.tsv:2: "):
        durations.read(path)


def test_a_new_file_counts_like_its_neighbors_and_a_deleted_one_not_at_all():
    stored = {"t/a/1.py": Duration(2, 4), "t/a/2.py": Duration(4, 8), "t/b/1.py": Duration(9, 9)}
    assert durations.estimate(["t/a/1.py", "t/a/new.py", "t/c/new.py"], stored) == {
        "t/a/1.py": Duration(2, 4),
        "t/a/new.py": Duration(3, 6),
        "t/c/new.py": Duration(5, 7),
    }


@pytest.mark.parametrize(("tier", "budget"), [(Tier.DEFAULT, 450), (Tier.GATE, 2800)])
def test_a_tier_over_its_budget_names_its_costliest_files(tier, budget):
    table = {f"cheap{n}.py": Duration(1, 1000) for n in range(20)}
    table["costly.py"] = Duration(budget - 20, 1)
    assert durations.over_budget(tier, table) is None
    table["second.py"] = Duration(2, 1)
    lines = durations.over_budget(tier, table).splitlines()
    assert f"needs {budget + 2} CPU seconds" in lines[0]
    assert [line.split()[1] for line in lines[1:3]] == ["costly.py", "second.py"]
