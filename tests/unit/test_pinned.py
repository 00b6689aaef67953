"""The assertions for mutant tests accept the named violation and nothing else."""

import operator

import pytest

from tests.support.plugins import pinned, watchdog
from tests.support.plugins.pinned import expect_case, expect_violation, violates

FAILED = pytest.fail.Exception


def trial(seed):
    if seed == 1:
        raise ExceptionGroup("tasks", [KeyError("a bug in the mutant")])
    return {2: ["a lost write"], 3: ["two leaders"]}.get(seed, [])


@pytest.mark.parametrize(
    ("seed", "expected"), [(3, [3]), (0, [0, 1, 2, 3]), (2, [2, 0, 1, 3]), (77, [77, 0, 1, 2, 3])]
)
def test_the_last_good_seed_is_tried_first_and_then_the_range(seed, expected):
    tried = []
    assert expect_violation(lambda s: tried.append(s) or trial(s), seed, "two leaders") == 3
    assert tried == expected


def test_other_violations_do_not_pass_and_are_reported_with_their_seeds():
    with pytest.raises(FAILED, match=r"(?s)seed 1: KeyError.*seed 2: a lost write.*range\(0, 3\)"):
        expect_violation(trial, 0, "two leaders", seeds=range(3))
    with pytest.raises(FAILED, match="no violation"):
        expect_violation(lambda _: [], 0, "two leaders")


def test_a_search_ends_with_a_report_before_the_watchdog_ends_it(monkeypatch):
    assert pinned.CPU_LIMIT < watchdog.LIMIT
    monkeypatch.setattr(pinned, "CPU_LIMIT", 0)
    assert expect_violation(trial, 3, "two leaders") == 3
    with pytest.raises(FAILED, match="the first 1 of seed 0"):
        expect_violation(trial, 0, "two leaders")


def press_control_c():
    raise KeyboardInterrupt


def hang():
    watchdog.Watchdog._fail(None)


def in_a_group(interrupt):
    try:
        interrupt()
    except BaseException as error:
        caught = error
    raise BaseExceptionGroup("tasks", [KeyError(), caught])


def with_a_failing_cleanup(interrupt):
    try:
        interrupt()
    finally:
        raise KeyError


@pytest.mark.parametrize("wrap", [operator.call, in_a_group, with_a_failing_cleanup])
@pytest.mark.parametrize("interrupt", [press_control_c, hang])
def test_an_interruption_ends_the_search(interrupt, wrap):
    tried, errors = [], (KeyboardInterrupt, FAILED, BaseExceptionGroup, KeyError)
    with pytest.raises(errors):
        expect_violation(lambda seed: tried.append(seed) or wrap(interrupt), 5, "KeyError")
    assert tried == [5]
    with pytest.raises(errors), violates("KeyError"):
        wrap(interrupt)


def test_a_checker_may_use_pytest_fail():
    expect_violation(lambda seed: seed and pytest.fail("two leaders"), 0, "two leaders")


def test_the_search_for_a_case_hides_no_error():
    assert expect_case(lambda seed: seed == 4, 9, "a failover") == 4
    with pytest.raises(FAILED, match="a failover"):
        expect_case(lambda _: False, 0, "a failover")
    with pytest.raises(ExceptionGroup):
        expect_case(trial, 0, "a failover")


def test_a_raising_checker_is_matched_by_its_function_and_source_line():
    def check(leaders):
        assert leaders < 2

    with violates("[check: assert leaders < 2]"):
        check(2)
    with pytest.raises(FAILED, match="no violation"), violates("assert leaders < 2"):
        check(1)
    with pytest.raises(FAILED, match="KeyError"), violates("assert leaders < 2"):
        trial(1)
