"""Runs a tier of the tests in lanes.  `tests/run.sh` installs what the tier needs, and calls this.

Each part runs exactly once.  A failed test is never repeated, because a test that fails now and
then has often found a real fault.
"""

import argparse
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import trio

from tests.support.plugins.cputime import CpuMeter
from tests.support.plugins.tiers import OPTIONS
from tests.tiers import durations, lanes
from tests.tiers.durations import LINTERS, PYFUSE3, Duration
from tests.tiers.membership import ROOT, Tier

PYFUSE3_SAMPLE = ["tests/mount/test_posix_files.py", "tests/mount/test_posix_io.py", "-k", "shared"]
PYFUSE3_ARGUMENTS = {
    Tier.DEFAULT: ["--quick", *PYFUSE3_SAMPLE],
    Tier.GATE: ["--quick", *PYFUSE3_SAMPLE],
    Tier.FULL: ["tests/mount", "-m", "not full or both_transports"],
    Tier.SLOW: ["tests/mount"],
}
# These files drop the caches of the whole machine, so they run after all lanes have ended.
ALONE = ("tests/integration/cluster/test_benchmarks.py",)
ERROR_LINE = re.compile(r"^(?:E  |FAILED |ERROR[ :]|INTERNALERROR>|\S+\.py:\d+: ).*", re.MULTILINE)
REPEATED_LINES = 30  # of each failed step


@dataclass(frozen=True)
class Step:
    """One command of a lane."""

    name: str
    command: list[str]
    parts: list[str]
    variables: dict[str, str] = field(default_factory=dict)
    good_statuses: tuple[int, ...] = (0,)
    report: Path | None = None  # the CPU times of its files, if it has several


@dataclass(frozen=True)
class Outcome:
    step: Step
    status: int
    output: str
    duration: Duration

    @property
    def failed(self) -> bool:
        return self.status not in self.step.good_statuses

    @property
    def is_complete(self) -> bool:
        """Whether all parts have run, which a crash or an import error prevents."""
        return not self.failed or self.status == pytest.ExitCode.TESTS_FAILED


def say(text: str) -> None:
    print(f"== {text}", flush=True)


def pytest_command(name: str, arguments: Sequence[str]) -> list[str]:
    # A test that creates a mount namespace copies all mounts and keeps them alive.  Each step
    # therefore gets a namespace of its own, so that its mounts end when it unmounts them.
    isolated = ["unshare", "--mount"] if os.geteuid() == 0 else []
    options = ["-q", "--durations=10", "-o", f"cache_dir=.pytest_cache/{name}"]
    return [*isolated, sys.executable, "-m", "pytest", *options, *arguments]


class TierRun:
    """One run of a tier.  It keeps its temporary files in `scratch`."""

    def __init__(self, tier: Tier, scratch: Path, *, record: bool) -> None:
        self._tier = tier
        self._scratch = scratch
        self._record = record
        self.outcomes: list[Outcome] = []

    async def run(self, table: dict[str, Duration], lane_count: int) -> None:
        together = {part: duration for part, duration in table.items() if part not in ALONE}
        async with trio.open_nursery() as nursery:
            for number, parts in enumerate(lanes.divide(together, lane_count), start=1):
                nursery.start_soon(self._run_lane, f"lane-{number}", parts)
        await self._run_lane("alone", [part for part in table if part in ALONE])

    async def _run_lane(self, name: str, parts: list[str]) -> None:
        for step in self.steps(name, parts):
            outcome = await self.run_step(step)
            self.outcomes.append(outcome)
            say(f"{step.name} ended with status {outcome.status}")
            print(outcome.output, end="", flush=True)

    def steps(self, name: str, parts: list[str]) -> list[Step]:
        """The commands that run the parts of a lane."""
        steps = []
        if LINTERS in parts:
            steps.append(Step(LINTERS, [str(ROOT / "tests/lint.sh")], [LINTERS]))
        if files := [part for part in parts if part not in (LINTERS, PYFUSE3)]:
            steps.append(self._step_of_files(name, files))
        if PYFUSE3 in parts:
            command = pytest_command(PYFUSE3, PYFUSE3_ARGUMENTS[self._tier])
            steps.append(Step(PYFUSE3, command, [PYFUSE3], {"DFS_FUSE_TRANSPORT": "pyfuse3"}))
        return steps

    def _step_of_files(self, name: str, files: list[str]) -> Step:
        listing = self._scratch / f"{name}.files"
        listing.write_text("\n".join(files))
        arguments = [f"--files={listing}"]
        if self._tier in OPTIONS:
            arguments.append(OPTIONS[self._tier])
        report = self._scratch / f"{name}.tsv"
        if self._record:
            arguments.append(f"--cpu-times={report}")
        # All tests of a short lane may belong to later tiers.
        good = (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED)
        return Step(name, pytest_command(name, arguments), files, good_statuses=good, report=report)

    async def run_step(self, step: Step) -> Outcome:
        log = self._scratch / f"{step.name}.log"
        span = f" ({step.parts[0]} to {step.parts[-1]})" if len(step.parts) > 1 else ""
        say(f"started: {step.name}{span}, which writes to {log}")
        start = time.monotonic()
        with log.open("wb") as output, CpuMeter() if self._record else nullcontext() as meter:
            done = await trio.run_process(
                meter.wrap(step.command) if meter else step.command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd=ROOT,
                env=os.environ | step.variables,
                process_group=0,
                check=False,
                deliver_cancel=interrupt,
            )
            cpu = meter.seconds() if meter else 0
        duration = Duration(cpu, time.monotonic() - start)
        return Outcome(step, done.returncode, log.read_text(errors="replace"), duration)


