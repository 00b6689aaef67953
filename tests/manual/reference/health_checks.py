"""The sections on health checks at the end of docs/troubleshooting.md."""

import textwrap

from dfs.monitor.codes import CODES


def sections():
    for kind in CODES.values():
        guide = kind.guide and f" See the [guide]({kind.guide})."
        meaning = f"**{kind.severity.name}: {kind.summary}.** {kind.explanation}"
        yield f"### {kind.code}"
        for text in (meaning, kind.remedy + guide):
            yield textwrap.fill(text, 120, break_on_hyphens=False)
