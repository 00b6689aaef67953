"""Applies the tables [volume.NAME] and [mount] of `dfs.toml` to `dfs mount`.

The command line overrides [volume.NAME], which overrides [mount]. An option also suppresses
conflicting options of lower precedence: `dfs mount --read-only pgdata` is not exclusive, even if
the file says so for pgdata.
"""

import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from dfs.cli.common.invocation import cluster_file
from dfs.cli.common.location import LOCATION, is_location
from dfs.errors import ConfigError
from dfs.mounts.mount_options import MOUNT_OPTIONS, excluded_by
from dfs.system.configfile import (
    MOUNT,
    VOLUME,
    ConfigFile,
    check_absolute_path,
    find,
    format_value,
    suggestion,
)

# Options that reach `dfs.client.encryption` as environment variables.
ENVIRONMENT = {"key-file": "DFS_KEY_FILE", "key-command": "DFS_KEY_COMMAND"}
_KEYED = f"{__name__}.keyed"  # in `click.Context.meta`


class ConfiguredCommand(click.Command):
    """A command that fills in its missing options from `dfs.toml` before it runs."""

    def invoke(self, ctx: click.Context) -> object:
        """See `click.Command`."""
        file = None
        if not ctx.params["upgrade"]:
            file = find(_cluster_file(ctx))
        if ctx.params["at"] and ctx.get_parameter_source("survive") is ParameterSource.ENVIRONMENT:
            ctx.params["survive"] = None
        if file is not None:
            volume = ctx.params["volume"]
            if is_location(volume):
                volume = LOCATION.convert(volume, None, None)[0]
            _fill(ctx, file, volume)
        return super().invoke(ctx)


def implies_encryption() -> bool:
    """Whether [volume.NAME] has a key, and `require-encryption` is not set explicitly."""
    return bool(click.get_current_context().meta.get(_KEYED))


def _cluster_file(ctx: click.Context) -> Path | None:
    """Return None if there is none, which the command reports after its usage errors."""
    try:
        return cluster_file(ctx.params["cluster_path"])
    except ConfigError:
        return None


def options_of(command: click.Command) -> dict[str, click.Parameter]:
    """Return the click parameters that the file may set, by name."""
    params = {param.name: param for param in command.params}
    return {option.name: params[option.key] for option in MOUNT_OPTIONS if option.in_config}


def find_mistakes(file: ConfigFile, command: click.Command) -> list[str]:
    """Return an error message for each invalid mount option in the file."""
    problems = []
    ctx = click.Context(command)
    volumes = file.table(VOLUME)
    for table, volume in ((MOUNT, ""), *((VOLUME, name) for name in volumes)):
        if isinstance(file.table(table, volume), dict):
            problems += [problem for *_, problem in _read(ctx, file, table, volume) if problem]
    return problems


def _fill(ctx: click.Context, file: ConfigFile, volume: str) -> None:
    """Add the file's options to the parameters of a call; raises `ConfigError`."""
    given = {
        name for name in ctx.params if ctx.get_parameter_source(name) is ParameterSource.COMMANDLINE
    }
    environment: dict[str, str] = {}
    for table, of in ((VOLUME, volume), (MOUNT, "")):
        found = _values(ctx, file, table, of)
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
    use_configured_key(environment)


def configured_options(cluster: Path, command: click.Command, volume: str) -> dict[str, Any]:
    """Return what the file sets for a volume, by parameter or variable; raises `ConfigError`."""
    file = find(cluster)
    ctx = click.Context(command)
    if file is None:
        return {}
    return _values(ctx, file, MOUNT, "") | _values(ctx, file, VOLUME, volume)


def use_configured_key(values: dict[str, str]) -> None:
    """Export the file's key options, unless the environment already selects a key."""
    if not any(os.environ.get(name) for name in ENVIRONMENT.values()):
        os.environ.update({name: values[name] for name in ENVIRONMENT.values() if name in values})


def _values(ctx: click.Context, file: ConfigFile, table: str, volume: str) -> dict[str, Any]:
    found = {}
    for name, value, problem in _read(ctx, file, table, volume):
        if problem:
            raise ConfigError(problem)
        found[name] = value
    return found


def _read(
    ctx: click.Context, file: ConfigFile, table: str, volume: str
) -> Iterator[tuple[str, object, str]]:
    """Yield (parameter or variable, value, error message) for each option of a table."""
    known = options_of(ctx.command)
    title = f"{table}.{volume}" if volume else table
    for key, value in file.table(table, volume).items():
        where = file.location(title, key)
        option = known.get(key)
        try:
            if key in ENVIRONMENT:
                _check_text(value, check_absolute_path if key == "key-file" else str)
                yield ENVIRONMENT[key], value, ""
            elif option is None:
                names = known.keys() | ENVIRONMENT.keys()
                yield key, None, f"{where}: there is no such option{suggestion(key, names)}"
            else:
                yield option.name or key, _convert(ctx, option, value), ""
        except ConfigError as e:
            yield key, None, f"{where}: {e}"


def _convert(ctx: click.Context, option: click.Parameter, value: object) -> object:
    """Convert a value as click would on the command line; raises `ConfigError`."""
    if isinstance(option, click.Option) and option.is_flag:
        if not isinstance(value, bool):
            raise ConfigError(f"must be true or false, not {format_value(value)}")
        return value
    parts = value if option.multiple and isinstance(value, list) else [value]
    for part in parts:
        _check_text(part, str)
    try:
        return option.process_value(ctx, parts if option.multiple else value)
    except click.BadParameter as e:
        raise ConfigError(e.message) from None


def _check_text(value: object, validate: Callable[[str], object]) -> None:
    if isinstance(value, bool) or not isinstance(value, str | int):
        raise ConfigError(f"must be text or a number, not {format_value(value)}")
    validate(str(value))
