"""`dfs health` and its subcommands."""

import textwrap
from pathlib import Path
from typing import TYPE_CHECKING

import click

from dfs.base.formatting import local_time, printable
from dfs.cli.common.invocation import (
    cluster_file,
    cluster_option,
    echo_json,
    json_option,
    quorum_timeout,
    run_async,
)
from dfs.cli.common.spellings import AliasedOption, CommandGroup
from dfs.cli.common.units import duration
from dfs.errors import DfsError

if TYPE_CHECKING:
    from dfs.monitor.report import ClusterReport


@click.group(cls=CommandGroup, invoke_without_command=True)
@cluster_option
@json_option
@click.pass_context
def health(ctx: click.Context, cluster_path: str | None, as_json: bool) -> None:
    """Check the health of the cluster, and show a remedy for each problem.

    The exit status is 0 for OK, 1 for WARNING and 2 for ERROR, as for a Nagios plugin. It is also
    2 if the cluster cannot be checked at all. Muted checks do not count.
    """
    if ctx.invoked_subcommand is not None:
        ctx.default_map = {ctx.invoked_subcommand: ctx.params}
        return
    from dfs.cli.monitoring.health_output import (
        check_lines,
        movement_lines,
        verdict_line,
        volume_lines,
    )
    from dfs.monitor.health.checks import unreachable_report

    try:
        report = run_async(_poll, cluster_file(cluster_path))
    except (DfsError, OSError) as e:
        report = unreachable_report(e)
    if as_json:
        echo_json(report.health_as_json())
    else:
        lines = (
            verdict_line(report),
            *volume_lines(report),
            *check_lines(report.checks),
            *movement_lines(report.movements),
        )
        click.echo("\n".join(lines))
        if report.mutes:
            click.echo()
        for (code, subject), until in sorted(report.mutes.items()):
            click.echo(_mute_line(code, subject, until))
    ctx.exit(int(report.verdict))


async def _poll(file: Path) -> "ClusterReport":
    from dfs.admin.nodes import reach
    from dfs.monitor.poller import ClusterMonitor

    async with reach(file) as cluster:
        return await ClusterMonitor(cluster, file).poll()


def _mute_line(code: str, subjects: str, until: float) -> str:
    scope = printable(subjects and f" for {subjects}")
    return f"{code} is muted{scope} until {local_time(int(until * 1e9))}"


@health.command()
@click.argument("code", required=False)
@json_option
def explain(code: str | None, as_json: bool) -> None:
    """Explain a health check, or list all codes. This needs no cluster."""
    from dfs.monitor.health.codes import CODES, find_code

    kinds = [find_code(code)] if code else [*CODES.values()]
    if as_json:
        echo_json([kind._asdict() | {"severity": kind.severity.name} for kind in kinds])
        return
    width = max(len(kind.code) for kind in kinds)
    for kind in kinds:
        click.echo(f"{kind.code:{width}}  {kind.severity.name:7}  {kind.summary}")
        if code:
            advice = kind.remedy + (kind.guide and f" See docs/{kind.guide}.")
            for text in (kind.explanation, advice):
                click.echo(f"\n{textwrap.fill(text, 79, break_on_hyphens=False)}")


@health.command()
@click.argument("code")
@click.argument("subjects", nargs=-1, metavar="[SUBJECT]...")
@click.option(
    "--for",
    "--expires",
    "seconds",
    cls=AliasedOption,
    type=duration,
    default="1h",
    show_default=True,
    metavar="DURATION",
    help="How long the mute lasts, such as 30m or 7d.",
)
@cluster_option
@json_option
def mute(
    code: str, subjects: tuple[str, ...], seconds: float, cluster_path: str | None, as_json: bool
) -> None:
    """Keep a check out of the verdict and the alerts for a while.

    A SUBJECT is a name that the check lists, such as a node or a volume. With subjects, the check
    counts again as soon as it affects anything else. You can mute a check before it is raised.
    """
    from dfs.client.diagnosis import reached
    from dfs.monitor import mutes
    from dfs.monitor.health.codes import find_code

    if not seconds:
        raise click.BadParameter("every mute ends: give a duration such as 1y", param_hint="--for")
    if not all(subjects):
        raise click.BadParameter("it must not be empty", param_hint="SUBJECT")
    code = find_code(code).code

    async def work() -> float:
        async with reached(cluster_file(cluster_path)) as cluster:
            return await mutes.mute(cluster, code, seconds, subjects, timeout=quorum_timeout())

    until = run_async(work)
    if as_json:
        echo_json({"code": code, "subjects": subjects, "until": int(until * 1e9)})
    else:
        click.echo(_mute_line(code, ", ".join(subjects), until))


@health.command()
@click.argument("code")
@cluster_option
@json_option
def unmute(code: str, cluster_path: str | None, as_json: bool) -> None:
    """End all mutes of a check."""
    from dfs.client.diagnosis import reached
    from dfs.monitor import mutes
    from dfs.monitor.health.codes import find_code

    code = find_code(code).code

    async def work() -> bool:
        async with reached(cluster_file(cluster_path)) as cluster:
            return await mutes.unmute(cluster, code, timeout=quorum_timeout())

    was_muted = run_async(work)
    if as_json:
        echo_json({"code": code, "was_muted": was_muted})
    else:
        click.echo(f"{code} is no longer muted" if was_muted else f"{code} was not muted")
