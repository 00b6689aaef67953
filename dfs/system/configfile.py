"""Reads `dfs.toml`, which sets default options for the daemons and mounts of a machine.

The file is next to `cluster.json` and `map`.  `DFS_CONFIG` names another file, or none if it is
empty.  A specific table overrides the general one:

    [daemon]                    both daemons of all nodes on the machine
    [metadata], [chunkserver]   one of the daemons
    [mount]                     all mounts
    [volume.NAME]               the mounts of one volume

Options are named like their flags, without the leading dashes.  The command line and the
environment override the file.  `dfs.daemon.arguments` and `dfs.cli.volumes.mount_config` validate
the values; this module parses the file and finds the line numbers for error messages.
"""

import difflib
import os
import re
import stat
import sys
import tomllib
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from dfs.errors import ConfigError
from dfs.system import inputs
from dfs.system.usertext import read_text
from dfs.system.vfs import pathcheck
from dfs.system.vfs.foreign_files import is_foreign

FILE = "dfs.toml"
VARIABLE = "DFS_CONFIG"
DAEMON, MOUNT, VOLUME = "daemon", "mount", "volume"
TABLES = (DAEMON, "metadata", "chunkserver", MOUNT, VOLUME)
SHOWN = 60  # characters of a value in a message

# A check translates a value into a command line flag, or raises `ConfigError`.
Check = Callable[[object], str]

_TABLE = re.compile(r"\s*\[([^\[\]]+)\]\s*(#.*)?$")
_KEY = re.compile(r"""\s*("[^"]+"|'[^']+'|[\w-]+)\s*=""")
_DEEP_KEY = re.compile(rf"""(?:\.[ \t]*(?:[\w-]+|"[^"\n]*"|'[^'\n]*')[ \t]*){{{inputs.DEPTH}}}""")


class ConfigFile:
    """A parsed configuration file."""

    def __init__(self, path: Path, text: str) -> None:
        """Raises `ConfigError` if the text is not valid TOML."""
        self.path = path
        self.content = _parse(path, text)
        # Line numbers by (table, key). The key "" stands for the table's header, and the table ""
        # for the part of the file before the first header.
        self._lines: dict[tuple[str, str], int] = {}
        table = ""
        for number, line in enumerate(text.splitlines(), 1):
            if found := _TABLE.match(line):
                table = _plain(found[1].strip())
                self._lines.setdefault((table, ""), number)
            elif found := _KEY.match(line):
                self._lines.setdefault((table, _plain(found[1])), number)

    def table(self, name: str, volume: str = "") -> dict[str, object]:
        """Return the options of a table, or of its subtable for `volume`."""
        table = self.content.get(name, {})
        return dict(table.get(volume, {}) if volume else table)

    def location(self, table: str, key: str = "") -> str:
        """Return `FILE, line N: [table] key`, without the line if it cannot be determined."""
        line = self._lines.get((table, key)) or self._lines.get((table, ""))
        at = f"{self.path}, line {line}" if line else str(self.path)
        return f"{at}: " + (f"[{table}] {key}" if table and key else key or f"[{table}]")

    def table_problems(self) -> list[str]:
        """Return an error message for each unknown or malformed table."""
        problems = []
        for name, value in self.content.items():
            if name not in TABLES:
                what = "table" if isinstance(value, dict) else "option outside of a table"
                where = self.location(name) if isinstance(value, dict) else self.location("", name)
                problems.append(f"{where}: unknown {what}{suggestion(name, TABLES)}")
            elif not isinstance(value, dict):
                problems.append(
                    f"{self.location('', name)} is a table: write [{name}] above its options"
                )
            elif name == VOLUME:
                problems += [
                    f"{self.location(VOLUME, volume)}: write [volume.NAME] above the options of a"
                    " volume"
                    for volume, options in value.items()
                    if not isinstance(options, dict)
                ]
        return problems

    def as_arguments(
        self, table: str, known: Mapping[str, Check], volume: str = ""
    ) -> tuple[dict[str, str], list[str]]:
        """Translate a table into command line flags; returns them by option, and the errors."""
        title = f"{table}.{volume}" if volume else table
        flags: dict[str, str] = {}
        problems = []
        for key, value in self.table(table, volume).items():
            where = self.location(title, key)
            if key not in known:
                problems.append(f"{where}: there is no such option{suggestion(key, known)}")
                continue
            try:
                flags[key] = known[key](value)
            except ConfigError as e:
                problems.append(f"{where}: {e}")
        return flags, problems


