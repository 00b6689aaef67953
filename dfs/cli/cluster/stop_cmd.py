"""`dfs node ok-to-stop`."""

import click

from dfs.base.formatting import printable
from dfs.cli.common.completion import node_names
from dfs.cli.common.invocation import (
    cluster_file,
    cluster_option,
    echo_json,
    json_option,
    run_async,
)
from dfs.cli.display.progress_line import ProgressLine
from dfs.daemon.datadir import PROGRAMS


@click.command("ok-to-stop")
@cluster_option
@json_option
@click.option("--erase", is_flag=True, help="Ask whether their disks can be erased, too.")
@click.option(
    "--role", type=click.Choice(sorted(PROGRAMS.values())), help="Ask only about these daemons."
)
@click.argument("names", nargs=-1, required=True, metavar="NODE...", shell_complete=node_names)
@click.pass_context
def ok_to_stop(
    ctx: click.Context,
    cluster_path: str | None,
    as_json: bool,
    erase: bool,
    role: str | None,
    names: tuple[str, ...],
) -> None:
    """Check whether these nodes can be stopped together.

    NODE is a node with all its disks, a single disk, or a host. The command looks up where the data
    of all volumes, snapshots and history is now, and stops nothing. The exit status is 0 if
    everything stays readable and writable. It is 1 if not, or if that cannot be determined.

    \b
    Examples:
      dfs node ok-to-stop node2 && dfs cluster down node2
      dfs node ok-to-stop --erase node1-disk2
    """
    from dfs.admin.nodes import reach
    from dfs.monitor.stopping import StopObjection, objections

    async def work() -> list[StopObjection]:
        only = next((its for its, program in PROGRAMS.items() if program == role), None)
        async with reach(cluster_file(cluster_path)) as cluster:
            return await objections(cluster, names, role=only, erase=erase)

    with ProgressLine(f"checking what depends on {', '.join(names)}"):
        found = run_async(work)
    if as_json:
        reasons = [objection._asdict() for objection in found]
        echo_json({"ok": not found, "nodes": names, "erase": erase, "objections": reasons})
    else:
        verb = "erase" if erase else "stop"
        click.echo(f"{'NOT ok' if found else 'ok'} to {verb} {', '.join(names)}")
        for _, subject, text in found:
            click.echo(printable(f"  {subject}: {text}"))
    ctx.exit(1 if found else 0)
