"""The assertions for mutant tests accept the named violation and nothing else."""

import pytest

from tests.support.plugins.pinned import FIND, expect_violation, violates

FAILED = pytest.fail.Exception


def trial(seed):
    if seed == 1:
        raise ExceptionGroup("tasks", [KeyError("a bug in the mutant")])
    return {2: ["a lost write"], 3: ["two leaders"]}.get(seed, [])


@pytest.mark.parametrize(
    ("seed", "seen"), [(0, "no violation"), (1, "KeyError"), (2, "lost write")]
)
def test_a_stale_seed_fails_without_a_search(seed, seen, monkeypatch, request):
    monkeypatch.delenv(FIND, raising=False)
    tried = []
    with pytest.raises(FAILED, match=seen) as caught:
        expect_violation(lambda s: tried.append(s) or trial(s), seed, "two leaders")
    assert tried == [seed]
    assert f"{FIND}=1000 .venv/bin/pytest '{request.node.nodeid}'" in str(caught.value)


@pytest.mark.parametrize(("count", "advice"), [("9", "Pin seed 3"), ("3", "No seed below 3")])
def test_the_printed_command_searches(count, advice, monkeypatch):
    monkeypatch.setenv(FIND, count)
    expect_violation(trial, 3, "two leaders")
    with pytest.raises(FAILED, match=advice):
        expect_violation(trial, 0, "two leaders")


def test_a_raising_checker_is_matched_by_its_function_and_source_line():
    def check(leaders):
        assert leaders < 2

    with violates("[check: assert leaders < 2]"):
        check(2)
    with pytest.raises(FAILED, match="no violation"), violates("assert leaders < 2"):
        check(1)
    with pytest.raises(FAILED, match="KeyError"), violates("assert leaders < 2"):
        trial(1)
