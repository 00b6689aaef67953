"""Runs a tier of the tests in lanes.  `tests/run.sh` installs what the tier needs, and calls this.

Each part runs exactly once.  A failed test is never repeated, because a test that fails now and
then has often found a real fault.
"""

import argparse
import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest
import trio

from tests.support.plugins.cputime import CpuMeter
from tests.tiers import durations, lanes
from tests.tiers.durations import Duration
from tests.tiers.membership import ROOT, Tier
from tests.tiers.steps import Outcome, Planner, Step
from tests.tiers.totals import Total

# These files drop the caches of the whole machine, so they run after all lanes have ended.
ALONE = ("tests/integration/cluster/test_benchmarks.py",)
ERROR_LINE = re.compile(r"^(?:E  |FAILED |ERROR[ :]|INTERNALERROR>|\S+\.py:\d+: ).*", re.MULTILINE)
REPEATED_LINES = 30  # of each failed step


def say(text: str) -> None:
    print(f"== {text}", flush=True)


class TierRun:
    """One run of a tier."""

    def __init__(self, planner: Planner) -> None:
        self._planner = planner
        self._running: set[trio.Process] = set()
        self.outcomes: list[Outcome] = []
        self.signal: int | None = None  # the signal that has stopped the run

    async def run(self, table: dict[str, Duration], lane_count: int) -> None:
        together = {part: duration for part, duration in table.items() if part not in ALONE}
        async with trio.open_nursery() as listener:
            await listener.start(self._pass_signals_on)
            async with trio.open_nursery() as nursery:
                for number, parts in enumerate(lanes.divide(together, lane_count), start=1):
                    nursery.start_soon(self._run_lane, f"lane-{number}", parts)
            await self._run_lane("alone", [part for part in table if part in ALONE])
            listener.cancel_scope.cancel()

    async def _pass_signals_on(self, task_status: trio.TaskStatus[None]) -> None:
        """End the steps as Ctrl-C does, so that pytest removes its clusters and shows its failures."""
        numbers = [signal.SIGINT, signal.SIGTERM]
        if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # `nohup` has set that
            numbers.append(signal.SIGHUP)
        with trio.open_signal_receiver(*numbers) as signals:
            task_status.started()
            async for self.signal in signals:
                say("stopping the tests")
                for process in self._running:
                    interrupt(process)

    async def _run_lane(self, name: str, parts: list[str]) -> None:
        for step in self._planner.steps(name, parts):
            if self.signal:
                return
            outcome = await self._run_step(step)
            self.outcomes.append(outcome)
            ended = "ended" if outcome.is_complete else "was cut short"
            say(f"{step.name} {ended} with status {outcome.status}")
            print(outcome.output, end="", flush=True)

    async def _run_step(self, step: Step) -> Outcome:
        log = self._planner.scratch / f"{step.name}.log"
        span = f" ({step.parts[0]} to {step.parts[-1]})" if len(step.parts) > 1 else ""
        say(f"started: {step.name}{span}, which writes to {log}")
        start = time.monotonic()
        metering = CpuMeter() if self._planner.record else contextlib.nullcontext()
        with log.open("wb") as output, metering as meter:
            process = await trio.lowlevel.open_process(
                meter.wrap(step.command) if meter else step.command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd=ROOT,
                env=os.environ | step.variables,
                process_group=0,
            )
            self._running.add(process)
            if self.signal:  # It arrived while the process was starting.
                interrupt(process)
            status = await process.wait()
            self._running.remove(process)
            cpu = meter.seconds() if meter else 0
        duration = Duration(cpu, time.monotonic() - start)
        return Outcome(step, status, log.read_text(errors="replace"), duration)


def interrupt(process: trio.Process) -> None:
    with contextlib.suppress(ProcessLookupError):  # It has just ended.
        os.killpg(process.pid, signal.SIGINT)


def store_durations(tier: Tier, outcomes: list[Outcome]) -> None:
    """Replace the stored durations of the parts that ran, and drop those of deleted files."""
    path = durations.path_of(tier)
    table = durations.read(path)
    complete = [outcome for outcome in outcomes if outcome.is_complete]
    for outcome in complete:
        table |= outcome.measured()
    parts = set(durations.parts_of(tier))
    durations.write(path, {part: table[part] for part in table.keys() & parts})
    details = ROOT / f".pytest_cache/{tier}-tests.tsv"
    details.parent.mkdir(exist_ok=True)
    reports = [outcome.step.times for outcome in complete if outcome.step.times]
    details.write_text("".join(report.read_text() for report in reports))
    cpu = sum(outcome.duration.cpu for outcome in outcomes)
    say(f"the run took {cpu:.0f} CPU seconds; {details.relative_to(ROOT)} has each test's time")
    say(f"commit {path.relative_to(ROOT)}")


def summarize(outcomes: list[Outcome]) -> tuple[list[str], Total]:
    """Print the end of the output.  Returns the names of the failed checks, and the total."""
    failed = [outcome for outcome in outcomes if not outcome.passed]
    # A CI service may keep only the end of the output, so the errors are repeated there.
    for outcome in failed:
        for line in ERROR_LINE.findall(outcome.output)[-REPEATED_LINES:]:
            print(line[:300])
    names = [outcome.step.name for outcome in failed]
    total = Total()
    print()
    for outcome in outcomes:
        total.add(outcome)
        print(f"{outcome.duration.elapsed:5.0f} s  {outcome.step.name}")
    for tier in durations.BUDGETS:
        if problem := durations.over_budget(tier, durations.expected(tier)):
            print(problem)
            names.append(f"the budget of the {tier} tier")
            total.failed += 1
    if total.skips:
        say("the run left out these numbers of tests:")
    for message, count in total.skips.most_common():
        print(f"{count:5}  {message}")
    return names, total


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
        run = TierRun(Planner(tier, scratch, record=arguments.record))
        trio.run(run.run, table, lanes.lane_count(tier))
        if arguments.record:
            store_durations(tier, run.outcomes)
        failed, total = summarize(run.outcomes)
    finally:
        shutil.rmtree(scratch)
    if run.signal:
        say(f"stopped by {signal.Signals(run.signal).name}")
        status = 128 + run.signal
    elif failed:
        say(f"FAILED: {', '.join(failed)}")
        status = 1
    else:
        say(f"the {tier} tier passed in {time.monotonic() - start:.0f} s")
        status = 0
    print(total)
    return status


if __name__ == "__main__":
    sys.exit(main())
