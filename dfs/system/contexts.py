"""Finds the cluster file, for commands and programs alike, and stores named contexts.

A context is a symbolic link to a cluster file, and the link `.current` holds the name of the
current context. Links change atomically. Unlike a copy, a link duplicates no private key, and leads
to the credential and the `dfs.toml` that lie beside the cluster file.
"""

import os
import re
from pathlib import Path

from dfs.errors import AlreadyExists, ConfigError
from dfs.system.vfs import pathcheck
from dfs.system.vfs.foreign_files import is_foreign

LOCAL_FILES = (Path(".demo/cluster.json"), Path("cluster.json"))
# What commands read, run or write beside a cluster file.
COMPANIONS = (
    *("dfs.toml", "credential.pem", "credential.lenient", "authority.pem"),
    *("map", "run", "log"),
)
MACHINE_FILE = Path("/etc/dfs/cluster.json")  # written by `dfs.admin.machine`
CURRENT = ".current"
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")

ClusterChoice = str | os.PathLike[str] | None


def chosen_cluster(choice: ClusterChoice = None) -> Path | None:
    """Return the chosen cluster file, even if it is missing, or None if nothing selects one.

    The order is `choice`, DFS_CLUSTER, the current context, the working directory, and /etc/dfs. A
    choice is a file, a cluster directory or `@CONTEXT`. An unknown context raises `ConfigError`.
    """
    if given := os.fspath(choice or os.environ.get("DFS_CLUSTER", "")):
        if given.startswith("@") and not os.path.lexists(given):
            return context_file(given[1:])
        return Path(given, "cluster.json") if os.path.isdir(given) else Path(given)
    if name := current_context():
        return context_file(name)
    for path in LOCAL_FILES:
        if foreign_part(path) is None and pathcheck.exists(path):
            return path
    return MACHINE_FILE if pathcheck.exists(MACHINE_FILE) else None


def foreign_part(local_file: Path) -> Path | None:
    """Return the file of another user for which one of the `LOCAL_FILES` does not count."""
    directory = local_file.parent
    parts = [local_file, *(directory / name for name in COMPANIONS)]
    if directory.name:  # The working directory itself is the user's choice.
        parts.insert(0, directory)
    return next(filter(is_foreign, parts), None)


def passed_over(chosen: Path | None) -> str | None:
    """Say why a cluster in the working directory is not the default, which is `chosen`."""
    for path in filter(os.path.exists, LOCAL_FILES):
        if chosen and os.path.realpath(path) == os.path.realpath(chosen):
            break
        if foreign := foreign_part(path):
            return (
                f"{path} is ignored, because {foreign} belongs to another user: pass --cluster"
                f" {path} to use it"
            )
        if name := current_context():
            return (
                f"{path} is ignored, because the context {name} is selected: pass --cluster {path},"
                " or run `dfs context use --none`"
            )
    return None


def find_cluster(choice: ClusterChoice = None) -> Path:
    """Like `chosen_cluster`, but raise `ConfigError` if nothing selects a cluster."""
    if (path := chosen_cluster(choice)) is None:
        advice = "pass a cluster file, set DFS_CLUSTER, or run `dfs context use`"
        raise ConfigError(f"no cluster is chosen: {passed_over(None) or advice}")
    return path


def list_contexts() -> dict[str, Path]:
    """Return the cluster file of each context, sorted by name."""
    links = (path for path in sorted(_directory().glob("*")) if pathcheck.is_symlink(path))
    return {path.name: path.readlink() for path in links if _NAME.fullmatch(path.name)}


def context_file(name: str) -> Path:
    """Return the cluster file of a context. Raises `ConfigError` if there is no such context."""
    contexts = list_contexts()
    if name not in contexts:
        raise ConfigError(
            f"no context is named {name!r} (contexts: {', '.join(contexts) or 'none'}): create it"
            " with `dfs context add`"
        )
    return contexts[name]


def current_context() -> str | None:
    """Return the name of the current context. An inaccessible home directory has none."""
    link = _directory() / CURRENT
    return link.readlink().name if os.path.islink(link) else None


def add_context(name: str, file: Path, *, replace: bool = False) -> None:
    """Give a cluster file a name. Raises `ConfigError` or `AlreadyExists`."""
    if not _NAME.fullmatch(name):
        raise ConfigError(
            f"{name!r} is not a context name: use up to 63 letters, digits, dots, hyphens and"
            " underscores, starting with a letter or a digit"
        )
    file = file.absolute()
    if not replace and (old := list_contexts().get(name, file)) != file:
        raise AlreadyExists(f"context {name} already refers to {old}: --force replaces it")
    _link(name, file)


def use_context(name: str | None) -> None:
    """Make a context the current one, or none. Raises `ConfigError` for an unknown name."""
    if name is None:
        (_directory() / CURRENT).unlink(missing_ok=True)
    else:
        context_file(name)
        _link(CURRENT, Path(name))


def remove_context(name: str) -> None:
    """Remove a context, but not its cluster file. Raises `ConfigError` for an unknown name."""
    context_file(name)
    if current_context() == name:
        use_context(None)
    (_directory() / name).unlink()


def _directory() -> Path:
    config = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    return Path(os.environ.get("DFS_CONTEXT_DIR") or Path(config, "dfs/contexts"))


def _link(name: str, target: Path) -> None:
    directory = _directory()
    directory.mkdir(0o700, parents=True, exist_ok=True)
    temporary = directory / f".new-{os.getpid()}"
    temporary.unlink(missing_ok=True)
    temporary.symlink_to(target)
    temporary.replace(directory / name)
