"""Mutants that each break one rule of subtree leases, for `scenario_subtrees`."""

import contextlib
import math
from collections.abc import Callable
from dataclasses import asdict, replace
from typing import Any
from unittest import mock

from dfs.base.ids import SessionId
from dfs.client.posix import namespace
from dfs.client.posix.namespace import Namespace
from dfs.client.session.commit.committer import Committer
from dfs.client.session.commit.intents import IntentSender
from dfs.client.session.commit.write_lease import WriteLease
from dfs.client.session.leases.lease_guard import LeaseGuard
from dfs.client.session.leases.subtree_leases import SubtreeLeases
from dfs.client.session.rights import InodeRights
from dfs.client.session.session import Session
from dfs.client.session.view import quick_look
from dfs.metadata.intents.ring import IntentRing
from dfs.metadata.leader import control, core
from dfs.metadata.leader.leases import write_lease
from dfs.metadata.leader.leases.recall import Access, LeaseRecall
from dfs.metadata.leader.leases.support import ReplicaSupport
from dfs.metadata.leader.locking.lock_table import LeaderLockTable
from dfs.metadata.leader.term import LeaderTerm
from dfs.testing.simulator.wrapping import wrapped
from dfs.volume.conflict_window import ConflictWindow
from dfs.volume.grants.coverage import LeaseCoverage
from dfs.volume.localtxn import TrackedTxn
from dfs.volume.records.entry_types import SubtreeLeaseEntry
from dfs.volume.view import LOCAL, View

MUTANTS = {
    "never_flushed": "a stat below another session's write lease needs no flush",
    "checked_once": "a refresh checks the table of leases only before its request",
    "stale_names": "lookups and listings trust a view that is up to 1.5 s old",
    "one_flush": "a path or listing flushes only the first lease that it meets",
    "path_unprotected": "a change of a directory does not recall the leases below it",
    "early_echo": "a holder answers a flush without naming its pending operations",
    "leased_everywhere": "a session with any lease takes its whole view as current",
    "never_expires": "a subtree lease lasts until the holder hears otherwise",
    "grant_is_no_write": "a commit that did not know of a new lease does not conflict",
    "table_ignored": "a lease is granted although the table has changed since the request",
    "moves_ignored": "a lease is granted although a root has moved since the request",
    "heir_gets_one": "a successor inherits only one of the write leases",
    "readers_ignored": "a commit does not recall read leases",
    "own_lease_kept": "a change across the border of an own lease does not return it",
    "link_moves_unseen": "a hard link becomes the primary name without a check of its directory",
    "orphans_drift": "an orphan leaves its lease when it loses its name",
    "old_coverage": "the cache of covered inodes outlives a change of the table",
    "overtakes": "a validated commit does not wait for earlier batches",
    "intent_past_gate": "intents are sent while a validated commit is in flight",
    "one_log": "a witness drops the intents of lower epochs",
    "one_replayed": "a replay commits the intents of only one holder",
    "charged_twice": "sums are added again after a partial replay",
    "pending_dropped": "a checkpoint drops the pending items from a holder's view",
    "all_lent": "a holder is lent the locks of files that other sessions have locked",
    "lock_without_recall": "a lock request does not recall the write lease on its file",
    "unlock_overtakes": "an unlock reaches the leader before the pending operations do",
    "look_unconfirmed": "a client accepts the reply of a leader that no majority confirms",
    "old_replica_ignored": "subtree leases are granted while a replica runs an older release",
    "recall_in_slot": "the commit task itself waits for the recall of other leases",
    "old_watch_passes": "the watch of an older client passes subtree leases",
}

# A mutant replaces one attribute by a function, whose first argument is the original.
_Patch = tuple[Any, str, Callable[..., Any]]


async def _nothing(*_args: Any) -> None:
    return


async def _agreed(*_args: Any) -> bool:
    return True


async def _recall_in_slot(real: Any, self: LeaseGuard, obstacles: Any, *args: Any) -> None:
    subtrees = self._subtrees
    foreign = {root: ino for root, ino in obstacles.items() if root not in subtrees.own}
    with mock.patch.object(subtrees, "due_returns", list) if foreign else contextlib.nullcontext():
        await real(self, foreign or obstacles, *args)
    subtrees._wake()


async def _checked_once(_real: Any, self: LeaseGuard, inos: Any, refresh: Any) -> None:
    found = await self._find_writers(inos)
    await (self._flush(found) if found else refresh())


def _leased_everywhere(real: Any, self: Session, *inos: int) -> Any:
    rights = real(self, *inos)
    if inos and self._own_leases.subtrees:
        return InodeRights(**asdict(rights) | {"current": True, "keeps_place": True})
    return rights


def _without(keep: Callable[[LeaseGuard, int], bool]) -> _Patch:
    def obstacles(real: Any, self: LeaseGuard, txn: Any) -> dict[int, int]:
        return {root: ino for root, ino in real(self, txn).items() if keep(self, root)}

    return LeaseGuard, "obstacles", obstacles


