"""Assertions for mutant tests, and the search for a seed that reaches a case.

A mutant breaks one rule on purpose, to show that a checker can fail.  Its test names a piece of the
text of the expected violation, so an unrelated error or a bug in the mutant does not pass the test.
A checker that raises is matched in the form `Class: message [function: source line]`.

Any change of the product can alter what a seed does.  A test therefore tries its last good seed and
then a fixed range.  A stale seed only costs time, and needs no edit.  A trial may run many times, so
it must build its own state, such as directories and counters, and patches go outside of it.
"""

import os
import traceback
from contextlib import contextmanager

import pytest

from dfs.errors import leaves
from tests.support.plugins import watchdog

SEEDS = range(1000)
# A hopeless search of an expensive scenario ends with its own report, before the watchdog ends it.
CPU_LIMIT = watchdog.LIMIT * 0.8
FAILURES = (Exception, BaseExceptionGroup, pytest.fail.Exception)
INTERRUPTIONS = (KeyboardInterrupt, SystemExit, pytest.exit.Exception)


def describe(error):
    """One line for each error in `error`, which may be an exception group."""
    lines = []
    for leaf in leaves(error):
        # pytest appends the compared values to the message of an assertion, on further lines.
        message = str(leaf).partition("\n")[0]
        frames = traceback.extract_tb(leaf.__traceback__)
        own = [frame for frame in frames if "site-packages" not in frame.filename]
        place = f" [{own[-1].name}: {own[-1].line}]" if own else ""
        lines.append(f"{type(leaf).__name__}: {message}{place}")
    return lines


def is_interruption(error):
    """Whether the user or the watchdog ends the test, which is no result of a trial.

    A nursery wraps such an error in a group, and trio or a cleanup may raise another in its place.
    """
    pending, seen = [error], set()
    while pending:
        error = pending.pop()
        if error is None or id(error) in seen:
            continue
        seen.add(id(error))
        files = {frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__)}
        if isinstance(error, INTERRUPTIONS) or watchdog.__file__ in files:
            return True
        pending += [error.__cause__, error.__context__]
        if isinstance(error, BaseExceptionGroup):
            pending += error.exceptions
    return False


def outcome(trial, seed):
    """The list of violations that `trial(seed)` returns, or the errors that it raises."""
    try:
        found = trial(seed)
    except FAILURES as error:
        if is_interruption(error):
            raise
        return describe(error)
    return found if isinstance(found, list) else []


def shows(found, violation):
    return any(violation in line for line in found)


def mismatch(found, violation):
    seen = "".join(f"\n    {line}" for line in found[:10]) or " no violation"
    return f"expected a violation with {violation!r}, but got:{seen}"


def cpu_seconds():
    """The CPU time of this process and its ended children, in which some scenarios run."""
    used = os.times()
    return used.user + used.system + used.children_user + used.children_system


def search(succeeds, last_good, seeds, problem):
    """Return the first seed for which `succeeds(seed)` is true, or fail with `problem()`."""
    deadline = cpu_seconds() + CPU_LIMIT
    candidates = [last_good, *(seed for seed in seeds if seed != last_good)]
    tried = f"seed {last_good} and {seeds}"
    for count, seed in enumerate(candidates, 1):
        if succeeds(seed):
            return seed
        if cpu_seconds() >= deadline:
            tried = f"the first {count} of {tried}, in {CPU_LIMIT:.0f} CPU seconds"
            break
    return pytest.fail(f"{problem()}\nTried {tried}.", pytrace=False)


def expect_violation(trial, seed, violation, *, seeds=SEEDS):
    """Fail unless `trial` reports or raises a violation whose text contains `violation`.

    `seed` is the last good seed, and `seeds` are tried after it.  They should be at least ten times
    as many as the mutant needs on average.  Returns the seed that shows the violation.
    """
    others = {}  # the distinct violations so far, with the first seed of each

    def exposes(seed):
        found = outcome(trial, seed)
        for line in found:
            others.setdefault(line, seed)
        return shows(found, violation)

    def problem():
        found = [f"seed {seed}: {line}" for line, seed in others.items()]
        advice = "Check the mutant and its checker. A rare mutant needs a written schedule."
        return f"{mismatch(found, violation)}\n{advice}"

    return search(exposes, seed, seeds, problem)


def expect_case(trial, seed, case, *, seeds=SEEDS):
    """Fail unless `trial` returns true for some seed, which means that it has reached `case`.

    This is for unmutated code, so an error of any trial fails the test.  Returns the seed.
    """
    return search(trial, seed, seeds, lambda: f"no seed reaches this case: {case}")


@contextmanager
def violates(violation):
    """Fail unless the block raises an error whose description contains `violation`.

    This is for mutants that a fixed sequence of steps exposes, without a seed.
    """
    found = []
    try:
        yield
    except FAILURES as error:
        if is_interruption(error):
            raise
        found = describe(error)
    if not shows(found, violation):
        pytest.fail(mismatch(found, violation), pytrace=False)
