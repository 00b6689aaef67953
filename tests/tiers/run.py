"""Runs a tier of the tests in lanes.  `tests/run.sh` installs what the tier needs, and calls this.

Each part runs exactly once.  A failed test is never repeated, because a test that fails now and
then has often found a real fault.
"""

import argparse
import math
import re
import signal
import sys
import tempfile
import time
from pathlib import Path

import pytest
import trio

from tests.support.plugins.cputime import CpuMeter
from tests.support.plugins.verdicts import Result
from tests.tiers import durations, lanes, parts
from tests.tiers.execution import TierRun, say
from tests.tiers.membership import ROOT, Tier
from tests.tiers.progress import Progress
from tests.tiers.steps import Outcome, Planner
from tests.tiers.totals import Total

ERROR_LINE = re.compile(r"^(?:E  |FAILED |ERROR[ :]|INTERNALERROR>|\S+\.py:\d+: ).*", re.MULTILINE)
REPEATED_LINES = 30  # of each failed step
INCOMPLETE = 3  # the exit status if nothing has failed, but not everything has passed on this tree


def store_durations(tier: Tier, outcomes: list[Outcome]) -> None:
    """Store the time of each test.  For a tier with a budget, also update its table of parts."""
    complete = [outcome for outcome in outcomes if outcome.is_complete]
    details = ROOT / f".pytest_cache/{tier}-tests.tsv"
    details.parent.mkdir(exist_ok=True)
    reports = [outcome.step.times for outcome in complete if outcome.step.times]
    details.write_text("".join(report.read_text() for report in reports))
    cpu = sum(outcome.duration.cpu for outcome in outcomes)
    say(f"the run took {cpu:.0f} CPU seconds; {details.relative_to(ROOT)} has each test's time")
    if tier not in durations.BUDGETS:
        return
    path = durations.path_of(tier)
    table = durations.read(path)
    for outcome in complete:
        table |= outcome.measured()
    durations.write(path, {part: table[part] for part in table.keys() & parts.parts_of(tier)})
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
    # A hard budget would push tests of lost data out of the gate.
    if problem := durations.over_budget(Tier.GATE, durations.expected(Tier.GATE)):
        print(f"WARNING: {problem}")
    if problem := durations.over_budget(Tier.DEFAULT, durations.expected(Tier.DEFAULT)):
        print(problem)
        names.append("the budget of the default tier")
        total.failed += 1
    if total.skips:
        say("the run left out these numbers of tests:")
    for message, count in total.skips.most_common():
        print(f"{count:5}  {message}")
    return names, total


def conclude(tier: Tier, run: TierRun, failed: list[str], progress: Progress | None) -> int:
    """Say what has not passed, and return the exit status."""
    changed = progress.tree.changed_file() if progress else None
    missing = progress.missing() if progress else []
    if changed:
        say(f"{changed} has changed during the run, so its results hold only if you undo that")
    elif missing:
        say(f"parts that have not passed on this tree ({progress.tree.digest}): {len(missing)}")
        print(*progress.report(), sep="\n")
        say(
            f"continue with `tests/run.sh --{tier} --stale MINUTES`; add a path to repeat a failure"
        )
        failed = list(dict.fromkeys(failed + progress.having(Result.FAILED)))
    if run.signal:
        say(f"stopped by {signal.Signals(run.signal).name}")
        return 128 + run.signal
    if changed:
        return INCOMPLETE
    if failed:
        say(f"FAILED: {', '.join(failed)}")
        return 1
    return INCOMPLETE if missing else 0


def plan(tier: Tier, arguments: argparse.Namespace) -> tuple[dict[str, float], Progress | None]:
    """The parts to run with their expected seconds, and the progress if the tier keeps any."""
    chosen = parts.shard(parts.select(parts.parts_of(tier), arguments.paths), arguments.shard)
    if tier < Tier.FULL:
        if arguments.stale is not None:
            raise ValueError(f"the {tier} tier keeps no results: use --stale with --full or later")
        table = durations.expected(tier)
        return {part: table[part].elapsed for part in chosen}, None
    progress = Progress(tier, chosen)
    if arguments.stale is not None:
        not_repeated = [] if arguments.paths else progress.having(Result.FAILED)
        chosen = [part for part in progress.missing() if part not in not_repeated]
    return progress.expected(chosen), progress


def minutes(text: str) -> float:
    if not float(text) >= 0:
        raise ValueError(text)
    return float(text)


def main() -> int:
    parser = argparse.ArgumentParser(prog="tests/run.sh", description=__doc__)
    add = parser.add_argument
    add("--tier", choices=list(map(str, Tier)), required=True)
    add("--record", action="store_true", help="measure the CPU time of each test")
    add("--stale", type=minutes, metavar="MINUTES", help="run what has not passed on this tree")
    add("--shard", default="1/1", metavar="K/N", help="run only one of N shards")
    add("paths", nargs="*", help="run only these parts or directories")
    arguments = parser.parse_args()
    tier = Tier[arguments.tier.upper()]
    try:
        seconds, progress = plan(tier, arguments)
        if arguments.record:
            CpuMeter().close()  # This fails now, and not in each lane.
    except (ValueError, pytest.UsageError) as error:
        parser.error(str(error))

    start = time.monotonic()
    deadline = math.inf if arguments.stale is None else start + 60 * arguments.stale
    with tempfile.TemporaryDirectory(prefix="dfs-tests-") as scratch:
        run = TierRun(Planner(tier, Path(scratch), arguments.record, deadline), progress)
        trio.run(run.run, lanes.queues(seconds, lanes.lane_count(tier)))
        if arguments.record:
            store_durations(tier, run.outcomes)
        failed, total = summarize(run.outcomes)
    status = conclude(tier, run, failed, progress)
    if status == 0:
        what = "all tests" if tier is Tier.ALL else f"the {tier} tier"
        if arguments.paths or arguments.shard != "1/1":
            what = "the chosen parts"
        say(f"{what} passed; this run took {time.monotonic() - start:.0f} s")
    print(total)
    return status


if __name__ == "__main__":
    sys.exit(main())
