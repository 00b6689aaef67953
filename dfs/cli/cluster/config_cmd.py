"""`dfs config`, which checks `dfs.toml` and prints its template."""

import os
from pathlib import Path

import click

from dfs.cli.common.invocation import cluster_file, cluster_option, echo_json, json_option
from dfs.cli.common.spellings import CommandGroup
from dfs.errors import ConfigError
from dfs.system.vfs import pathcheck


@click.group(cls=CommandGroup)
def config() -> None:
    """Check the configuration file dfs.toml, or print a template.

    The file holds options for daemons and mounts. docs/reference/configuration.md lists them.
    """


@config.command()
@cluster_option
@json_option
@click.argument("file", required=False, type=click.Path(path_type=Path, dir_okay=False))
def check(cluster_path: str | None, as_json: bool, file: Path | None) -> None:
    """Check a configuration file and print each error.

    Without FILE, the command checks the file that daemons and mounts on this machine use: the
    one that DFS_CONFIG names, or dfs.toml next to the cluster file. User names in the file are
    looked up on this machine. The exit status is 1 if there are errors.
    """
    path = file or _used(cluster_path)
    problems = config_problems(path)
    if as_json:
        echo_json({"file": str(path), "ok": not problems, "problems": problems})
    elif not problems:
        click.echo(f"{path} is good")
    if problems:
        raise ExceptionGroup("config", [ConfigError(text) for text in problems])


def config_problems(path: Path) -> list[str]:
    """Return a message for each error in a configuration file."""
    from dfs.cli.volumes.mount_cmd import mount
    from dfs.cli.volumes.mount_config import find_mistakes
    from dfs.daemon.arguments import options_of
    from dfs.daemon.datadir import PROGRAMS
    from dfs.system.configfile import DAEMON, read

    try:
        found = read(path)
    except ConfigError as e:
        return [str(e)]
    problems = found.table_problems()
    if not problems:
        for table in (DAEMON, *PROGRAMS.values()):
            problems += found.as_arguments(table, options_of(table))[1]
        problems += find_mistakes(found, mount)
    return problems


@config.command()
def example() -> None:
    """Print a dfs.toml with every option commented out.

    \b
    Example:
      dfs config example > /etc/dfs/dfs.toml
    """
    from dfs.admin.machine import template
    from dfs.system.configfile import FILE

    click.echo(template(FILE), nl=False)


def _used(cluster_path: str | None) -> Path:

    from dfs.system.configfile import FILE, VARIABLE

    if named := os.environ.get(VARIABLE):
        return Path(named)
    path = cluster_file(cluster_path).parent / FILE
    if not pathcheck.exists(path):
        raise ConfigError(f"there is no {path}: `dfs config example` prints one")
    return path
