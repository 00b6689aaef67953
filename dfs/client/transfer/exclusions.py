"""Patterns in the syntax of gitignore that leave files out of a copy."""

import codecs
import os
import re
import unicodedata
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from pathspec import GitIgnoreSpec

from dfs.client.transfer.pattern_mistakes import find_mistake
from dfs.errors import ConfigError, InvalidArgument
from dfs.system import usertext

MAX_LINES = 100_000  # of a file; each is compiled
MAX_LINE = 16 << 10  # bytes; the longest path with every character escaped has half of that

# A pattern of pathspec also matches everything below a match, which gives `!` the wrong meaning in
# a walk. With this mark after both pattern and path, it matches only the path itself.
_END = "\0"
# pathspec hands brackets to `re`, which reads them differently from git. So it gets a placeholder,
# which no file name can contain.
_PLACEHOLDER = "\ud800"
_BRACKETS = re.compile(r"\\.|\[([!^]?+)(\]?+(?:\[:\w*:\]|\\.|[^]])*+)\]", re.DOTALL)
_SPECIAL = re.compile(r"[*?\[\]\\!\s]|//")
_HASH_NAME = r"#[a-z]+/?"  # a comment, or a directory such as Synology's #recycle
_MEMBER = re.compile(r"\[:(\w*):\]|\\?(.)(?:-\\?(.))?", re.DOTALL)
_CLASSES = {
    "alnum": "0-9A-Za-z", "alpha": "A-Za-z", "blank": r" \t", "cntrl": r"\x01-\x1f\x7f",
    "digit": "0-9", "graph": "!-~", "lower": "a-z", "print": " -~", "punct": r"!-/:-@\[-`{-~",
    "space": r" \t-\r", "upper": "A-Z", "xdigit": "0-9A-Fa-f",
}  # fmt: skip


class _Matcher(NamedTuple):
    regex: re.Pattern[str]
    only_directories: bool
    ending: str  # of every path that it matches

    def matches(self, text: str, is_dir: bool) -> bool:
        return (is_dir or not self.only_directories) and bool(self.regex.search(text))


class _Rule(NamedTuple):
    exact: _Matcher
    as_seen: _Matcher  # for the path as a reader sees it
    excludes: bool


class ExcludePatterns:
    """A list of patterns, of which the last matching one decides.

    A pattern also matches what looks the same: it ignores the white space around it, invisible
    characters, the kind of a space, and whether an accent is a character of its own.
    """

    def __init__(self, lines: Iterable[str] = (), *, operands: Sequence[str] = ()) -> None:
        """See `add` for `lines`, and `find_mistake` for `operands`."""
        self._operands = operands
        self._rules: list[_Rule] = []
        # The positions in `_rules` by the endings of their patterns, so that a path meets few.
        self._by_ending: dict[str, list[int]] = {}
        self._ending_lengths: set[int] = set()
        self.add(lines)

    def add(self, lines: Iterable[str], file: str | None = None) -> None:
        """Raises `InvalidArgument` for a pattern that would not protect what its author meant."""
        for number, line in enumerate(lines, start=1):
            if not _trimmed(_as_seen(line)):
                continue
            try:
                rules = [_rule(each, self._operands) for each in _readings(line)]
            except InvalidArgument as e:
                if file is None:
                    raise
                raise InvalidArgument(f"{file}, line {number}: {e}") from e
            for rule in rules:
                for ending in {rule.exact.ending, rule.as_seen.ending}:
                    self._by_ending.setdefault(ending, []).append(len(self._rules))
                    self._ending_lengths.add(len(ending))
                self._rules.append(rule)

    def match(self, path: bytes, *, is_dir: bool) -> bool:
        """Whether a relative path is excluded, given that the directories above it are not."""
        text = os.fsdecode(path) + _END
        seen = _as_seen(text)
        endings = {each[-length:] for each in {text, seen} for length in self._ending_lengths}
        positions = [at for ending in endings for at in self._by_ending.get(ending, ())]
        for at in sorted(positions, reverse=True):
            rule = self._rules[at]
            if rule.exact.matches(text, is_dir):
                return rule.excludes
            is_different = seen != text or rule.as_seen is not rule.exact
            if is_different and rule.as_seen.matches(seen, is_dir):
                return rule.excludes
        return False


def pattern_lines(content: bytes, name: str) -> list[str]:
    """Split the content of the pattern file `name`. Raises `InvalidArgument` unless it is text."""
    if b"\0" not in content:  # COMPAT(0.3): A comment can be in any code page.
        content = re.sub(rb"(?<![^\r\n])#[^\r\n]*[\x80-\xff][^\r\n]*", b"#", content)
    try:
        text = usertext.decode(content, name)
    except ConfigError as e:
        raise InvalidArgument(str(e)) from e
    if "\0" in text:
        raise InvalidArgument(
            f"cannot read the patterns in {name!r}: save it as UTF-8, with one pattern per line"
        )
    if max(text.count("\n"), text.count("\r")) > MAX_LINES:
        raise InvalidArgument(
            f"{name} has more than {MAX_LINES:,} lines: use wildcards, or exclude whole directories"
        )
    lines = text.encode().splitlines()
    for number, line in enumerate(lines, start=1):
        if len(line) > MAX_LINE:
            raise InvalidArgument(
                f"{name}, line {number} has more than {MAX_LINE:,} bytes: write one pattern on it"
            )
    # Concatenated files have byte order marks on later lines too.
    return [os.fsdecode(line.removeprefix(codecs.BOM_UTF8)) for line in lines]


def _readings(line: str) -> list[str]:
    """Return the patterns for a line, whose author may have pasted a name without escaping it."""
    if line.startswith("#"):
        return ["\\" + line] if re.fullmatch(_HASH_NAME, line) else []
    if "[" in line and "\\" not in line and not line.startswith("!"):  # as in "Photos [2020]"
        return [line, line.replace("[", "[[]")]
    return [line]


def _rule(line: str, operands: Sequence[str]) -> _Rule:
    plain = _trimmed(_as_seen(line))
    excludes = not line.startswith("!")
    if plain.startswith("#"):  # an indented comment, which git takes for a name
        plain = "\\" + plain
    elif plain.startswith("!") and excludes:
        raise InvalidArgument(f"the pattern {line!r} is indented: put ! first")
    elif mistake := find_mistake(plain, operands):
        raise InvalidArgument(f"the pattern {line!r} {mistake}")
    as_seen = _matcher(plain, line)
    return _Rule(as_seen if plain == line else _matcher(line, line), as_seen, excludes)


def _as_seen(text: str) -> str:
    if text.isascii():
        return text
    replacements = {"Zs": " ", "Cf": ""}  # Unicode's categories of spaces and invisible characters
    visible = (replacements.get(unicodedata.category(char), char) for char in text)
    return unicodedata.normalize("NFC", "".join(visible))


def _trimmed(line: str) -> str:
    """Remove the white space around a pattern, except for an escaped space."""
    bare = line.strip()
    return bare + " " if bare.endswith("\\") and line.lstrip().startswith(bare + " ") else bare


def _matcher(pattern: str, line: str) -> _Matcher:
    _compile(pattern, line)
    trimmed = pattern if pattern.endswith("\\ ") else pattern.rstrip(" ")
    body = trimmed.removesuffix("/")
    if body.endswith("/**"):
        body += "/*"
    ending = _SPECIAL.split(body)[-1].lstrip("/") + _END
    return _Matcher(_compile(body + _END, line), trimmed.endswith("/"), ending)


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
