"""Conflict policies, which say by path pattern what becomes of two concurrent versions."""

import os
from collections import Counter
from collections.abc import Iterable
from fnmatch import fnmatchcase
from io import BytesIO
from typing import NamedTuple

from dfs.errors import InvalidArgument

BOTH, NEWEST, UNION = ACTIONS = "both", "newest", "union"
MAX_RULES, MAX_POLICY_BYTES = 32, 2048
MAX_UNION = 16 << 20  # bytes of a version whose lines are united


class ConflictPolicy(NamedTuple):
    """Rules of the form (pattern, action). Sites adopt the policy with the latest `stamp`."""

    stamp: int = 0
    rules: tuple[tuple[str, str], ...] = ()

    def action_for(self, path: bytes) -> str:
        """The action of the first rule that matches an absolute path.

        A pattern without a slash matches the file's name, and any other matches the whole path.
        """
        text = os.fsdecode(path)
        for pattern, action in self.rules:
            subject = text[1:] if "/" in pattern else text.rpartition("/")[2]
            if fnmatchcase(subject, pattern.lstrip("/") + "*" * pattern.endswith("/")):
                return action
        return BOTH


def parse_rules(texts: Iterable[str]) -> tuple[tuple[str, str], ...]:
    """Parse rules of the form PATTERN=ACTION; raises `InvalidArgument`."""
    rules = []
    for text in texts:
        pattern, _, action = text.rpartition("=")
        if not pattern or action not in ACTIONS or not pattern.isprintable():
            raise InvalidArgument(
                f"{text!r} is not a conflict rule: write PATTERN=both, PATTERN=newest or"
                " PATTERN=union, such as '*.log=union'"
            )
        rules.append((pattern, action))
    if len(rules) > MAX_RULES or sum(len(p.encode()) for p, _ in rules) > MAX_POLICY_BYTES:
        raise InvalidArgument(
            f"a conflict policy has at most {MAX_RULES} rules and {MAX_POLICY_BYTES} bytes of"
            " patterns: use broader patterns"
        )
    return tuple(rules)


def unite_lines(older: bytes, newer: bytes) -> bytes:
    """The lines of `older`, followed by those that `newer` has more often.

    If one text has all lines of the other, it is the result. Sites therefore stop making new
    versions once they have the same lines, in whatever order.
    """
    first = _lines(older, newer)
    second = _lines(newer, older)
    unmatched = Counter(first)
    added = []
    for line in second:
        if unmatched[line]:
            unmatched[line] -= 1
        else:
            added.append(line)
    if not unmatched.total():
        return newer
    return b"".join(first + added) if added else older


def _lines(text: bytes, other: bytes) -> list[bytes]:
    """The terminated lines of a text. An unfinished one is left out if `other` continues it."""
    lines = BytesIO(text).readlines()
    if lines and not lines[-1].endswith(b"\n"):
        last = lines.pop()
        if other == text or not other.startswith(text):
            lines.append(last + b"\n")
    return lines