def _promote(real: Any, self: Namespace, *args: Any) -> Any:
    with mock.patch.object(namespace, "patch_inode"):
        return real(self, *args)


def _orphans_drift(real: Any, self: TrackedTxn, root: int) -> Any:
    with mock.patch.object(TrackedTxn, "patch"):
        return real(self, root)


def _old_coverage(real: Any, self: LeaseCoverage, *args: Any) -> Any:
    self._version = self._table.version
    return real(self, *args)


async def _overtakes(_real: Any, self: Committer, step: Any) -> None:
    pending = self._pending
    gate = pending.cut(self._state.view)
    if step == self._send_transactions:
        await step()
    while pending.batches and pending.batches[0].last_op < gate and self._state.active:
        await self._send_batch(pending.batches[0])
    if step != self._send_transactions:
        await step()
    pending.gate = 0


def _past_gate(real: Any, self: IntentSender, now: float) -> Any:
    with mock.patch.object(self._pending, "gate", 0):
        return real(self, now)


def _one_log(real: Any, self: IntentRing, volume: bytes, intent: Any) -> Any:
    for _, epoch in [key for key in self.intents if key[1] < intent.epoch]:
        self.forget(volume, epoch, lambda _: True)
    return real(self, volume, intent)


async def _one_replayed(real: Any, self: LeaderTerm, sid: SessionId, *args: Any) -> None:
    if sid == next(iter(self.core.leases.writers), sid):
        await real(self, sid, *args)


def _pending_dropped(real: Any, self: View, root: bytes, seq: int) -> None:
    real(self, root, seq)
    self._overlay.drop(LOCAL + (1 << 32))


def _one_root(real: Any, *args: Any) -> Any:
    found = real(*args)
    if found is None:
        return None
    outcome, entry = found
    if isinstance(entry, SubtreeLeaseEntry):
        entry = entry._replace(roots=entry.roots[:1])
    return outcome, entry


def _old_watch(real: Any, self: LeaseRecall, sid: SessionId, access: Access) -> Any:
    return real(self, sid, Access.CHECKED if access is Access.READ else access)


_PATCHES: dict[str, list[_Patch]] = {
    "never_flushed": [(LeaseGuard, "unflushed", lambda *_: {})],
    "checked_once": [(LeaseGuard, "refresh", _checked_once)],
    "stale_names": [(LeaseGuard, "confirm", _nothing)],
    "one_flush": [
        (
            LeaseGuard,
            "confirm",
            lambda real, g, i, done, r: _nothing() if done else real(g, i, done, r),
        )
    ],
    "path_unprotected": [(LeaseGuard, "_below_displaced", lambda *_: {})],
    "early_echo": [(WriteLease, "hurry", lambda *_: 0)],
    "leased_everywhere": [(Session, "rights", _leased_everywhere)],
    "never_expires": [(SubtreeLeases, "renew", lambda real, self, _: real(self, math.inf))],
    "grant_is_no_write": [(ConflictWindow, "leased", lambda *_: None)],
    "table_ignored": [
        (write_lease, "is_still_free", lambda real, r, c: real(replace(r, base=c.seq), c))
    ],
    "moves_ignored": [
        (write_lease, "is_still_free", lambda real, r, c: real(replace(r, keys=()), c))
    ],
    "heir_gets_one": [(control, "hand_over", _one_root)],
    "readers_ignored": [_without(lambda guard, root: guard._lease_table.writer_at(root) > 0)],
    "own_lease_kept": [_without(lambda guard, root: root not in guard._subtrees.own)],
    "link_moves_unseen": [(Namespace, "_promote_backlink", _promote)],
    "orphans_drift": [(TrackedTxn, "detach", _orphans_drift)],
    "old_coverage": [(LeaseCoverage, "roots", _old_coverage)],
    "overtakes": [(Committer, "_after_batches", _overtakes)],
    "intent_past_gate": [(IntentSender, "send", _past_gate)],
    "one_log": [(IntentRing, "append", _one_log)],
    "one_replayed": [(LeaderTerm, "_commit_intents_of", _one_replayed)],
    "charged_twice": [(core, "settle", lambda real, effects, _: real(effects, 0))],
    "pending_dropped": [(View, "rebase", _pending_dropped)],
    "all_lent": [(LeaderLockTable, "locked_by_others", lambda *_: ())],
    "lock_without_recall": [(LeaseGuard, "recall_writers", _nothing)],
    "unlock_overtakes": [(Committer, "commit_pending", _nothing)],
    "look_unconfirmed": [(quick_look, "is_confirmed", lambda *_: True)],
    "old_replica_ignored": [(ReplicaSupport, "know_subtree_leases", _agreed)],
    "recall_in_slot": [(LeaseGuard, "clear", _recall_in_slot)],
    "old_watch_passes": [
        (LeaseRecall, "_blocker", _old_watch),
        (LeaseRecall, "may_grant_subtree", lambda *_, **__: True),
    ],
}


def broken(mutant: str | None) -> contextlib.AbstractContextManager[None]:
    """Apply the mutant inside the block."""
    return wrapped(_PATCHES[mutant] if mutant else ())
