"""`scenario_collect` with an erasure-coded volume, which an operator keeps converting.

The invariants are the same. For a stripe, C4 asks for k+1 fragments. Short chunks are coded too,
which keeps a run cheap.
"""

from contextlib import ExitStack
from typing import Any
from unittest.mock import patch

from dfs.base import ids
from dfs.base.ids import Scheme
from dfs.metadata.gc import cycle
from dfs.metadata.gc.refcounts import RefCounts
from dfs.testing.gc import scenario_collect

NAME = "collect_stripes"
SCHEME = Scheme(2, 2)  # on four machines, it can be written while one is down
MIN_STRIPE = 12_000  # bytes; some payloads are shorter
MUTANTS = {
    "not_expanded": "servers are asked to delete a stripe instead of its fragments",
    "unreferenced": "a reference to a stripe does not protect its fragments",
}
_REFERENCED = RefCounts.referenced


def _replicated_only(counts: RefCounts, kind: int, names: list[bytes]) -> set[bytes]:
    return _REFERENCED(counts, kind, [name for name in names if not ids.scheme_of(name)])


_PATCHES: dict[str, tuple[Any, str, Any]] = {
    "not_expanded": (cycle, "stored_ids", lambda chunk_id: [chunk_id]),
    "unreferenced": (RefCounts, "referenced", _replicated_only),
}


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    return trace(seed, mutant=mutant).violations


def trace(seed: int, *, mutant: str | None = None) -> scenario_collect.CollectTrace:
    """Run one seed and return its trace."""
    with patch.object(ids, "MIN_STRIPE", MIN_STRIPE), ExitStack() as stack:
        if mutant:
            stack.enter_context(patch.object(*_PATCHES[mutant]))
        return scenario_collect.trace(seed, scheme=SCHEME)
