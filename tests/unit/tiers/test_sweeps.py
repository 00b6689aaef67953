"""A sweep tries fresh seeds for a limited time, and prints them."""

import re
import shlex

import pytest

pytestmark = pytest.mark.full

PROPERTY = """
from hypothesis import given, settings, strategies

@settings(derandomize=True, database=None, max_examples=5)
@given(strategies.integers())
def test_property(number):
    print("drew", number)
"""


def test_a_tier_runs_only_the_fixed_seeds(project):
    project.add("sim/test_a.py", "note(seed)", ["sweep([3, 5])"], "seed")
    assert project.pytest("--slow", "tests/sim")[0] == 0
    assert project.ran() == ["3", "5"]


def test_a_sweep_ends_at_its_time_limit_and_prints_the_seeds_that_ran(project):
    project.add("sim/test_a.py", "note(seed)", ["slow", "sweep([3])"], "seed")
    project.add("sim/test_b.py", "note('not-a-sweep')  # mark.sweep")
    status, output = project.pytest("--sweep", "0.005")
    first, last = map(int, re.search(r"(\d+)\.\.(\d+)  tests/sim/test_a", output).groups())
    assert status == 0
    assert sorted(map(int, project.ran())) == list(range(first, last + 1))


def test_a_failure_ends_only_its_sweep_and_the_printed_command_repeats_it(project):
    marks = ["sweep([0])", "parametrize('bad', [12, 14])"]
    project.add("sim/test_a.py", "assert seed != bad", marks, "seed, bad")
    status, output = project.pytest("--sweep", "10", "--seed", "10")
    assert status == 1
    assert "10..11  tests/sim/test_a.py::test_shared[12]" in output
    assert "10..13  tests/sim/test_a.py::test_shared[14]" in output
    command = re.search(r"failed: \S+ (.*14.*)", output)[1]
    status, output = project.pytest(*shlex.split(command))
    assert (status, "assert 14 != 14" in output) == (1, True)


def test_the_seed_decides_the_examples_of_hypothesis(project):
    def drawn(seed):
        return re.findall(r"drew \S+", project.pytest("-s", "--seed", seed)[1])

    project.write("tests/property/test_a.py", PROPERTY)
    assert drawn("1") == drawn("1") != drawn("2")


@pytest.mark.parametrize(
    ("body", "ending"),
    [("os.kill(os.getpid(), 15); time.sleep(60)", "interrupted"), ("pytest.skip()", "skipped")],
)
def test_a_run_that_has_shown_nothing_fails_and_names_its_seed(project, body, ending):
    project.add("sim/test_a.py", body, ["sweep([0])"], "seed")
    status, output = project.pytest("--sweep", "1", "--seed", "7")
    assert status != 0
    assert re.search(f"{ending}: .*test_shared --seed 7", output)
