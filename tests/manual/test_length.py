"""The guides stay short enough to be read to the end."""

import pytest
from manual.pages import ROOT


@pytest.mark.parametrize(
    ("patterns", "budget"),
    [(["README.md", "docs/*.md"], 48_000), (["docs/performance.md"], 1_500)],
    ids=["guides", "performance"],
)
def test_pages_stay_within_their_budget_of_words(patterns, budget):
    pages = [page for pattern in patterns for page in ROOT.glob(pattern)]
    words = sum(len(page.read_text().split()) for page in pages)
    assert 0 < words <= budget, "move special cases to `--help`, error messages or the reference"
