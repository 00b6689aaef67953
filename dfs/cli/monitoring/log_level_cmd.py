"""`dfs node log-level` and `dfs client log-level`, which change running processes."""

from pathlib import Path

import click

from dfs.base.formatting import human_duration, printable
from dfs.cli.common.completion import node_names
from dfs.cli.common.invocation import (
    JsonObject,
    cluster_file,
    cluster_option,
    echo_json,
    json_option,
    json_result,
    run_async,
    warn,
)
from dfs.cli.common.spellings import AliasedOption
from dfs.cli.common.suggestions import directories
from dfs.cli.common.units import SecondsType
from dfs.system.log_level import CHOICES, DEFAULT, MAX_SECONDS

_LEVEL = click.Choice(CHOICES)
_FOR = click.option(
    "--for",
    "--expires",
    "seconds",
    cls=AliasedOption,
    type=SecondsType(click.FloatRange(1, MAX_SECONDS)),
    default="10m",
    help="How long the level lasts, at most 24h. [default: 10m]",
)


def _outcome(level: str, seconds: float) -> str:
    if level == DEFAULT:
        return "logs at its configured level"
    return f"logs at level {level} for {human_duration(seconds)}"


@click.command("log-level")
@click.argument("words", nargs=-1, required=True, metavar="[NODE] LEVEL", shell_complete=node_names)
@_FOR
@cluster_option
@json_option
def node_log_level(
    words: tuple[str, ...], seconds: float, cluster_path: str | None, as_json: bool
) -> None:
    """Change the log level of running daemons for a while.

    LEVEL is debug, info, warning or error. It applies to the daemons of NODE, or of every node, and
    to their worker processes. The configured level returns after --for, after a restart, or with
    the LEVEL `default`. The exit status is 1 if a daemon was not changed.

    \b
    Example:
      dfs node log-level node1 debug --for 10m
    """
    from dfs.admin.log_levels import set_daemon_log_level

    *nodes, level = words
    if len(nodes) > 1 or level not in CHOICES:
        raise click.UsageError(f"give at most one NODE, and then one of {', '.join(CHOICES)}")
    node = nodes[0] if nodes else None
    errors = run_async(set_daemon_log_level, cluster_file(cluster_path), node, level, seconds)
    daemons = []
    for (name, program), error in errors.items():
        daemons.append({"node": name, "role": program, "error": error})
        if error is not None:
            warn(f"{name} {program} was not changed: {error}")
        elif not as_json:
            click.echo(f"{name} {program} {_outcome(level, seconds)}")
    if as_json:
        echo_json({"level": level, "seconds": seconds, "daemons": daemons})
    click.get_current_context().exit(1 if any(errors.values()) else 0)


@click.command("log-level")
@json_result
# Not click.Path, whose stat call would hang on an unresponsive mount.
@click.argument("mountpoint", type=Path, shell_complete=directories)
@click.argument("level", type=_LEVEL, metavar="LEVEL")
@_FOR
def mount_log_level(mountpoint: Path, level: str, seconds: float) -> JsonObject:
    """Change the log level of a running mount for a while.

    Run the command on the machine of the mount, as root or as the user who mounted it. LEVEL is
    debug, info, warning or error. The configured level returns after --for, when a new process
    takes the mount over, or with the LEVEL `default`.

    \b
    Example:
      dfs client log-level /mnt/photos debug --for 10m
    """
    from dfs.admin.log_levels import set_mount_log_level

    path = set_mount_log_level(mountpoint, level, seconds)
    click.echo(f"the mount on {printable(str(path))} {_outcome(level, seconds)}")
    return {"mountpoint": str(path), "level": level, "seconds": seconds}
