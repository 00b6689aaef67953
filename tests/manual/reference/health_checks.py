"""docs/reference/health.md, and the links to it at the end of docs/troubleshooting.md."""

import textwrap

from dfs.monitor.health.codes import CODES

INTRODUCTION = """
# Health checks

[`dfs health`](../monitoring.md#health-checks) reports these codes. `dfs health explain CODE` prints the same text without
this manual.
"""


def links():
    """COMPAT(0.3): its alert rules link to an anchor for each code on the troubleshooting page."""
    link = '<a id="{0}"></a>[{1}](reference/health.md#{0})'
    yield ",\n".join(link.format(code.lower(), code) for code in sorted(CODES))


def sections():
    yield INTRODUCTION
    for kind in CODES.values():
        guide = kind.guide and f" See the [guide](../{kind.guide})."
        meaning = f"**{kind.severity.name}: {kind.summary}.** {kind.explanation}"
        yield f"## {kind.code}"
        for text in (meaning, kind.remedy + guide):
            yield textwrap.fill(text, 120, break_on_hyphens=False)