def _parse(path: Path, text: str) -> dict[str, Any]:
    if _DEEP_KEY.search(text):  # The parser needs quadratic time and memory for the parts of a key.
        raise inputs.too_deep(path)
    try:
        content = tomllib.loads(text)
        repr(content)  # A hexadecimal number can be too long to become a flag or a message.
    except tomllib.TOMLDecodeError as e:
        raise ConfigError(f"{path} cannot be parsed: {e}") from None
    except RecursionError:
        raise inputs.too_deep(path) from None
    except ValueError:
        digits = sys.get_int_max_str_digits()
        raise ConfigError(f"{path} has a number of more than {digits} digits: correct it") from None
    return content


def read(path: Path) -> ConfigFile:
    """Read a file that must exist; raises `ConfigError`."""
    try:
        return ConfigFile(path, read_text(path))
    except OSError as e:
        raise ConfigError(f"cannot read {path}: {e.strerror}") from e


def find(beside: Path | None, named: str | None = None) -> ConfigFile | None:
    """Read the file `named`, or else that of `DFS_CONFIG`, or else the one `beside` a path.

    Returns None if there is no file.  Raises `ConfigError` if its tables are invalid.
    """
    if (path := locate(beside, named)) is None:
        return None
    file = read(path)
    raise_problems(file.table_problems())
    return file


def locate(beside: Path | None, named: str | None = None) -> Path | None:
    """Return the path of the file that `find` reads, or None."""
    chosen = os.environ.get(VARIABLE) if named is None else named
    if chosen is not None:
        return Path(chosen) if chosen else None
    if beside is None or not pathcheck.exists(path := beside.parent / FILE):
        return None
    return None if _is_planted(path, beside) else path


def _is_planted(path: Path, beside: Path) -> bool:
    """Whether a third user has created the file in a shared directory, such as /tmp."""
    directory = path.parent.stat()
    if not directory.st_mode & stat.S_IWOTH:
        return False
    owners = [directory.st_uid, *([beside.stat().st_uid] if pathcheck.exists(beside) else [])]
    return is_foreign(path, also_trusted=owners)


def raise_problems(problems: list[str]) -> None:
    """Raise one `ConfigError` for all the messages, if there are any."""
    if problems:
        raise ConfigError("; ".join(problems))


def suggestion(word: str, known: Iterable[str]) -> str:
    """Return the end of an error message: the closest known name, or else all of them."""
    names = sorted(known)
    plain = word.lower().replace("_", "-")
    found = difflib.get_close_matches(plain, names, 1, 0.6)
    return f"; did you mean {found[0]}?" if found else f"; the choices are {', '.join(names)}"


# ------------------------------------------------------------------------------- kinds of values


def switch(name: str) -> Check:
    """Return the check for a boolean option."""

    def check(value: object) -> str:
        if not isinstance(value, bool):
            raise ConfigError(f"must be true or false, not {format_value(value)}")
        return f"--{name}" if value else f"--no-{name}"

    return check


def text(name: str, validate: Callable[[str], object], *, many: str = "") -> Check:
    """Return the check for a string or number; with the separator `many`, also for a list."""

    def check(value: object) -> str:
        parts = value if many and isinstance(value, list) else [value]
        for part in parts:
            if isinstance(part, bool) or not isinstance(part, str | int):
                kinds = "a string or a list of strings" if many else "text"
                raise ConfigError(f"must be {kinds}, not {format_value(value)}")
        joined = many.join(map(str, parts))
        validate(joined)
        return f"--{name}={joined}"

    return check


def one_of(*choices: str) -> Callable[[str], object]:
    """Return a validator that accepts only `choices`."""

    def validate(text: str) -> None:
        if text not in choices:
            raise ConfigError(
                f"{format_value(text)} is not a valid value{suggestion(text, choices)}"
            )

    return validate


def check_absolute_path(text: str) -> None:
    """Refuse a relative path, because the file's readers have different working directories."""
    if not text.startswith("/"):
        raise ConfigError(f"must be an absolute path, not {format_value(text)}")


def format_value(value: object) -> str:
    """Format a value for an error message, roughly as TOML writes it."""
    shown = str(value).lower() if isinstance(value, bool) else repr(value)
    return shown if len(shown) <= SHOWN else f"{shown[:SHOWN]}..."


def _plain(name: str) -> str:
    """Remove the quotes from the name of a table or key."""
    return re.sub(r"""["']""", "", name)
