"""Regenerates the reference pages that are made from the code: python tests/manual/generate.py"""

import sys
from pathlib import Path

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parents[1])

from manual.pages import ROOT
from manual.reference import (
    commands,
    configuration,
    health_checks,
    metrics,
    python_api,
    volume_settings,
)

from dfs.wire import catalogue

NOTICE = "<!-- Generated from the code. Do not edit; run: python tests/manual/generate.py -->"
GENERATORS = {
    "docs/reference/cli.md": commands.sections,
    "docs/reference/configuration.md": configuration.sections,
    "docs/reference/metrics.md": metrics.sections,
    "docs/reference/python-api.md": python_api.sections,
    "docs/reference/python-lower-level.md": python_api.lower_level_sections,
    "docs/reference/rpc.md": lambda: [catalogue.page()],
    "docs/reference/volume-settings.md": volume_settings.sections,
    "docs/reference/health.md": health_checks.sections,
    "docs/troubleshooting.md": health_checks.links,
}


def generate(page):
    """The text that a page should have. What precedes the notice is written by hand."""
    before = (ROOT / page).read_text().rpartition(NOTICE)[0]
    return (
        before
        + "\n\n".join(part.strip("\n") for part in (NOTICE, *GENERATORS[page]()) if part)
        + "\n"
    )


if __name__ == "__main__":
    for page in GENERATORS:
        (ROOT / page).write_text(generate(page))
