"""Links between pages, and references to pages from other files, lead somewhere."""

import re
import subprocess

from manual.pages import BLOCK, ROOT, all_pages, exists

from dfs.monitor.health.codes import CODES

LINK = re.compile(r"\]\(([^)\s]+)(?: \"[^\"]*\")?\)|\b(?:src|href)=\"([^\"]+)\"")
CODE_SPAN = re.compile(r"`[^`\n]*`")
PAGE_PATH = re.compile(r"(?<![\w/:.*{}$-])(?:[\w.-]+/)*[\w-]+\.md\b(?:#[\w-]+)?")


def dead_links(page):
    prose = CODE_SPAN.sub("", BLOCK.sub("", page.read_text()))
    targets = (link or source for link, source in LINK.findall(prose))
    relative = (target for target in targets if not re.match(r"[a-z]+:", target))
    return [target for target in relative if not exists(target, page.parent, page)]


def dead_mentions(file):
    """Paths of pages that exist neither in docs/, nor next to the file, nor above it."""
    # Links are checked in the pages that contain them, and transcripts name the reader's files.
    text = LINK.sub("", BLOCK.sub("", file.read_text()))
    places = [ROOT / "docs", *(place for place in file.parents if place.is_relative_to(ROOT))]
    paths = PAGE_PATH.findall(text)
    return [path for path in paths if not any(exists(path, place) for place in places)]


def test_no_link_is_dead():
    dead = [f"{page}: {link}" for page in all_pages() for link in dead_links(ROOT / page)]
    assert not dead, "\n".join(dead)


def test_every_page_that_a_file_mentions_exists():
    command = ["git", "grep", "-lIF", ".md", "--", ":!tests/data", ":!tests/manual/test_links.py"]
    names = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    dead = [f"{name}: {path}" for name in names for path in dead_mentions(ROOT / name)]
    assert not dead, "\n".join(dead)


def test_the_index_lists_every_page_of_the_manual():
    listed = {f"docs/{link}" for link, _ in LINK.findall((ROOT / "docs/README.md").read_text())}
    assert {page for page in all_pages() if page.startswith("docs/")} - listed == {"docs/README.md"}


def test_the_anchors_in_released_alerts_and_health_checks_exist():
    targets = [f"troubleshooting.md#{code.lower()}" for code in CODES]
    targets.append("operations.md#replacing-a-failed-disk")
    assert [target for target in targets if not exists(target, ROOT / "docs")] == []


def test_the_checks_find_dead_targets(tmp_path):
    page = tmp_path / "page.md"
    page.write_text(
        "# The `dfs` command\n```sh\n# Comment\n```\n"
        "[a](#the-dfs-command) [b](page.md#comment) [`c`](gone.md) [d](https://example.com/x.md)\n"
        "See docs/gone.md.\n"
    )
    assert dead_links(page) == ["page.md#comment", "gone.md"]
    assert dead_mentions(page) == ["docs/gone.md"]
