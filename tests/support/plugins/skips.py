"""In CI, a skipped test or module fails unless `tests/tiers/allowed_skips.toml` allows the skip."""

import functools
import os
import tomllib
from collections.abc import Generator
from dataclasses import dataclass

import pytest

from tests.tiers.membership import ROOT, Tier

ALLOWED = "tests/tiers/allowed_skips.toml"
Report = pytest.TestReport | pytest.CollectReport


@dataclass(frozen=True)
class AllowedSkip:
    """An entry of the list, whose header explains the fields."""

    message: str
    reason: str
    tests: str = ""
    tier: str | None = None

    def covers(self, test_id: str, message: str, tier: Tier) -> bool:
        return (
            message.startswith(self.message)
            and test_id.startswith(self.tests)
            and self.tier in (None, str(tier))
        )


@functools.cache
def allowed_skips() -> list[AllowedSkip]:
    return [AllowedSkip(**entry) for entry in tomllib.loads((ROOT / ALLOWED).read_text())["skip"]]


def unlisted_skip(report: Report, tier: Tier) -> str | None:
    """The message of the report, if it is a skip that the list does not allow."""
    if not report.skipped or hasattr(report, "wasxfail"):
        return None
    _path, _line, text = report.longrepr
    message = text.removeprefix("Skipped: ")
    is_listed = any(skip.covers(report.nodeid, message, tier) for skip in allowed_skips())
    return None if is_listed else message


def is_ci() -> bool:
    return os.environ.get("CI", "").lower() not in ("", "0", "false")


class StrictSkips:
    """The plugin that turns the unlisted skips in a run of `tier` into failures."""

    def __init__(self, tier: Tier) -> None:
        self._tier = tier

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self) -> Generator[None, Report, Report]:
        return self.judge((yield))

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_make_collect_report(self) -> Generator[None, Report, Report]:
        return self.judge((yield))

    def judge(self, report: Report) -> Report:
        """Return the report, as a failure if it is an unlisted skip."""
        message = unlisted_skip(report, self._tier)
        if message is not None:
            report.outcome = "failed"
            report.longrepr = f"ERROR: CI allows only the skips in {ALLOWED}, and not: {message}"
        return report
