"""Assertions for mutant tests: one pinned seed, and the violation that the mutant must cause.

A mutant breaks one rule on purpose, to show that a checker can fail.  Its test names a piece of the
text of the expected violation, so an unrelated error or a bug in the mutant does not pass the test.
A checker that raises is matched in the form `Class: message [function: source line]`.

A change of the product can alter what a seed does.  The test then fails at once and prints a command
that finds a new seed.  That command sets `DFS_FIND_SEEDS`; without this variable no test searches.
"""

import os
import shlex
import traceback
from contextlib import contextmanager

import pytest

from dfs.errors import leaves

FIND = "DFS_FIND_SEEDS"
FAILURES = (Exception, BaseExceptionGroup, pytest.fail.Exception)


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


def outcome(trial, seed):
    """The list of violations that `trial(seed)` returns, or the errors that it raises."""
    try:
        found = trial(seed)
    except FAILURES as error:
        return describe(error)
    return found if isinstance(found, list) else []


def shows(found, violation):
    return any(violation in line for line in found)


def mismatch(found, violation):
    seen = "".join(f"\n    {line}" for line in found[:10]) or " no violation"
    return f"expected a violation with {violation!r}, but got:{seen}"


def expect_violation(trial, seed, violation):
    """Fail unless `trial(seed)` reports or raises a violation whose text contains `violation`."""
    found = outcome(trial, seed)
    if shows(found, violation):
        return
    problem = f"seed {seed}: {mismatch(found, violation)}"
    if FIND in os.environ:
        pytest.fail(f"{problem}\n{search(trial, violation, int(os.environ[FIND]))}", pytrace=False)
    test = shlex.quote(os.environ["PYTEST_CURRENT_TEST"].removesuffix(" (call)"))
    command = f"{FIND}=1000 .venv/bin/pytest {test}"
    pytest.fail(f"{problem}\nFind a new seed with:\n    {command}", pytrace=False)


def search(trial, violation, count):
    """Advice that names the first of `count` seeds that shows `violation`."""
    for seed in range(count):
        for line in outcome(trial, seed):
            if violation in line:
                return f"Pin seed {seed}, which gives: {line}"
    return f"No seed below {count} shows it. Raise {FIND}, or check the mutant and the checker."


@contextmanager
def violates(violation):
    """Fail unless the block raises an error whose description contains `violation`.

    This is for mutants that a fixed sequence of steps exposes, without a seed.
    """
    found = []
    try:
        yield
    except FAILURES as error:
        found = describe(error)
    if not shows(found, violation):
        pytest.fail(mismatch(found, violation), pytrace=False)
