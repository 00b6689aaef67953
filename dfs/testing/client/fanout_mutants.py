"""Mutants of the mechanisms that keep a mount's cost independent of the other mounts."""

import contextlib
from typing import Any

import trio

from dfs.client.session.view.resting import RestTimer
from dfs.metadata.leader.leases import grant_paths
from dfs.metadata.leader.leases.grant_paths import GrantPaths
from dfs.metadata.leader.replica import VolumeReplica
from dfs.testing.simulator.wrapping import Wrapper, wrapped
from dfs.volume import gaps, items, thin
from dfs.volume.effects import PATCH
from dfs.volume.gaps import Gaps
from dfs.volume.view import View

_KEY = 1  # the position of the key in an effect
_KIND_AT = 8  # the offset of an item's kind in its key, after the inode number

MUTANTS = {
    "notice_paced": "a paced watch delays a notice",
    "rests_with_lock": "a session rests although it has an open file with a lock",
    "nested_granted": "a request passes a newer grant above or below its root",
    "moved_path_trusted": "the path of a grant counts although an ancestor has moved since",
    "old_term_trusted": "a request passes the grants of an earlier term, whose paths are unknown",
    "gaps_end_with_lease": "a view forgets its gaps when the table of leases changes",
    "patch_overtakes": "a PATCH is applied before the omitted effects of its group",
    "only_names_missed": "only a read of a directory fetches omitted effects",
    "orphans_omitted": "a thin entry lacks the ORPHAN items",
    "omitted_silently": "omitted changes are not reported to the caches",
    "checkpoint_closes_all": "a checkpoint also drops the steps that it does not cover",
    "omitted_no_conflict": "an omitted effect does not conflict with a queued transaction",
    "written_with_gaps": "a local operation leaves gaps in what reintegration will read",
}


async def _sleep_through(_real: Any, _self: VolumeReplica, _sid: int, timeout: float) -> None:
    await trio.sleep(timeout)


def _patch_overtakes(real: Any, self: Gaps, group: bytes) -> Any:
    def patches_first(step: Any) -> bool:
        _, (operation, *_) = step
        return bool(operation != PATCH)

    return sorted(real(self, group), key=patches_first)


def _only_names(real: Any, self: Gaps, groups: Any) -> None:
    real(self, [group for group in groups if group[_KIND_AT] == items.ENTRY])


def _without_orphans(real: Any, *args: Any) -> Any:
    return tuple(effect for effect in real(*args) if effect[_KEY][_KIND_AT] != items.ORPHAN)


_WRAPPERS: dict[str, Wrapper] = {
    "notice_paced": (VolumeReplica, "wait_for_notice", _sleep_through),
    "rests_with_lock": (RestTimer, "_holds_something", lambda *_: False),
    "nested_granted": (grant_paths, "_may_be_nested", lambda *_: False),
    "moved_path_trusted": (GrantPaths, "_has_moved", lambda *_: False),
    "old_term_trusted": (grant_paths, "_is_complete", lambda *_: True),
    "gaps_end_with_lease": (View, "note_leases_changed", lambda _, view: view.gaps.clear()),
    "patch_overtakes": (Gaps, "effects_on", _patch_overtakes),
    "only_names_missed": (Gaps, "require", _only_names),
    "orphans_omitted": (thin, "without_files", _without_orphans),
    "omitted_silently": (gaps, "changed_keys", lambda *_: ()),
    "checkpoint_closes_all": (Gaps, "after", lambda *_: Gaps()),
    "omitted_no_conflict": (Gaps, "changed_since", lambda *_: False),
    "written_with_gaps": (View, "prepare_local", lambda *_: None),
}


def broken(mutant: str) -> contextlib.AbstractContextManager[None]:
    """Apply the mutant inside the block."""
    return wrapped([_WRAPPERS[mutant]])
