"""`dfs.toml`: what daemons and mounts of a machine do unless they are told otherwise.

It lies beside `cluster.json` and `map`; `DFS_CONFIG` names another file, and "" none.  A table says
for whom its options are.  Of two that say something about the same option the special one counts:

    [daemon]                    for both daemons of all nodes here
    [metadata], [chunkserver]   for one of them
    [mount]                     for all mounts
    [volume.NAME]               for mounts of one volume

Options have the names of the command line, without dashes.  That, and the environment, win over
the file.  What an option may be is known where it is used: this module only reads, and says where.
"""

import difflib
import os
import re
import tomllib
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from dfs.errors import ConfigError
from dfs.system.usertext import read_text

FILE = "dfs.toml"
VARIABLE = "DFS_CONFIG"
DAEMON, MOUNT, VOLUME = "daemon", "mount", "volume"
TABLES = (DAEMON, "metadata", "chunkserver", MOUNT, VOLUME)
SHOWN = 60  # characters of a value in a message

Check = Callable[[Any], str]  # the word of a command line that says so; raises `ConfigError`

_TABLE = re.compile(r"\s*\[\s*([^\[\]]+?)\s*\]\s*(#.*)?$")
_KEY = re.compile(r"""\s*("[^"]+"|'[^']+'|[\w-]+)\s*=""")


class ConfigFile:
    """The content of one file."""

    def __init__(self, path: Path, text: str) -> None:
        """Raises `ConfigError` for what is no TOML, with the line."""
        self.path = path
        try:
            self.content = tomllib.loads(text)
        except tomllib.TOMLDecodeError as e:
            raise ConfigError(f"{path} cannot be parsed: {e}") from None
        self._lines: dict[tuple[str, str], int] = {}
        table = ""
        for number, line in enumerate(text.splitlines(), 1):
            if found := _TABLE.match(line):
                table = _plain(found[1])
                self._lines.setdefault((table, ""), number)
            elif found := _KEY.match(line):
                self._lines.setdefault((table, _plain(found[1])), number)

    def table(self, name: str, volume: str = "") -> dict[str, Any]:
        """The options of a table; of one volume, if that is named."""
        table = self.content.get(name, {})
        return dict(table.get(volume, {}) if volume else table)

    def location(self, table: str, key: str = "") -> str:
        """FILE, line N: [table] key; without the line, if the key is written in another way."""
        line = self._lines.get((table, key)) or self._lines.get((table, ""))
        at = f"{self.path}, line {line}" if line else str(self.path)
        return f"{at}: " + (f"[{table}] {key}" if table and key else key or f"[{table}]")

    def table_problems(self) -> list[str]:
        """What is wrong with the tables themselves, whatever their options may be."""
        wrong = []
        for name, value in self.content.items():
            if name not in TABLES:
                what = "table" if isinstance(value, dict) else "option outside of a table"
                where = self.location(name) if isinstance(value, dict) else self.location("", name)
                wrong.append(f"{where}: unknown {what}{suggestion(name, TABLES)}")
            elif not isinstance(value, dict):
                wrong.append(
                    f"{self.location('', name)} is a table: write [{name}] above its options"
                )
            elif name == VOLUME:
                wrong += [
                    f"{self.location(VOLUME, volume)}: write [volume.NAME] above the options of a"
                    " volume"
                    for volume, options in value.items()
                    if not isinstance(options, dict)
                ]
        return wrong

    def as_arguments(
        self, table: str, known: Mapping[str, Check], volume: str = ""
    ) -> tuple[dict[str, str], list[str]]:
        """(by option the word of a command line that says the same, what is wrong)."""
        title = f"{table}.{volume}" if volume else table
        words: dict[str, str] = {}
        wrong = []
        for key, value in self.table(table, volume).items():
            where = self.location(title, key)
            if key not in known:
                wrong.append(f"{where}: there is no such option{suggestion(key, known)}")
                continue
            try:
                words[key] = known[key](value)
            except ConfigError as e:
                wrong.append(f"{where}: {e}")
        return words, wrong


def read(path: Path) -> ConfigFile:
    """A file that must be there; raises `ConfigError`."""
    try:
        return ConfigFile(path, read_text(path))
    except OSError as e:
        raise ConfigError(f"cannot read {path}: {e.strerror}") from e


def find(beside: Path | None, named: str | None = None) -> ConfigFile | None:
    """The file `named`, or by `DFS_CONFIG`, or `beside` another one if it is there.

    Raises `ConfigError` if its tables are not what they should be.
    """
    chosen = os.environ.get(VARIABLE) if named is None else named
    if chosen is not None:
        file = read(Path(chosen)) if chosen else None
    else:
        path = None if beside is None else beside.parent / FILE
        file = read(path) if path is not None and path.exists() else None
    if file is not None:
        raise_problems(file.table_problems())
    return file


def raise_problems(wrong: list[str]) -> None:
    """Raise `ConfigError` if there is something wrong."""
    if wrong:
        raise ConfigError("; ".join(wrong))


def suggestion(word: str, known: Iterable[str]) -> str:
    """What may have been meant, to be added to a message; all that there is if nothing is near."""
    names = sorted(known)
    plain = word.lower().replace("_", "-")
    found = difflib.get_close_matches(plain, names, 1, 0.6)
    return f"; did you mean {found[0]}?" if found else f"; the choices are {', '.join(names)}"


# ------------------------------------------------------------------------------- kinds of values


def switch(name: str) -> Check:
    """true or false."""

    def check(value: Any) -> str:
        if not isinstance(value, bool):
            raise ConfigError(f"must be true or false, not {format_value(value)}")
        return f"--{name}" if value else f"--no-{name}"

    return check


def text(name: str, judge: Callable[[str], object], *, many: str = "") -> Check:
    """Text or a number that `judge` accepts; a list, if `many` says what joins its parts."""

    def check(value: Any) -> str:
        parts = value if many and isinstance(value, list) else [value]
        for part in parts:
            if isinstance(part, bool) or not isinstance(part, str | int):
                kinds = "a string or a list of strings" if many else "text"
                raise ConfigError(f"must be {kinds}, not {format_value(value)}")
        joined = many.join(map(str, parts))
        judge(joined)
        return f"--{name}={joined}"

    return check


def one_of(*choices: str) -> Callable[[str], object]:
    """A judge of text that knows all there is."""

    def judge(text: str) -> None:
        if text not in choices:
            raise ConfigError(
                f"{format_value(text)} is not a valid value{suggestion(text, choices)}"
            )

    return judge


def check_absolute_path(text: str) -> None:
    """A judge: whoever reads the file may work anywhere."""
    if not text.startswith("/"):
        raise ConfigError(f"must be an absolute path, not {format_value(text)}")


def format_value(value: Any) -> str:
    """A value as the file has it, more or less."""
    shown = str(value).lower() if isinstance(value, bool) else repr(value)
    return shown if len(shown) <= SHOWN else f"{shown[:SHOWN]}..."


def _plain(name: str) -> str:
    """A table's or key's name without the quotes that TOML allows."""
    return re.sub(r"""["']""", "", name)
