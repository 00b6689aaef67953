"""Sweeps: tests that hold for every seed, and that can therefore search for new failures.

A test with the argument `seed` declares this with `@pytest.mark.sweep(FIXED_SEEDS)`.  The tiers run
its fixed seeds.  Each Hypothesis test is a sweep too.

`pytest --sweep MINUTES` runs only the sweeps, with consecutive seeds from a fresh one, and starts no
seed after that time.  `pytest --seed N` runs each of them once, with that seed.
"""

import math
import random
import re
import secrets
import shlex
import signal
import time
from dataclasses import dataclass

import pytest

MAY_HAVE_SWEEPS = re.compile(r"mark\.sweep|hypothesis")
# Hypothesis tests are many and small.  With equal shares, they would crowd out the simulations.
HYPOTHESIS_SHARE = 0.1


def add_options(parser):
    parser.addoption("--sweep", type=float, metavar="MINUTES", help="try fresh seeds for this long")
    parser.addoption("--seed", type=int, help="the first seed of --sweep, or else the only seed")


def is_sweeping(config):
    return config.getoption("--sweep") is not None or config.getoption("--seed") is not None


def plugin_for(config):
    return FreshSeeds(config) if is_sweeping(config) else FixedSeeds()


class FixedSeeds:
    """The plugin for a tier."""

    def pytest_generate_tests(self, metafunc):
        if mark := metafunc.definition.get_closest_marker("sweep"):
            metafunc.parametrize("seed", *mark.args, **mark.kwargs)


@dataclass
class Sweep:
    """The progress of one test."""

    item: pytest.Function
    seed: int  # the seed that runs, has failed or comes next
    seconds: float = 0
    ending: str = ""  # why the test gets no further seed

    def weighted_seconds(self):
        return self.seconds / HYPOTHESIS_SHARE if _uses_hypothesis(self.item) else self.seconds


class FreshSeeds:
    """The plugin for `--sweep` and `--seed`.  The sweep that has had the least time runs next."""

    def __init__(self, config):
        self._minutes = config.getoption("--sweep")
        if self._minutes is not None and not 0 < self._minutes < math.inf:
            raise pytest.UsageError(f"--sweep {self._minutes:g}: give a number of minutes above 0")
        self._first = config.getoption("--seed")
        if self._first is None:
            self._first = secrets.randbelow(1 << 30)
        self._sweeps = []
        self._running = None

    @pytest.fixture
    def seed(self):
        return self._running.seed

    def pytest_ignore_collect(self, collection_path):
        if collection_path.match("test_*.py"):
            return not MAY_HAVE_SWEEPS.search(collection_path.read_text()) or None
        return None

    def pytest_collection_modifyitems(self, config, items):
        config.hook.pytest_deselected(items=[item for item in items if not _is_sweep(item)])
        items[:] = filter(_is_sweep, items)

    def pytest_report_collectionfinish(self):
        return f"Each sweep starts with seed {self._first}."

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session):
        if session.testsfailed or session.config.getoption("--collect-only"):
            return None  # pytest's own loop reports both.
        signal.signal(signal.SIGTERM, signal.default_int_handler)  # Then pytest prints the seeds.
        self._sweeps = [Sweep(item, self._first) for item in session.items]
        random.Random(self._first).shuffle(self._sweeps)  # A short run does not reach them all.
        for sweep in self._sweeps if self._minutes is None else self._turns():
            self._run_seed(sweep)
            if session.shouldstop:
                raise session.Interrupted(session.shouldstop)
            if session.shouldfail:
                raise session.Failed(session.shouldfail)
        if {sweep.ending for sweep in self._sweeps} == {"skipped"}:
            session.shouldfail = "every sweep was skipped: -rs shows why"
            raise session.Failed(session.shouldfail)
        return True

    def _turns(self):
        deadline = time.monotonic() + self._minutes * 60
        while active := [sweep for sweep in self._sweeps if not sweep.ending]:
            yield min(active, key=Sweep.weighted_seconds)
            if time.monotonic() >= deadline:
                return

    def _run_seed(self, sweep):
        item = sweep.item
        if _uses_hypothesis(item):
            import hypothesis  # Only runs with such tests pay for this import.

            hypothesis.seed(sweep.seed)(item.function)
        item._report_sections.clear()  # They have the output of the previous seed.
        self._running = sweep
        start = time.monotonic()
        # pytest keeps the fixtures that `nextitem` shares, which are those of the session.
        item.ihook.pytest_runtest_protocol(item=item, nextitem=item.session)
        sweep.seconds += time.monotonic() - start
        self._running = None
        if not sweep.ending:
            sweep.seed += 1

    def pytest_runtest_logreport(self, report):
        if not report.passed:
            self._running.ending = report.outcome

    def pytest_terminal_summary(self, terminalreporter):
        if self._running:
            self._running.ending = "interrupted"
        terminalreporter.section("seeds that passed")
        for sweep in sorted(self._sweeps, key=lambda sweep: sweep.item.nodeid):
            seeds = f"{self._first}..{sweep.seed - 1}" if sweep.seed > self._first else "none"
            terminalreporter.line(f"{seeds:>22}  {sweep.item.nodeid}")
        for sweep in self._sweeps:
            if sweep.ending:
                command = f".venv/bin/pytest {shlex.quote(sweep.item.nodeid)} --seed {sweep.seed}"
                terminalreporter.line(f"{sweep.ending}: {command}")


def _is_sweep(item):
    return bool(item.get_closest_marker("sweep")) or _uses_hypothesis(item)


def _uses_hypothesis(item):
    return getattr(item.function, "is_hypothesis_test", False)