async def interrupt(process: trio.Process) -> None:
    """End a step as Ctrl-C does, so that pytest removes its clusters and mounts."""
    os.killpg(process.pid, signal.SIGINT)


def measured(outcome: Outcome) -> dict[str, Duration]:
    """The duration of each part of a step.  The parts share the start and the end of its process."""
    step = outcome.step
    reported = durations.read(step.report) if step.report else {}
    known = sum(reported.values(), Duration())
    share = Duration(
        cpu=(outcome.duration.cpu - known.cpu) / len(step.parts),
        elapsed=(outcome.duration.elapsed - known.elapsed) / len(step.parts),
    )
    return {part: reported.get(part, Duration()) + share for part in step.parts}


def store_durations(tier: Tier, outcomes: list[Outcome]) -> None:
    """Replace the stored durations of the parts that ran, and drop those of deleted files."""
    path = durations.path_of(tier)
    table = durations.read(path)
    complete = [outcome for outcome in outcomes if outcome.is_complete]
    for outcome in complete:
        table |= measured(outcome)
    parts = set(durations.parts_of(tier))
    durations.write(path, {part: table[part] for part in table.keys() & parts})
    details = ROOT / f".pytest_cache/{tier}-tests.tsv"
    details.parent.mkdir(exist_ok=True)
    reports = [outcome.step.report for outcome in complete if outcome.step.report]
    details.write_text("".join(report.read_text() for report in reports))
    cpu = sum(outcome.duration.cpu for outcome in outcomes)
    say(f"the run took {cpu:.0f} CPU seconds; {details.relative_to(ROOT)} has each test's time")
    say(f"commit {path.relative_to(ROOT)}")


def summarize(outcomes: list[Outcome]) -> list[str]:
    """Print the end of the output, and return the names of the failed checks."""
    failed = [outcome for outcome in outcomes if outcome.failed]
    # A CI service may keep only the end of the output, so the errors are repeated there.
    for outcome in failed:
        for line in ERROR_LINE.findall(outcome.output)[-REPEATED_LINES:]:
            print(line[:300])
    names = [outcome.step.name for outcome in failed]
    print()
    for outcome in outcomes:
        print(f"{outcome.duration.elapsed:5.0f} s  {outcome.step.name}")
    for tier in durations.BUDGETS:
        if problem := durations.over_budget(tier, durations.expected(tier)):
            print(problem)
            names.append(f"the budget of the {tier} tier")
    return names


async def run_until_signal(run: TierRun, table: dict[str, Duration], lane_count: int) -> int | None:
    """Run the tier.  Returns the number of the signal that has ended it early, if one has."""
    received = None

    async def cancel_on_signal() -> None:
        nonlocal received
        received = await anext(signals)
        say("stopping the tests")
        nursery.cancel_scope.cancel()

    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, signal.SIGHUP) as signals:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel_on_signal)
            await run.run(table, lane_count)
            nursery.cancel_scope.cancel()
    return received


def select(table: dict[str, Duration], paths: list[str]) -> dict[str, Duration]:
    """The parts in `paths`, or all if there are none.  Raises `ValueError` for a path without any."""
    chosen = set()
    for path in paths:
        found = [part for part in table if (ROOT / part).is_relative_to((ROOT / path).resolve())]
        if not found:
            raise ValueError(f"{path} is no test file of this tier, and no directory with one")
        chosen.update(found)
    return {part: duration for part, duration in table.items() if part in chosen or not paths}


def main() -> int:
    parser = argparse.ArgumentParser(prog="tests/run.sh", description=__doc__)
    parser.add_argument("--tier", choices=list(map(str, Tier)), required=True)
    parser.add_argument("--record", action="store_true", help="store the measured durations")
    parser.add_argument("paths", nargs="*", help="run only these test files or directories")
    arguments = parser.parse_args()
    tier = Tier[arguments.tier.upper()]
    if arguments.record and tier is Tier.SLOW:
        parser.error("the slow tier has no stored durations: record another tier")
    try:
        table = select(durations.expected(tier), arguments.paths)
        if arguments.record:
            CpuMeter().close()  # This fails now, and not in each lane.
    except (ValueError, pytest.UsageError) as error:
        parser.error(str(error))

    start = time.monotonic()
    scratch = Path(tempfile.mkdtemp(prefix="dfs-tests-"))
    try:
        run = TierRun(tier, scratch, record=arguments.record)
        if received := trio.run(run_until_signal, run, table, lanes.lane_count()):
            return 128 + received
        if arguments.record:
            store_durations(tier, run.outcomes)
    finally:
        shutil.rmtree(scratch)
    if failed := summarize(run.outcomes):
        say(f"FAILED: {', '.join(failed)}")
        return 1
    say(f"all checks of the {tier} tier passed in {time.monotonic() - start:.0f} s")
    return 0


if __name__ == "__main__":
    sys.exit(main())
