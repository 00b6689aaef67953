"""`dfs doctor`, which checks this machine and its cluster, and writes a support bundle."""

import os
from pathlib import Path
from typing import TYPE_CHECKING

import click

from dfs.base.formatting import human_size, printable
from dfs.cli.cluster.config_cmd import config_problems
from dfs.cli.common.invocation import (
    chosen_cluster_file,
    cluster_option,
    echo_json,
    json_option,
    run_async,
    warn,
)
from dfs.cli.display.progress_line import ProgressLine

if TYPE_CHECKING:
    from dfs.diagnostics.doctor import Examination


@click.command()
@cluster_option
@json_option
@click.option(
    "--bundle",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Also write a support bundle to this new tar file. A name that ends in .gz or .tgz "
    "compresses it.",
)
@click.pass_context
def doctor(
    ctx: click.Context, cluster_path: str | None, as_json: bool, bundle: Path | None
) -> None:
    """Check this machine and the cluster, and suggest remedies.

    The command checks the kernel, FUSE, limits, mounts, the configuration, credentials, the
    connection to each daemon and the clock. For an operator, it adds the checks of `dfs health`.
    It changes nothing, and also works without a quorum or a cluster.

    A support bundle has the checks, status, map, workers, metrics and local logs. It contains
    names and addresses, but no keys, credentials or file contents.

    The exit status is 0 if all is well, 1 for warnings, and 2 for errors or if the bundle cannot
    be written.

    \b
    Example:
      dfs doctor --bundle support.tar.gz
    """
    from dfs.diagnostics.bundle import build_bundle
    from dfs.diagnostics.doctor import examine
    from dfs.diagnostics.local_files import LocalFiles
    from dfs.monitor.report import Severity

    if bundle is not None and os.path.lexists(bundle):
        raise click.UsageError(f"{bundle} exists: name another file with --bundle")
    files = LocalFiles(chosen_cluster_file(cluster_path))
    problems = config_problems(config) if (config := files.config()) else []

    async def work() -> "tuple[Examination, bytes]":
        async with examine(files, problems) as found:
            if bundle is None:
                return found, b""
            line.update("collecting the bundle")
            return found, await build_bundle(
                found, files, compress=bundle.suffix in (".gz", ".tgz")
            )

    with ProgressLine("checking") as line:
        found, content = run_async(work)
    if as_json:
        echo_json(found.as_json())
    else:
        _print(found)
    saved = bundle is None or _save(bundle, content)
    ctx.exit(int(found.verdict if saved else Severity.ERROR))


def _save(path: Path, content: bytes) -> bool:
    from dfs.disk.sharedfile import replace_file

    try:
        replace_file(path, content, secret=True, shared=False)
    except OSError as e:
        warn(printable(f"cannot write {path}: {e.strerror}; name another file with --bundle"))
        return False
    written = f"wrote {printable(str(path))} ({human_size(len(content))})"
    click.echo(
        f"{written}; it contains names and addresses, so read it before you share it", err=True
    )
    return True


def _print(found: "Examination") -> None:
    from dfs.cli.monitoring.health_output import colored, print_checks, verdict_line

    for check in found.local:
        status = f"{check.status:8}"
        if check.severity is not None:
            status = colored(status, check.severity)
        click.echo(f"{status} {check.name:11} {printable(check.summary)}")
        for line in filter(None, (*check.details, check.remedy and f"-> {check.remedy}")):
            click.echo(f"{'':20} {printable(line)}")
    if found.report is not None:
        click.echo(f"\ncluster {verdict_line(found.report)}")
        print_checks(found.report.checks)
