"""Recognizes lines of an exclude list that are valid patterns, but not what their author meant."""

import re
from collections.abc import Sequence

_ESCAPE = re.compile(r"\[[^]]+\]|\\(.)", re.DOTALL)  # Brackets have escapes of their own.
_LITERAL = "or put the character in brackets if it is part of the name"
_FORMS = [
    (
        r"^[-+] |^[-+][/!sr]+ |^(?:exclude|include|protect) [*/]|^P \S",
        "is an rsync filter rule: write NAME to exclude, !NAME to include, or a leading backslash"
        " if the sign is part of the name",
    ),
    (r"^--(?:in|ex)clude[= ]", "is an option: write only the pattern"),
    (r"/\*\*\*$", "is rsync's form for a tree: write NAME/"),
    (r"^\.\.?/", "never matches: /NAME is a name at the top"),
    (r"//|/\.\.?(?:/|$)", "never matches: leave out empty names, . and .."),
    (
        r"^(?:[A-Za-z]:[/\\]|~/|\$\{?[A-Z_]+\}?/)",
        "is a path: /NAME is a name at the top of the source",
    ),
    (r"""^["'“„‘].*["'”“’]/?$""", f"is in quotes: remove them, {_LITERAL}"),  # noqa: RUF001 - real quotes
    (r"[^\\][ \t]#(?![0-9])", f"ends with a comment: give it a line of its own, {_LITERAL}"),
    (r"[,;]$|\t|/[,;]|\w[,;][ *]", f"has several columns: write one pattern per line, {_LITERAL}"),
    (r"(?<!\\)\{[^}]*,[^}]*\}", f"has alternatives in braces: write one per line, {_LITERAL}"),
    (r"^[•◦] \S", f"starts with a bullet: remove it, {_LITERAL}"),
]
_MISTAKES = [(re.compile(form), text) for form, text in _FORMS]


def find_mistake(line: str, operands: Sequence[str] = ()) -> str | None:
    """Return what is wrong with a line, as a predicate of "the pattern".

    `operands` are absolute names of the source and the target, with which no pattern may start.
    """
    pattern = line.removeprefix("!")
    for form, text in _MISTAKES:
        if form.search(pattern):
            return text
    for escape in _ESCAPE.finditer(pattern):
        follows_name = re.search(r"\w$", pattern[: escape.start()])
        special = "[]?{} " if follows_name else "[]?{} *#!+-$~"
        if escape[1] is not None and escape[1] not in special:
            return f"has a backslash: separate directories with /, {_LITERAL}"
    for operand in operands:
        top = operand.rstrip("/")
        if top and pattern.startswith(top + "/"):
            return f"starts with the path {operand}: write {pattern.removeprefix(top)}"
    return None
