"""The manual and the notes beside the code stay short enough to be read to the end."""

import pytest
from manual.generate import GENERATORS
from manual.pages import ROOT, all_pages

CHANGELOG = "docs/changelog.md"  # It grows with each release, and nobody reads it to the end.
JSON_FIELDS = "docs/reference/json.md"  # It grows with the commands, so it has its own budget.


def words_in(pages):
    return sum(len(page.read_text().split()) for page in pages)


@pytest.mark.parametrize(
    ("patterns", "budget"),
    [
        (["README.md", "docs/*.md"], 46_000),
        (["docs/performance.md"], 1_500),
        ([JSON_FIELDS], 4_400),
    ],
    ids=["guides", "performance", "json"],
)
def test_pages_stay_within_their_budget_of_words(patterns, budget):
    pages = {page for pattern in patterns for page in ROOT.glob(pattern)}
    words = words_in(pages - {ROOT / CHANGELOG})
    assert 0 < words <= budget, "delete what `--help`, error messages or the reference repeat"


def test_the_written_reference_stays_within_its_budget_of_words():
    reference = {page for page in all_pages() if page.startswith("docs/reference/")}
    words = words_in(ROOT / page for page in reference - GENERATORS.keys() - {JSON_FIELDS})
    assert 0 < words <= 28_000, "explain internals in the docstring of their module"


def test_the_notes_beside_the_code_stay_within_their_budget_of_words():
    folders = ("dfs/", "metadata/", "chunkserver/", "fuse/", "tests/", "deploy/")
    words = words_in(ROOT / page for page in all_pages() if page.startswith(folders))
    assert 0 < words <= 45_000, "explain a single module in its docstring, and only there"
