"""Patterns in the syntax of gitignore that leave files out of a copy."""

import codecs
import os
import re
from collections.abc import Iterable
from typing import NamedTuple

from pathspec import GitIgnoreSpec

from dfs.errors import ConfigError, InvalidArgument
from dfs.system import usertext

# A pattern of pathspec also matches everything below a match, which gives `!` the wrong meaning in
# a walk. With this mark after both pattern and path, it matches only the path itself.
_END = "\0"
# pathspec hands brackets to `re`, which reads them differently from git. So it gets a placeholder,
# which no file name can contain.
_PLACEHOLDER = "\ud800"
_BRACKETS = re.compile(r"\\.|\[([!^]?+)(\]?+(?:\[:\w*:\]|\\.|[^]])*+)\]", re.DOTALL)
_MEMBER = re.compile(r"\[:(\w*):\]|\\?(.)(?:-\\?(.))?", re.DOTALL)
_CLASSES = {
    "alnum": "0-9A-Za-z", "alpha": "A-Za-z", "blank": r" \t", "cntrl": r"\x01-\x1f\x7f",
    "digit": "0-9", "graph": "!-~", "lower": "a-z", "print": " -~", "punct": r"!-/:-@\[-`{-~",
    "space": r" \t-\r", "upper": "A-Z", "xdigit": "0-9A-Fa-f",
}  # fmt: skip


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
    if b"\0" not in content:  # COMPAT(0.3): A comment can be in any code page.
        content = re.sub(rb"(?<![^\r\n])#[^\r\n]*", b"#", content)
    try:
        text = usertext.decode(content, name)
    except ConfigError as e:
        raise InvalidArgument(str(e)) from e
    if "\0" in text:
        raise InvalidArgument(
            f"cannot read the patterns in {name!r}: save it as UTF-8, with one pattern per line"
        )
    # Concatenated files have byte order marks on later lines too.
    return [os.fsdecode(line.removeprefix(codecs.BOM_UTF8)) for line in text.encode().splitlines()]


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
    sets = []

    def set_aside(match: re.Match[str]) -> str:
        if match[2] is None:  # an escaped character
            return match[0]
        members = "".join(
            f"{re.escape(low)}-{re.escape(high or low)}" if low else _CLASSES[name]
            for name, low, high in _MEMBER.findall(match[2])
        )
        sets.append(f"(?!/)[{'^' if match[1] else ''}{members}]")
        return _PLACEHOLDER

    try:
        plain = _BRACKETS.sub(set_aside, pattern)
        (parsed,) = GitIgnoreSpec.from_lines([plain], backend="simple").patterns
        if parsed.regex is None:
            raise InvalidArgument(message)
        regex = re.sub(_PLACEHOLDER, lambda _: sets.pop(0), parsed.regex.pattern)
        return re.compile(regex, re.DOTALL)  # names can have line breaks
    except (KeyError, ValueError, re.error) as e:
        raise InvalidArgument(message) from e
