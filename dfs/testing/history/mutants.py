"""Deliberate bugs for `scenario_year.py`. The first three are the behaviour of release 0.5."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager

from dfs.metadata.gc import history, history_space
from dfs.metadata.gc.disk_survey import DiskOutlook
from dfs.testing.simulator.wrapping import Wrapper, wrapped
from dfs.volume.retention import ThinnedPeriod, Tier

DESCRIPTIONS = {
    "aged_from_start": "a restore point ages from the beginning of its state",
    "no_budget": "a volume's history has no budget",
    "no_margin": "history gives way only 15 minutes after a disk has reached its first level",
    "quota_only": "the default budget ignores the size of a volume's states",
    "no_minimum": "the minimum protects no restore point",
    "silent": "the collector does not report that a history falls short of its policy",
    "no_anchors": "history has no anchors, as in release 0.6",
}


def _aged_from_start(
    _real: object, times: Sequence[int], now: int, tiers: Sequence[Tier]
) -> list[int]:
    firsts: dict[tuple[Tier, int], int] = {}
    for tier in tiers:
        for index, time in enumerate(times):
            if now - time <= tier.span:
                firsts.setdefault((tier, time // tier.step), index)
    return sorted({*range(len(times))} - {*firsts.values()})


def _no_margin(real: Callable[..., DiskOutlook], *args: object) -> DiskOutlook:
    return real(*args)._replace(lasting_margin=0, margin=0, has_grown=False)


_WRAPPERS: dict[str, list[Wrapper]] = {
    "aged_from_start": [(history, "surplus", _aged_from_start)],
    "no_budget": [(history_space, "budget_of", lambda *_: 0)],
    "no_margin": [(DiskOutlook, "of", _no_margin)],
    "quota_only": [(history_space, "auto_budget", lambda real, quota, *_: real(quota, 0))],
    "no_minimum": [(history_space, "protected_states", lambda *_: ())],
    "silent": [(ThinnedPeriod, "complete_since", lambda *_: 0)],
    "no_anchors": [(history_space, "anchor_indexes", lambda *_: [])],
}


def applied(mutant: str | None) -> AbstractContextManager[None]:
    """Apply a mutant inside the block."""
    return wrapped(_WRAPPERS[mutant] if mutant else ())
