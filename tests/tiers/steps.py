"""The commands that run the parts of a tier, and what their results mean."""

import functools
import itertools
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest

from tests.support.plugins import verdicts
from tests.support.plugins.tiers import OPTIONS
from tests.support.plugins.verdicts import Result, Verdict
from tests.tiers import durations
from tests.tiers.durations import Duration
from tests.tiers.membership import ROOT, Tier
from tests.tiers.parts import LAB, LINTERS, PYFUSE3, is_file

PYFUSE3_SAMPLE = ["tests/mount/test_posix_files.py", "tests/mount/test_posix_io.py", "-k", "shared"]
PYFUSE3_ARGUMENTS = {
    Tier.DEFAULT: ["--quick", *PYFUSE3_SAMPLE],
    Tier.GATE: ["--quick", *PYFUSE3_SAMPLE],
    Tier.FULL: ["tests/mount", "-m", "not full or both_transports"],
    Tier.SLOW: ["tests/mount"],
}
# All tests of a short batch may belong to later tiers.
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
    progress: Path | None = None  # pytest appends the verdicts of its files

    def file_verdicts(self) -> dict[str, Verdict]:
        return verdicts.read(self.progress) if self.progress else {}

    def verdicts_so_far(self) -> list[Verdict]:
        """The verdicts of parts that are known while the command runs."""
        known = [v for v in self.file_verdicts().values() if v.result is not Result.RUNNING]
        if is_file(self.parts[0]):
            return known
        has_failed = any(verdict.result is Result.FAILED for verdict in known)
        return [Verdict(self.parts[0], Result.FAILED)] if has_failed else []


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

    def verdicts(self) -> list[Verdict]:
        """The verdict of each part that has started."""
        files = list(self.step.file_verdicts().values())
        # A file that is still running has ended the process.
        cause = Result.FAILED if self.is_complete else Result.RUNNING
        if not self.passed and not any(verdict.result is cause for verdict in files):
            # No file explains the failure, so any of them may have caused it.
            return [Verdict(part, Result.FAILED) for part in self.step.parts]
        files = [Verdict(v.part, Result.FAILED) if v.result is Result.RUNNING else v for v in files]
        results = {verdict.result for verdict in files}
        if is_file(self.step.parts[0]):
            return files
        worst = next((r for r in (Result.FAILED, Result.SKIPPED) if r in results), Result.PASSED)
        return [Verdict(self.step.parts[0], worst, self.duration.elapsed)]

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
    """Turns batches of parts into steps, whose temporary files are in `scratch`."""

    tier: Tier
    scratch: Path
    record: bool
    deadline: float  # on the monotonic clock
    _numbers: Iterator[int] = field(default_factory=lambda: itertools.count(1))

    def step(self, batch: list[str]) -> Step:
        if batch == [LINTERS]:
            return Step(LINTERS, [str(ROOT / "tests/lint.sh")], batch)
        if batch == [PYFUSE3]:
            step = self._pytest(PYFUSE3, batch, PYFUSE3_ARGUMENTS[min(self.tier, Tier.SLOW)])
            return replace(step, variables={"DFS_FUSE_TRANSPORT": "pyfuse3"})
        if batch[0].startswith(LAB):
            return self._lab_cluster(batch[0])
        return self._files(batch)

    def _files(self, files: list[str]) -> Step:
        name = f"batch-{next(self._numbers)}"
        listing = self.scratch / f"{name}.files"
        listing.write_text("\n".join(files))
        arguments = [f"--files={listing}", f"--stop-at={self.deadline}"]
        if option := OPTIONS.get(min(self.tier, Tier.SLOW)):
            arguments.append(option)
        times = self.scratch / f"{name}.tsv"
        if self.record:
            arguments.append(f"--cpu-times={times}")
        return replace(self._pytest(name, files, arguments), good_statuses=PASSED, times=times)

    def _lab_cluster(self, part: str) -> Step:
        name = part.partition("::")[2]
        logs = ROOT / ".pytest_cache/lab"
        logs.mkdir(parents=True, exist_ok=True)
        arguments = ["--slow", "-svv", "--tb=short", f"--basetemp={logs / name}", part]
        return replace(self._pytest(name, [part], arguments), variables={"DFS_LAB": name})

    def _pytest(self, name: str, parts: list[str], arguments: list[str]) -> Step:
        results = self.scratch / f"{name}.xml"
        progress = self.scratch / f"{name}.verdicts"
        # A test that creates a mount namespace copies all mounts and keeps them alive.  Each step
        # therefore gets a namespace of its own, so that its mounts end when it unmounts them.
        command = ["unshare", "--mount"] if _can_isolate() else []
        command += [sys.executable, "-m", "pytest", "-q", "--durations=10"]
        command += ["--continue-on-collection-errors", "-o", f"cache_dir=.pytest_cache/{name}"]
        command += [f"--junit-xml={results}", f"--verdicts={progress}", *arguments]
        return Step(name, command, parts, results=results, progress=progress)


@functools.cache
def _can_isolate() -> bool:
    trial = subprocess.run(["unshare", "--mount", "true"], capture_output=True, check=False)
    return trial.returncode == 0
