"""Tells the runner the result of each test file as soon as it is known.

`pytest --verdicts FILE` appends a line when a test file starts, fails or ends.  With `--stop-at`,
pytest starts no further test file after that time.
"""

import enum
import json
import time
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.plugins.skips import Report, unlisted_skip
from tests.tiers.membership import Tier


class Result(enum.StrEnum):
    RUNNING = enum.auto()
    PASSED = enum.auto()
    FAILED = enum.auto()
    SKIPPED = enum.auto()  # No test has failed, but CI would not allow one of the skips.


class Verdict(NamedTuple):
    part: str
    result: Result
    seconds: float = 0


def read(path: Path) -> dict[str, Verdict]:
    """The latest verdict of each test file."""
    text = path.read_text() if path.exists() else ""
    *lines, _unfinished = text.split("\n")
    rows = map(json.loads, lines)
    return {part: Verdict(part, Result(result), seconds) for part, result, seconds in rows}


def stop_marker(verdicts: Path) -> Path:
    """The file whose existence keeps pytest from starting another test."""
    return verdicts.with_suffix(".stop")


def add_options(parser: pytest.Parser) -> None:
    parser.addoption("--verdicts", metavar="FILE", help="append each test file's result to FILE")
    parser.addoption("--stop-at", type=float, help="with --verdicts: a time of the monotonic clock")


class Verdicts:
    """The plugin."""

    def __init__(self, config: pytest.Config, tier: Tier) -> None:
        self._path = Path(config.getoption("--verdicts")).resolve()
        self._stop_at = config.getoption("--stop-at")
        self._tier = tier
        self._results: dict[str, Result] = {}  # of each collected file, by its tests so far
        self._remaining: Counter[str] = Counter()
        self._seconds: dict[str, float] = {}  # of each file that has started

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if _file_of(report.nodeid).endswith(".py"):
            self._judge(report)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> None:
        # Unlike `pytest_collection_finish`, this hook does not follow an interrupted collection.
        self._remaining.update(_file_of(item.nodeid) for item in session.items)
        for file in self._results.keys() - self._remaining.keys():
            self._write(file, self._results[file])  # It has no test of this tier.

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> None:
        if stop_marker(self._path).exists():
            pytest.exit("the run was interrupted", pytest.ExitCode.INTERRUPTED)
        file = _file_of(item.nodeid)
        if file in self._seconds:
            return
        if self._is_time_to_stop():
            failed = item.session.testsfailed
            status = pytest.ExitCode.TESTS_FAILED if failed else pytest.ExitCode.OK
            pytest.exit("the time limit is reached", status)
        self._seconds[file] = 0
        self._write(file, Result.RUNNING)

    def _is_time_to_stop(self) -> bool:
        if self._stop_at is None or time.monotonic() < self._stop_at:
            return False
        # The first file always runs, so that every run makes progress.
        return bool(self._seconds) and not any(self._remaining[file] for file in self._seconds)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds[_file_of(report.nodeid)] += report.duration
        self._judge(report)
        if report.failed and report.when == "teardown" and self._remaining.total() == 1:
            # The last teardown also ends the session's fixtures, which any file may have broken.
            for file in self._seconds:
                self._write(file, Result.FAILED)

    def pytest_runtest_logfinish(self, nodeid: str) -> None:
        file = _file_of(nodeid)
        self._remaining[file] -= 1
        if not self._remaining[file]:
            self._write(file, self._results[file])

    def _judge(self, report: Report) -> None:
        file = _file_of(report.nodeid)
        so_far = self._results.setdefault(file, Result.PASSED)
        if report.failed:
            self._results[file] = Result.FAILED
            self._write(file, Result.FAILED)
        elif so_far is Result.PASSED and unlisted_skip(report, self._tier) is not None:
            self._results[file] = Result.SKIPPED

    def _write(self, file: str, result: Result) -> None:
        verdict = Verdict(file, result, self._seconds.get(file, 0))
        with self._path.open("a") as output:
            print(json.dumps(verdict), file=output)


def _file_of(test_id: str) -> str:
    return test_id.partition("::")[0]
