"""Options of `dfs mount` that `dfs.toml` says: in [volume.NAME] for one volume, in [mount] for all.

What is said closer to the mount wins, and with it what it excludes: `dfs mount --read-only pgdata`
is no exclusive mount, whatever the file has for pgdata.
"""

import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from dfs.admin.mount_options import MOUNT_OPTIONS, excluded_by
from dfs.cli.context import cluster_file
from dfs.cli.location import LOCATION, is_location
from dfs.errors import ConfigError
from dfs.system.configfile import (
    MOUNT,
    VOLUME,
    ConfigFile,
    check_absolute_path,
    find,
    format_value,
    suggestion,
)

# Options that are variables elsewhere, as `dfs.client.encryption` knows them.
ENVIRONMENT = {"key-file": "DFS_KEY_FILE", "key-command": "DFS_KEY_COMMAND"}
_KEYED = f"{__name__}.keyed"  # in `click.Context.meta`


class ConfiguredCommand(click.Command):
    """`dfs mount`: what its call does not say is looked up before it runs."""

    def invoke(self, ctx: click.Context) -> Any:
        """See `click.Command`."""
        file = None
        if not ctx.params["upgrade"]:
            file = find(_cluster_file(ctx))
        if ctx.params["at"] and ctx.get_parameter_source("survive") is ParameterSource.ENVIRONMENT:
            ctx.params["survive"] = False
        if file is not None:
            volume = ctx.params["volume"]
            if is_location(volume):
                volume = LOCATION.convert(volume, None, None)[0]
            _fill(ctx, file, volume)
        return super().invoke(ctx)


def implies_encryption() -> bool:
    """Whether the file has a key for this very volume, and no option says what that means."""
    return bool(click.get_current_context().meta.get(_KEYED))


def _cluster_file(ctx: click.Context) -> Path | None:
    """None if there is none: the command says so, once its call makes sense."""
    try:
        return cluster_file(ctx.params["cluster_path"])
    except ConfigError:
        return None


def options_of(command: click.Command) -> dict[str, click.Parameter]:
    """What the file may say about a mount, without that of `ENVIRONMENT`."""
    params = {param.name: param for param in command.params}
    return {option.name: params[option.key] for option in MOUNT_OPTIONS if option.in_config}


def find_mistakes(file: ConfigFile, command: click.Command) -> list[str]:
    """What is wrong with what a file says about mounts."""
    wrong = []
    ctx = click.Context(command)
    volumes = file.table(VOLUME)
    for table, volume in ((MOUNT, ""), *((VOLUME, name) for name in volumes)):
        if isinstance(file.table(table, volume), dict):
            wrong += [problem for *_, problem in _read(ctx, file, table, volume) if problem]
    return wrong


def _fill(ctx: click.Context, file: ConfigFile, volume: str) -> None:
    """Give a call the options that it does not have; raises `ConfigError`."""
    given = {
        name for name in ctx.params if ctx.get_parameter_source(name) is ParameterSource.COMMANDLINE
    }
    environment: dict[str, str] = {}
    for table, of in ((VOLUME, volume), (MOUNT, "")):
        found = {}
        for name, value, problem in _read(ctx, file, table, of):
            if problem:
                raise ConfigError(problem)
            found[name] = value
        if table == VOLUME and found.keys() & ENVIRONMENT.values():
            ctx.meta[_KEYED] = "require_encryption" not in given | found.keys()
        excluded = excluded_by({name: ctx.params[name] for name in given})
        if "root_squash" in given and not ctx.params["root_squash"]:
            excluded.add("anon")
        for name, value in found.items():
            if name in ENVIRONMENT.values():
                environment.setdefault(name, value)
            elif name not in given | excluded:
                ctx.params[name] = value
        given |= found.keys() & ctx.params.keys()
    if not any(os.environ.get(name) for name in ENVIRONMENT.values()):
        os.environ.update(environment)


def _read(
    ctx: click.Context, file: ConfigFile, table: str, volume: str
) -> Iterator[tuple[str, Any, str]]:
    """(parameter or variable, value, what is wrong with it) of each option of a table."""
    known = options_of(ctx.command)
    title = f"{table}.{volume}" if volume else table
    for key, value in file.table(table, volume).items():
        where = file.location(title, key)
        option = known.get(key)
        try:
            if key in ENVIRONMENT:
                _judge_text(value, check_absolute_path if key == "key-file" else str)
                yield ENVIRONMENT[key], value, ""
            elif option is None:
                names = known.keys() | ENVIRONMENT.keys()
                yield key, None, f"{where}: there is no such option{suggestion(key, names)}"
            else:
                yield option.name or key, _convert(ctx, option, value), ""
        except ConfigError as e:
            yield key, None, f"{where}: {e}"


def _convert(ctx: click.Context, option: click.Parameter, value: Any) -> Any:
    """The value as the command line would give it; raises `ConfigError`."""
    if isinstance(option, click.Option) and option.is_flag:
        if not isinstance(value, bool):
            raise ConfigError(f"must be true or false, not {format_value(value)}")
        return value
    if option.multiple:
        value = value if isinstance(value, list) else [value]
    for part in value if option.multiple else [value]:
        _judge_text(part, str)
    try:
        return option.process_value(ctx, value)
    except click.BadParameter as e:
        raise ConfigError(e.message) from None


def _judge_text(value: Any, judge: Callable[[str], object]) -> None:
    if isinstance(value, bool) or not isinstance(value, str | int):
        raise ConfigError(f"must be text or a number, not {format_value(value)}")
    judge(str(value))
