"""Patterns in the syntax of gitignore that leave files out of a copy."""

import codecs
import os
import re
from collections.abc import Iterable
from typing import NamedTuple

from pathspec import GitIgnoreSpec

from dfs.errors import InvalidArgument

# A pattern of pathspec also matches everything below a match, which gives `!` the wrong meaning in
# a walk. With this mark after both pattern and path, it matches only the path itself.
_END = "\0"


class _Rule(NamedTuple):
    regex: re.Pattern[str]
    excludes: bool
    only_directories: bool


class ExcludePatterns:
    """A list of patterns, of which the last matching one decides."""

    def __init__(self, lines: Iterable[str] = ()) -> None:
        """Raises `InvalidArgument` for a pattern that cannot match, and so protects nothing."""
        self._rules = [_rule(line) for line in lines if line.strip() and not line.startswith("#")]

    def match(self, path: bytes, *, is_dir: bool) -> bool:
        """Whether a relative path is excluded, given that the directories above it are not."""
        text = os.fsdecode(path) + _END
        for rule in reversed(self._rules):
            if (is_dir or not rule.only_directories) and rule.regex.search(text):
                return rule.excludes
        return False


def pattern_lines(content: bytes, name: str) -> list[str]:
    """Split the content of the pattern file `name`. Raises `InvalidArgument` unless it is text."""
    message = f"cannot read the patterns in {name!r}: save it as UTF-8, with one pattern per line"
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        try:
            content = content.decode("utf-16").encode()
        except UnicodeError as e:
            raise InvalidArgument(message) from e
    if b"\0" in content:
        raise InvalidArgument(message)
    # Concatenated files have byte order marks on later lines too.
    return [os.fsdecode(line.removeprefix(codecs.BOM_UTF8)) for line in content.splitlines()]


def _rule(line: str) -> _Rule:
    if line.startswith(("- ", "+ ")):
        raise InvalidArgument(
            f"the pattern {line!r} is an rsync filter rule: write NAME to exclude, !NAME to"
            " include, or a leading backslash if the sign is part of the name"
        )
    if line.startswith(("./", "../")):
        raise InvalidArgument(f"the pattern {line!r} never matches: /NAME is a name at the top")
    _compile(line, line)
    trimmed = line if line.endswith("\\ ") else line.rstrip(" ")
    pattern = trimmed.removesuffix("/")
    if pattern.endswith("/**"):
        pattern += "/*"
    return _Rule(_compile(pattern + _END, line), not line.startswith("!"), trimmed.endswith("/"))


def _compile(pattern: str, line: str) -> re.Pattern[str]:
    message = f"{line!r} is not a valid pattern: escape special characters with a backslash"
    try:
        (parsed,) = GitIgnoreSpec.from_lines([pattern], backend="simple").patterns
    except (ValueError, re.error) as e:
        raise InvalidArgument(message) from e
    if parsed.regex is None:
        raise InvalidArgument(message)
    return re.compile(parsed.regex.pattern, re.DOTALL)  # names can have line breaks
