"""The commands that run the parts of a tier, and what their results mean."""

import functools
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from tests.support.plugins.tiers import OPTIONS
from tests.tiers import durations
from tests.tiers.durations import LINTERS, PYFUSE3, Duration
from tests.tiers.membership import ROOT, Tier

PYFUSE3_SAMPLE = ["tests/mount/test_posix_files.py", "tests/mount/test_posix_io.py", "-k", "shared"]
PYFUSE3_ARGUMENTS = {
    Tier.DEFAULT: ["--quick", *PYFUSE3_SAMPLE],
    Tier.GATE: ["--quick", *PYFUSE3_SAMPLE],
    Tier.FULL: ["tests/mount", "-m", "not full or both_transports"],
    Tier.SLOW: ["tests/mount"],
}
# All tests of a short lane may belong to later tiers.
PASSED = (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED)


@dataclass(frozen=True)
class Step:
    """One command of a lane."""

    name: str
    command: list[str]
    parts: list[str]
    variables: dict[str, str] = field(default_factory=dict)
    good_statuses: tuple[int, ...] = (0,)
    results: Path | None = None  # pytest writes this file when it has finished
    times: Path | None = None  # the CPU times of its files, if it has several


@dataclass(frozen=True)
class Outcome:
    step: Step
    status: int
    output: str
    duration: Duration

    @property
    def has_results(self) -> bool:
        return self.step.results is not None and self.step.results.exists()

    @property
    def is_complete(self) -> bool:
        """Whether all parts have run.  The status does not tell, as a test may call `os._exit`."""
        if self.step.results and not self.has_results:
            return False
        return self.status in (*self.step.good_statuses, pytest.ExitCode.TESTS_FAILED)

    @property
    def passed(self) -> bool:
        return self.is_complete and self.status in self.step.good_statuses

    def measured(self) -> dict[str, Duration]:
        """The duration of each part.  The parts share the start and the end of the process."""
        parts = self.step.parts
        reported = durations.read(self.step.times) if self.step.times else {}
        known = sum(reported.values(), Duration())
        share = Duration(
            cpu=max(0, self.duration.cpu - known.cpu) / len(parts),
            elapsed=max(0, self.duration.elapsed - known.elapsed) / len(parts),
        )
        return {part: reported.get(part, Duration()) + share for part in parts}


@dataclass(frozen=True)
class Planner:
    """Turns the parts of a lane into steps, whose temporary files are in `scratch`."""

    tier: Tier
    scratch: Path
    record: bool

    def steps(self, lane: str, parts: list[str]) -> list[Step]:
        steps = []
        if LINTERS in parts:
            steps.append(Step(LINTERS, [str(ROOT / "tests/lint.sh")], [LINTERS]))
        if files := [part for part in parts if part not in (LINTERS, PYFUSE3)]:
            steps.append(self._files(lane, files))
        if PYFUSE3 in parts:
            steps.append(self._pyfuse3())
        return steps

    def _files(self, lane: str, files: list[str]) -> Step:
        listing = self.scratch / f"{lane}.files"
        listing.write_text("\n".join(files))
        arguments = [f"--files={listing}"]
        if self.tier in OPTIONS:
            arguments.append(OPTIONS[self.tier])
        times = self.scratch / f"{lane}.tsv"
        if self.record:
            arguments.append(f"--cpu-times={times}")
        results = self.scratch / f"{lane}.xml"
        command = _pytest_command(results, arguments)
        return Step(lane, command, files, good_statuses=PASSED, results=results, times=times)

    def _pyfuse3(self) -> Step:
        results = self.scratch / f"{PYFUSE3}.xml"
        command = _pytest_command(results, PYFUSE3_ARGUMENTS[self.tier])
        return Step(PYFUSE3, command, [PYFUSE3], {"DFS_FUSE_TRANSPORT": "pyfuse3"}, results=results)


@functools.cache
def _can_isolate() -> bool:
    trial = subprocess.run(["unshare", "--mount", "true"], capture_output=True, check=False)
    return trial.returncode == 0


def _pytest_command(results: Path, arguments: Sequence[str]) -> list[str]:
    # A test that creates a mount namespace copies all mounts and keeps them alive.  Each step
    # therefore gets a namespace of its own, so that its mounts end when it unmounts them.
    isolated = ["unshare", "--mount"] if _can_isolate() else []
    cache = f"cache_dir=.pytest_cache/{results.stem}"
    options = ["-q", "--durations=10", "-o", cache, f"--junit-xml={results}"]
    return [*isolated, sys.executable, "-m", "pytest", *options, *arguments]
