"""Reads the commands and anchors out of the Markdown pages.

A `console` block is a transcript that the tests replay.  A line that starts with `$ ` is a command,
lines that start with `> ` continue it, and the other lines are the output to expect:

- The expected lines must appear in this order.  The real output may have more lines.
- Words must match.  Spacing, numbers and hexadecimal IDs may differ, and `...` matches any text.
- The command must exit with 0, unless its comment says `# exit status N`.
- A command whose comment starts with `# repeat` is run again until its output matches.

An HTML comment `<!-- setup: COMMANDS -->` prepares what the reader is assumed to have, such as a
running cluster.  An `sh` block holds commands that need other machines, systemd, Docker or
Kubernetes; only the command names and options of its `dfs` commands are checked.
"""

import re
import subprocess
import textwrap
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import unquote

ROOT = Path(__file__).resolve().parents[2]
BLOCK = re.compile(
    r"^ *```(?P<language>\w*)\n(?P<body>.*?)^ *```$|<!-- setup:(?P<setup>.*?)-->",
    re.MULTILINE | re.DOTALL,
)
NUMBER = re.compile(r"\b(?=[a-f]*\d)[0-9a-f]{6,}\b|\d+(?:[.,]\d+)*")


def all_pages():
    """Every Markdown page of the project, relative to its root."""
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "*.md"]
    listed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    return sorted(name for name in listed.stdout.splitlines() if (ROOT / name).exists())


@dataclass
class Step:
    """One command of a transcript."""

    command: str
    expected: list[str] = field(default_factory=list)

    @property
    def status(self):
        stated = re.search(r"#.*\bexit status (\d+)", self.command)
        return int(stated[1]) if stated else 0

    @property
    def repeats(self):
        return "# repeat" in self.command

    def missing(self, output):
        """The first expected line that `output` lacks, or None."""
        lines = iter(map(normalized, output.splitlines()))
        for wanted in self.expected:
            if wanted.strip() in ("", "..."):
                continue
            pattern = ".*".join(re.escape(normalized(part)) for part in wanted.split("..."))
            if not any(re.fullmatch(pattern, line) for line in lines):
                return wanted
        return None


def normalized(line):
    return " ".join(NUMBER.sub("0", line).split())


def blocks(text, *languages):
    """The bodies of the fenced blocks in these languages."""
    found = BLOCK.finditer(text)
    return [textwrap.dedent(block["body"]) for block in found if block["language"] in languages]


def transcript(body):
    """The steps of one `console` block."""
    steps = []
    for line in body.splitlines():
        if line.startswith("$ "):
            steps.append(Step(line[2:]))
        elif not steps:
            raise ValueError(f"a console block must start with a command, not with {line!r}")
        elif (line == ">" or line.startswith("> ")) and not steps[-1].expected:
            steps[-1].command += "\n" + line[2:]
        else:
            steps[-1].expected.append(line)
    return steps


def steps_of(text):
    """The setup commands and transcripts of a page, in order."""
    steps = []
    for block in BLOCK.finditer(text):
        if block["setup"]:
            lines = textwrap.dedent(block["setup"]).strip().splitlines()
            steps += [Step(line) for line in lines]
        elif block["language"] == "console":
            steps += transcript(textwrap.dedent(block["body"]))
    return steps


def anchors(text):
    """The explicit anchors of a page, and those that GitHub gives to its headings."""
    yield from re.findall(r'<a id="([^"]+)">', text)
    seen = Counter()
    for heading in re.findall(r"^#+ +(.*)$", BLOCK.sub("", text), re.MULTILINE):
        words = re.sub(r"\[(.*?)\]\(.*?\)", r"\1", heading).strip().lower()
        slug = re.sub(r"[^\w -]", "", words).replace(" ", "-")
        yield f"{slug}-{seen[slug]}" if seen[slug] else slug
        seen[slug] += 1


def exists(target, directory, page=None):
    """Whether the file and the anchor of a link exist."""
    path, _, anchor = unquote(target).partition("#")
    file = directory / path if path else page
    if not file.exists():
        return False
    return not anchor or file.suffix != ".md" or anchor in anchors(file.read_text())
