"""The guides and the notes beside the code stay short enough to be read to the end."""

import pytest
from manual.pages import ROOT, all_pages


@pytest.mark.parametrize(
    ("patterns", "budget"),
    [(["README.md", "docs/*.md"], 48_000), (["docs/performance.md"], 1_500)],
    ids=["guides", "performance"],
)
def test_pages_stay_within_their_budget_of_words(patterns, budget):
    pages = [page for pattern in patterns for page in ROOT.glob(pattern)]
    words = sum(len(page.read_text().split()) for page in pages)
    assert 0 < words <= budget, "move special cases to `--help`, error messages or the reference"


def test_the_notes_beside_the_code_stay_within_their_budget_of_words():
    folders = ("dfs/", "metadata/", "chunkserver/", "fuse/", "tests/", "deploy/")
    notes = [ROOT / page for page in all_pages() if page.startswith(folders)]
    words = sum(len(note.read_text().split()) for note in notes)
    assert 0 < words <= 45_000, "explain a single module in its docstring, and only there"
