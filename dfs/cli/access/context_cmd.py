"""`dfs context`, which gives names to cluster files and selects the default one."""

import os

import click

from dfs.base.formatting import printable
from dfs.cli.common.invocation import (
    JsonObject,
    cluster_file,
    echo_json,
    json_option,
    json_result,
    say,
    warn,
)
from dfs.cli.common.spellings import CommandGroup
from dfs.cli.common.suggestions import files
from dfs.system import contexts


def _names(_ctx: click.Context, _param: click.Parameter, start: str) -> list[str]:
    return [name for name in contexts.list_contexts() if name.startswith(start)]


@click.group(cls=CommandGroup)
def context() -> None:
    """Name the clusters that you use, and select the default one.

    A context is a name for a cluster file or a credential file. Commands and Python programs use
    the current context unless --cluster or DFS_CLUSTER selects a cluster.
    `--cluster @NAME` selects a context for one command.

    \b
    Example:
      dfs context add work ~/alice.dfs
      dfs context use work
    """


@context.command()
@click.argument("name")
@click.argument("file", metavar="FILE|DIR", shell_complete=files)
@click.option("-f", "--force", is_flag=True, help="Replace an existing context of this name.")
@json_result
def add(name: str, file: str, force: bool) -> JsonObject:
    """Give a cluster file or a credential file a name.

    The context refers to the file, which must stay where it is.
    """
    from dfs.client.connect import ClusterRef

    path = cluster_file(file).absolute()
    ClusterRef.load(path)
    contexts.add_context(name, path, replace=force)
    say(f"added context {name}: select it with `dfs context use {name}` or `--cluster @{name}`")
    return {"name": name, "file": str(path)}


@context.command()
@click.argument("name", required=False, shell_complete=_names)
@click.option("--none", is_flag=True, help="Have no current context.")
@json_result
def use(name: str | None, none: bool) -> JsonObject:
    """Select the current context."""
    if none == (name is not None):
        raise click.UsageError("give either NAME or --none")
    contexts.use_context(name)
    say(f"the current context is {name}" if name else "there is no current context")
    _warn_if_overridden()
    return {"name": name}


@context.command("list")
@json_option
def list_(as_json: bool) -> None:
    """List the contexts. An asterisk marks the current one."""
    found = contexts.list_contexts()
    current = contexts.current_context()
    if as_json:
        echo_json([{"name": n, "file": str(f), "current": n == current} for n, f in found.items()])
        return
    if not found:
        say("there are no contexts: create one with `dfs context add`")
    width = max(map(len, found), default=0)
    for name, file in found.items():
        note = "" if os.access(file, os.R_OK) else " (missing or unreadable)"
        say(f"{'*' if name == current else ' '} {name:{width}}  {printable(str(file))}{note}")
    _warn_if_overridden()


@context.command()
@click.argument("name", shell_complete=_names)
@json_result
def remove(name: str) -> JsonObject:
    """Remove a context. Its file is kept."""
    contexts.remove_context(name)
    say(f"removed context {name}")
    return {"name": name}


def _warn_if_overridden() -> None:
    if contexts.current_context() and os.environ.get("DFS_CLUSTER"):
        warn("DFS_CLUSTER is set, and takes precedence over the current context")
