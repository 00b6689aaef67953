"""Finds the commands of the guest test in the manual."""

import re
import subprocess
import textwrap
from dataclasses import dataclass, field

from tests.manual.pages import BLOCK, ROOT, anchors, transcript


@dataclass(frozen=True)
class Quote:
    """The code block, `console` command or inline code of a section that is or contains `key`."""

    section: str  # a link, relative to docs/
    key: str
    substitutions: dict[str, str] = field(default_factory=dict)
    line: bool = False  # only the line with the key, where the lines of a block are alternatives

    def text(self, commit=None):
        """The code as the manual of `commit` has it, by default that of the work tree."""
        page, _, anchor = self.section.partition("#")
        pieces = list(_code(_section(_page(page, commit), anchor)))
        if self.line:
            pieces = [line for piece in pieces for line in piece.splitlines()]
        found = {self.key} & set(pieces) or {piece for piece in pieces if self.key in piece}
        if len(found) != 1:
            raise LookupError(f"{self.section} has {len(found)} pieces of code with {self.key!r}")
        text = found.pop()
        for example, actual in self.substitutions.items():
            if example not in text:
                raise LookupError(f"{self.section} has no {example!r} to replace in {text!r}")
            text = text.replace(example, actual)
        return text


def _page(name, commit):
    if commit is None:
        return (ROOT / "docs" / name).read_text()
    command = ["git", "show", f"{commit}:./{name}"]
    return subprocess.check_output(command, cwd=ROOT / "docs", text=True)


def _section(page, anchor):
    """The text between a heading and the next one of any level."""
    prose = BLOCK.sub(lambda block: " " * len(block[0]), page)
    starts = [heading.start() for heading in re.finditer(r"^#+ ", prose, re.MULTILINE)]
    for start, end in zip(starts, [*starts[1:], None], strict=True):
        if anchor in anchors(page[start:end]):
            return page[start:end]
    raise LookupError(f"the page {page.splitlines()[0]!r} has no section #{anchor}")


def _code(section):
    for block in BLOCK.finditer(section):
        body = textwrap.dedent(block["body"] or "").strip()
        if block["language"] == "console":
            yield from (step.command for step in transcript(body))
        else:
            yield body
    for span in re.findall(r"`([^`]+)`", BLOCK.sub("", section)):
        yield " ".join(span.split())
