"""The file with a timer's environment, in the form of systemd's `EnvironmentFile`.

It has one `NAME=value` on each line. Values may be secrets, so only its owner can read it.
"""

import os
import re
import shlex
from collections.abc import Callable
from pathlib import Path

from dfs.auth.credentials import VARIABLE as CREDENTIAL
from dfs.disk.sharedfile import replace_file
from dfs.errors import ConfigError
from dfs.system import usertext
from dfs.system.vfs import pathcheck

FOR_BUCKETS = re.compile(
    r"AWS_\w+|DFS_S3_INSTANCE_CREDENTIALS|SSL_CERT_(FILE|DIR)|(?i:(https?|no)_proxy)"
)
_ACCESS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "DFS_S3_INSTANCE_CREDENTIALS")


def read_variables(file: Path) -> dict[str, str]:
    """Return the variables of a file, which need not exist. Raises `OSError`, `ConfigError`."""
    found = {}
    for line in _text(file).splitlines():
        name, is_set, value = line.strip().partition("=")
        if is_set and name.isidentifier():
            try:
                found[name] = " ".join(shlex.split(value))
            except ValueError as e:
                raise ConfigError(f"{file} has an invalid value of {name}: {e}") from e
    return found


def save_variables(file: Path, *, for_bucket: bool, warn: Callable[[str], None]) -> None:
    """Add the variables of this process that a timer needs. Raises `OSError`, `ConfigError`.

    No stored value changes, because other policies may depend on it.
    """
    stored = read_variables(file)
    new = {name: v for name, v in os.environ.items() if for_bucket and FOR_BUCKETS.fullmatch(name)}
    if any(name in stored for name in _ACCESS):
        if other := sorted(n for n in new if n.startswith("AWS_") and new[n] != stored.get(n)):
            warn(
                f"the timer keeps its own {', '.join(other)}: edit {file} if its variables do not"
                " give access to this bucket"
            )
        new = {}
    if credential := usertext.variable(CREDENTIAL):
        new[CREDENTIAL] = str(Path(credential).absolute())
    lines = [f"{name}={shlex.quote(new[name])}" for name in sorted(new.keys() - stored.keys())]
    if lines or not pathcheck.exists(file):
        if pathcheck.exists(file):
            file.chmod(0o600)
        text = "".join(f"{line}\n" for line in [*_text(file).splitlines(), *lines])
        replace_file(file, text.encode(), secret=True)


def _text(file: Path) -> str:
    return usertext.read_text(file) if pathcheck.exists(file) else ""
