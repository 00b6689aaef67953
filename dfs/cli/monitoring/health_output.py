"""Formats health checks and the progress of data movements for a terminal."""

import os
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

import click

from dfs.base.formatting import human_duration, local_time, printable
from dfs.monitor.report import Check, ClusterReport, DataMovement, Severity, VolumeCondition

SUBJECTS = 10  # shown for each check
_COLORS = {Severity.OK: "green", Severity.WARNING: "yellow", Severity.ERROR: "red"}


def colored(text: str, severity: Severity) -> str:
    """Style a text for its severity, unless NO_COLOR is set."""
    return text if "NO_COLOR" in os.environ else click.style(text, fg=_COLORS[severity], bold=True)


def verdict_line(report: ClusterReport) -> str:
    """The verdict and the codes that cause it."""
    active = ", ".join(c.code for c in report.checks if c.severity and c.muted_until is None)
    muted = ", ".join(c.code for c in report.checks if c.muted_until is not None)
    line = colored(f"health {report.verdict.name}", report.verdict)
    return line + (active and f": {active}") + (muted and f" (muted: {muted})")


def check_lines(checks: Iterable[Check]) -> Iterator[str]:
    """A paragraph for each check, each after an empty line."""
    for check in checks:
        times = (("since", check.since), ("muted until", check.muted_until))
        notes = ", ".join(f"{word} {local_time(int(at * 1e9))}" for word, at in times if at)
        level = check.severity.name if check.severity else "NOTE"
        yield ""
        head = colored(f"{level} {check.code}", check.severity)
        yield f"{head}: {check.summary}{notes and f' ({notes})'}"
        for subject, text in islice(check.details.items(), SUBJECTS):
            yield printable(f"  {subject}: {text}")
        if (more := len(check.details) - SUBJECTS) > 0:
            yield f"  and {more} more, which `dfs health --json` lists"
        yield f"  -> {check.remedy}"
        shown = {"cluster", *islice(check.details, SUBJECTS)}
        lines = (
            printable(f"     {advice}") for advice in check.commands if advice.subject in shown
        )
        yield from dict.fromkeys(lines)


def volume_lines(report: ClusterReport) -> Iterator[str]:
    """What the raised checks mean for the volumes, with the worst ones first."""
    by_state = {
        state: found
        for state in VolumeCondition
        if (
            found := [v for v in report.volumes if v.state == "created" and v.health.state == state]
        )
    }
    if report.checks and by_state:
        yield ""
        yield "volumes: " + ", ".join(f"{len(found)} {state}" for state, found in by_state.items())
        affected = (v for found in by_state.values() for v in found if v.health.reasons)
        for v in islice(affected, SUBJECTS):
            yield printable(f"  {v.name} is {v.health.state}: {'; '.join(v.health.reasons)}")


def movement_lines(movements: Sequence[DataMovement]) -> Iterator[str]:
    """A line for each recovery or rebalancing, after an empty line."""
    if movements:
        yield ""
    for m in movements:
        eta = "no ETA yet" if m.eta is None else f"about {human_duration(m.eta)} left"
        yield f"{m.title}: {m.done} of {m.total} {m.unit} ({100 * m.done // m.total} %), {eta}"


def print_checks(checks: Iterable[Check]) -> None:
    """Print `check_lines`."""
    for line in check_lines(checks):
        click.echo(line)
