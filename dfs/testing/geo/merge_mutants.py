"""Mutants that each break one rule of the merge, for `scenario_merge`."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

from dfs.client.posix.attributes import get_inode
from dfs.geo.merge import capture, rules
from dfs.geo.merge.applier import ChangeApplier
from dfs.geo.merge.capture import LocalCapture
from dfs.geo.merge.content import StoredContent
from dfs.geo.merge.editor import VolumeEditor
from dfs.geo.merge.merger import StateMerger
from dfs.geo.merge.receipts import TURN_KEY, ApplyTurn
from dfs.geo.merge.reconcile import Reconciler
from dfs.geo.merge.records import XATTR, SharedFile, locations_in
from dfs.geo.merge.replica import SiteReplica
from dfs.geo.merge.state import SiteActor
from dfs.testing.simulator.wrapping import Wrapper, wrapped

Real = Callable[..., Any]


async def _nothing(*_: Any) -> None:
    """Skip a step."""


async def _always(*_: Any) -> bool:
    return True


def _delete_wins(real: Real, family_id: bytes, joined: Any, *rest: Any) -> Any:
    joined.versions = {v: at for v, at in joined.versions.items() if locations_in(joined.facts[at])}
    return real(family_id, joined, *rest)


def _last_writer_wins(real: Real, family_id: bytes, joined: Any, *rest: Any) -> Any:
    for versions in joined.rivals():
        for loser in versions[1:]:
            del joined.versions[loser]
    return real(family_id, joined, *rest)


def _replaces_unseen(real: Real, self: Any, family_id: bytes, joined: Any, *rest: Any) -> Any:
    for versions in joined.rivals():
        if own := [v for v in versions if v.dot == (self._actor.id, self._actor._counter)]:
            joined.versions = {
                v: at for v, at in joined.versions.items() if v in own or v not in versions
            }
    return real(self, family_id, joined, *rest)


def _old_attribute_stays(real: Real, ours: Any, *rest: Any) -> Any:
    return real(ours, *rest) | {f for f in ours if getattr(f, "field", b"")[:1] == XATTR}


def _own_name_wins(real: Real, facts: Any, former: Any, actor: SiteActor) -> Any:
    if len(locations := locations_in(facts)) > 1:
        own = locations[-(int(actor.site[1:]) % 2)]
        facts = {f for f in facts if not locations_in([f])} | {rules.new_name(own, actor)}
    return real(facts, former, actor)


def _overwrite_unnoticed(_real: Real, self: Any, ino: int) -> bool:
    return bool(get_inode(self._txn, ino).dataver == self._bindings[ino].dataver)


async def _any_order(real: Real, self: Any) -> Any:
    return sorted(await real(self), key=lambda step: step.file_id)


async def _extents_stay(real: Real, self: Any, source: Any) -> None:
    if source is not None:
        await real(self, source)


def _unfenced(real: Real, self: Any, txn: Any, token: bytes) -> Any:
    turn = real(ApplyTurn.decode(txn.view.get(TURN_KEY)), txn, token)
    txn.keys.clear()
    txn.groups.clear()
    return turn


async def _no_files(*_: Any) -> list[bytes]:
    return []


async def _only_new_versions(real: Real, *args: Any) -> Any:
    with mock.patch.object(SharedFile, "keeps", frozenset()):
        return await real(*args)


_TABLE: dict[str, tuple[str, list[Wrapper]]] = {
    "names_keep_nothing": (
        "a deletion removes a file that was concurrently renamed or linked, as in release 0.3",
        [(rules, "restore_kept", lambda *_: None)],
    ),
    "resolution_only_deletes": (
        "resolving a conflict does not protect the chosen version, as in release 0.3",
        [(capture, "chosen_files", _no_files)],
    ),
    "loser_keeps_inode": (
        "the winner of a conflict is written into the loser's inode, as in release 0.3",
        [(rules, "note_defeat", lambda *_: None)],
    ),
    "kept_not_fetched": (
        "a fetch skips the content of a deleted file that another site has kept",
        [(SiteReplica, "may_need", _only_new_versions)],
    ),
    "last_writer_wins": (
        "the loser of a conflict is dropped",
        [(rules, "resolve", _last_writer_wins)],
    ),
    "delete_wins": ("a deletion removes a concurrent write", [(rules, "resolve", _delete_wins)]),
    "absent_is_new": (
        "what the other site lacks always stays",
        [(rules, "survivors", lambda real, ours, *rest: real(ours, *rest) | {*ours})],
    ),
    "absent_is_deleted": (
        "what the other site lacks always goes",
        [
            (
                rules,
                "survivors",
                lambda real, ours, theirs, *rest: real(ours, theirs, *rest) & {*theirs},
            )
        ],
    ),
    "old_attribute_stays": (
        "only clocks order attributes",
        [(rules, "survivors", _old_attribute_stays)],
    ),
    "replaces_unseen": (
        "a local write replaces versions that the volume has not shown",
        [(StateMerger, "add", _replaces_unseen)],
    ),
    "ignores_local_write": (
        "applying overwrites a local write",
        [(VolumeEditor, "_is_unwritten", lambda *_: True)],
    ),
    "overwrite_unnoticed": (
        "applying does not conflict with an overwrite in place",
        [(VolumeEditor, "_is_unwritten", _overwrite_unnoticed)],
    ),
    "no_receipts": (
        "applied changes count as local ones",
        [(LocalCapture, "_accept_receipt", _nothing)],
    ),
    "unfenced": (
        "the late commit of a killed worker is not noticed",
        [(ApplyTurn, "advance", _unfenced)],
    ),
    "same_actor": (
        "a new worker is the same actor",
        [(SiteActor, "__init__", lambda real, self, _, site: real(self, site.encode() * 4, site))],
    ),
    "no_cycle_check": (
        "directories may form a cycle",
        [(StateMerger, "_break_cycle", _nothing)],
    ),
    "no_revival": (
        "a deleted directory with new entries stays away",
        [(StateMerger, "_revive", _nothing)],
    ),
    "any_order": (
        "updates are applied in the order of their IDs",
        [(ChangeApplier, "_plan", _any_order)],
    ),
    "own_name_wins": (
        "sites prefer different names of a directory",
        [(rules, "_resolve_directory", _own_name_wins)],
    ),
    "size_is_content": ("files of one size count as equal", [(StoredContent, "equals", _always)]),
    "nothing_saved": ("discarded versions are not saved", [(Reconciler, "discard", _nothing)]),
    "extents_stay": (
        "a deleted file leaves its extents",
        [(StoredContent, "replace", _extents_stay)],
    ),
}
MUTANTS = {name: about for name, (about, _) in _TABLE.items()}


def broken(mutant: str | None) -> AbstractContextManager[None]:
    """Apply the mutant inside the block."""
    return wrapped(_TABLE[mutant][1] if mutant else ())
