"""Takes the variables of backups from a directory, such as a mounted Kubernetes Secret.

A container's environment is fixed when it starts, whereas kubelet keeps a mounted Secret current.
"""

import os
import time
from collections.abc import Callable
from pathlib import Path

from dfs.errors import ConfigError
from dfs.system import inputs, usertext
from dfs.system.vfs import pathcheck

DIRECTORY = "DFS_BACKUP_ENV_DIR"
_CURRENT = "..data"  # kubelet's link to the current version of all files


def load_variables() -> None:
    """Set a variable for each file in the directory, unless it is set. Raises `ConfigError`.

    Only the first call has an effect, so a process never combines the keys of two versions.
    """
    if not (directory := usertext.variable(DIRECTORY)):
        return
    try:
        for name, value in _read_one_version(Path(directory)).items():
            os.environ.setdefault(name, value)
    except (OSError, ValueError) as e:
        raise ConfigError(
            f"the variables in {directory} cannot be used ({e}): set {DIRECTORY} to a directory"
            " with one readable text file for each variable"
        ) from e
    del os.environ[DIRECTORY]
    time.tzset()


def watch_variables() -> Callable[[], bool]:
    """Return a function that tells whether the directory has changed. Call it before any load."""
    if not (directory := usertext.variable(DIRECTORY)):
        return lambda: False
    link = Path(directory) / _CURRENT
    first = link.resolve()
    return lambda: link.resolve() != first


def _read_one_version(directory: Path) -> dict[str, str]:
    link = directory / _CURRENT
    while True:
        version = link.resolve()
        try:
            found = _read_files(version if pathcheck.is_symlink(link) else directory)
        except FileNotFoundError:
            if link.resolve() == version:
                raise
            continue  # Kubelet has replaced that version, and deleted it.
        if link.resolve() == version:
            return found


def _read_files(directory: Path) -> dict[str, str]:
    files = (file for file in directory.iterdir() if file.name.isidentifier())
    return {file.name: usertext.trim(usertext.read_text(file, inputs.SETTING)) for file in files}
