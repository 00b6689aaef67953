"""Every message that the manual quotes in a table is one that the product can print.

A table quotes messages if its first column is headed "Message".  Each code span in that column is
part of a message, in which `...` stands for a name or a number.
"""

import ast
import functools
import re

import pytest
from manual.pages import ROOT

PAGES = ["docs/troubleshooting.md", "docs/disaster-recovery.md"]
TABLE = re.compile(r"^\| Message \|.*\n\|[-|]+\n((?:\|.*\n)+)", re.MULTILINE)


def quoted(page):
    """The messages in the tables of a page."""
    rows = "".join(TABLE.findall(page)).splitlines()
    return [message for row in rows for message in re.findall(r"`([^`]+)`", row.split("|")[1])]


@functools.cache
def literals(source):
    """The strings of a module without its docstrings; `{}` replaces the fields of an f-string."""
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    found = []
    for node in nodes:
        if isinstance(node, ast.JoinedStr):
            parts = (p.value if isinstance(p, ast.Constant) else "{}" for p in node.values)
            found.append("".join(parts))
        elif isinstance(node, ast.Constant) and node not in docstrings:
            found.append(str(node.value))
    return found


def occurs(message, source):
    """Whether a string of the module contains the message."""
    if not all(word in source for word in re.findall(r"\w+", message)):
        return False  # parsing every module would take seconds
    pattern = re.compile(".*".join(map(re.escape, message.split("..."))))
    return any(map(pattern.search, literals(source)))


@pytest.fixture(scope="module")
def sources():
    packages = ("dfs", "metadata", "chunkserver", "fuse")
    files = {path.resolve() for package in packages for path in (ROOT / package).rglob("*.py")}
    return [p.read_text() for p in sorted(files) if not p.is_relative_to(ROOT / "dfs/testing")]


@pytest.mark.parametrize("page", PAGES)
def test_quoted_messages_are_in_the_source(page, sources):
    messages = quoted((ROOT / page).read_text())
    assert messages
    assert [m for m in messages if not any(occurs(m, source) for source in sources)] == []


def test_comments_and_docstrings_are_not_messages():
    source = '"""No disk."""\nraise E(f"chunk {x} is" " gone")  # no quorum\n'
    assert occurs("chunk ... is gone", source)
    assert not any(occurs(text, source) for text in ("No disk", "no quorum", "chunk ... is lost"))
