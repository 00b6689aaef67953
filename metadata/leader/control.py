"""Plans the journal entry and the answer for every request that is not a commit.

Each control request gets an entry of its own, or none if it changes nothing. The plan depends only
on chosen entries, so every leader makes the same one. These functions do no I/O, read no clock and
do not modify the core.

An answer is a value, an error, or () for a success without a value. `core.seq + 1` is the sequence
number that the planned entry will get.
"""

from typing import NamedTuple

from dfs.base.ids import SessionId
from dfs.errors import Busy, Fenced, InvalidArgument, Outdated
from dfs.metadata.leader.clients import eviction
from dfs.metadata.leader.clients.exclusion import Excluded
from dfs.metadata.leader.clients.session_recovery import hand_over, predecessor_outcome, replaces
from dfs.metadata.leader.commit.batches import Answer
from dfs.metadata.leader.commit.requests import (
    NONCE_SIZE,
    Checkpoint,
    Close,
    Configure,
    Delete,
    Evict,
    FenceHost,
    Flush,
    GrantLease,
    GrantSubtree,
    LeaseChange,
    Mark,
    NoteAbsence,
    NoteGrants,
    NoteWatch,
    Open,
    Replay,
    Request,
    Rollback,
    SetFormat,
    Succeed,
    Survey,
)
from dfs.metadata.leader.core_view import CoreView
from dfs.metadata.leader.deletion import client_sessions, deleted, session_ended
from dfs.metadata.leader.leases.write_lease import lease_busy, lease_entry
from dfs.metadata.leader.locking.absences import placeholder_id, placeholder_of
from dfs.metadata.leader.sessions import DELETED, EXCLUSIVE
from dfs.volume import entries
from dfs.volume.grants.evictions import refusal_of_open
from dfs.volume.items import COMPANY_KEY
from dfs.volume.records.entry_types import (
    CheckpointEntry,
    CloseEntry,
    ConfigEntry,
    EvictionEntry,
    FlushEntry,
    FormatEntry,
    GrantsEntry,
    HostFenceEntry,
    KnownEntry,
    MarkEntry,
    SessionEntry,
    SurveyEntry,
    WatchEntry,
)
from dfs.volume.watching import WATCHED

MAX_SESSIONS = 4096


class ControlPlan(NamedTuple):
    """The answer to a request, and the entry that must be chosen first, if any."""

    answer: Answer
    entry: KnownEntry | None = None


def plan(core: CoreView, request: Request) -> ControlPlan | None:
    """Plan a request. None means: confirm leadership, then call `confirmed_answer`."""
    if isinstance(request, Open):
        return _plan_open(core, request)
    if isinstance(request, Delete):
        if core.deletion is not None:
            return ControlPlan(core.deletion.sid)
        if core.sessions and not request.force:
            return ControlPlan(Excluded(client_sessions(core.sessions.values())))
        nonce = request.sid.to_bytes(NONCE_SIZE)
        marker = SessionEntry(request.sid, mode=DELETED, nonce=nonce, label=request.name)
        return ControlPlan(request.sid, marker)
    if isinstance(request, Close):
        sids = _closing(core, request)
        return ControlPlan((), CloseEntry(sids)) if sids else None
    if isinstance(request, Succeed):
        succession = _succession(core, request)
        return None if succession is None else ControlPlan(*succession)
    if isinstance(request, LeaseChange):
        change = lease_entry(request, core)
        if change is not None:
            return ControlPlan(change.epoch, change)
        # Epoch 0 refuses a subtree lease. That says nothing about the current state, so it needs
        # no confirmation.
        return ControlPlan(0) if isinstance(request, GrantSubtree) else None
    if isinstance(request, Checkpoint):
        if request.covered <= core.covered:
            return ControlPlan(())
        if request.round < core.gc_cycle - 1:  # GC may have deleted its unreferenced nodes
            return ControlPlan(
                Outdated(
                    f"the checkpoint began in GC cycle {request.round}, but cycle"
                    f" {core.gc_cycle} has started"
                )
            )
        control = core.control_state(request.tree_bytes)
        return ControlPlan((), CheckpointEntry(request.covered, root=request.root, control=control))
    if isinstance(request, Flush):
        return ControlPlan(core.seq + 1, FlushEntry())
    if isinstance(request, NoteWatch):
        return ControlPlan((), None if WATCHED in core.params else WatchEntry())
    if isinstance(request, SetFormat):
        return ControlPlan((), FormatEntry(request.allowed))
    if isinstance(request, NoteAbsence | NoteGrants):
        return _plan_lock_history(core, request)
    if isinstance(request, Survey):
        return ControlPlan(core.seq + 1, SurveyEntry())
    if isinstance(request, Evict):
        evicted = eviction.sessions_to_record(core, request)
        return None if evicted is None else ControlPlan((), EvictionEntry(request.client, evicted))
    if isinstance(request, FenceHost):
        fence = eviction.fence_to_record(core, request)
        if fence is None:
            return None
        return ControlPlan((), HostFenceEntry(fence))
    if isinstance(request, Replay):  # `IntentGenerations` has held it back if a replay was needed
        return ControlPlan(())
    if isinstance(request, Rollback):
        return _plan_rollback(core, request)
    if isinstance(request, Mark):
        # A positive `round` is the GC cycle to begin, and SAME (0) begins none. The negative values
        # NEXT and BARRIER always get an entry.
        cycle = core.gc_cycle + 1 if request.round == entries.NEXT else request.round
        cycle = core.gc_cycle if cycle in (entries.SAME, entries.BARRIER) else cycle
        if 0 < request.round <= core.gc_cycle:
            return ControlPlan(core.gc_cycle)
        if request.round >= 0 and not core.needs_mark(request):
            return None
        return ControlPlan(cycle, MarkEntry(cycle))
    if isinstance(request, Configure):
        if core.leases.partitioned and not request.keeps_leases:  # COMPAT(0.2)
            return ControlPlan(lease_busy(next(iter(core.leases.by_session))))
        if core.leases.shared and not request.keeps_shared:  # COMPAT(0.3)
            return ControlPlan(lease_busy(min(core.leases.sharers)))
        return ControlPlan((), ConfigEntry(request.version, request.members))
    raise TypeError(f"unknown request {type(request).__name__}")


def _plan_lock_history(core: CoreView, request: NoteAbsence | NoteGrants) -> ControlPlan:
    if isinstance(request, NoteGrants):
        grants = core.absences.unrecorded(request.grants)
        return ControlPlan((), GrantsEntry(grants) if grants else None)
    exists = placeholder_id(request.sid) in core.absences.placeholders
    if exists or request.sid not in core.sessions:
        return ControlPlan(())
    return ControlPlan((), placeholder_of(request.sid))


def _plan_open(core: CoreView, request: Open) -> ControlPlan | None:
    if core.deletion is not None:  # a deletion is final and needs no confirmation
        return ControlPlan(deleted(core.params, core.deletion))
    if refused := refusal_of_open(core.params, request.name, request.since):  # so is an eviction
        return ControlPlan(refused)
    if refused := eviction.refusal_of_return(core, request):
        return ControlPlan(refused)
    sid = core.nonces.get(request.nonce)
    if sid is None and request.nonce in core.spent_nonces:  # final, so it needs no confirmation
        return ControlPlan(Fenced("the session with this nonce has ended: open another one"))
    is_short_nonce = entries.knows_oplocks(request.nonce)  # Such a nonce has only 40 random bits.
    if is_short_nonce and sid is not None and not core.sessions[sid].has_label(request.name):
        return ControlPlan(Fenced("another client has chosen the same session nonce: try again"))
    if sid is None and (rivals := core.conflicting_sessions(request)):
        return ControlPlan(Excluded(rivals))  # checked first, so a rejected open recalls no lease
    if _held_by_others(core, request, sid):
        return ControlPlan(lease_busy(core.leases.holder))
    if sid is not None:  # The open was resent, and its session exists.
        return None
    if core.leases.shared and not entries.knows_oplocks(request.nonce):
        return ControlPlan(lease_busy(min(core.leases.sharers)))
    if len(core.sessions) >= MAX_SESSIONS:
        return ControlPlan(Busy(_TOO_MANY_SESSIONS))
    entry = SessionEntry(request.sid, mode=request.mode, nonce=request.nonce, label=request.name)
    return ControlPlan(request.sid, entry)


def _held_by_others(core: CoreView, request: Open, sid: SessionId | None) -> bool:
    """Whether a session other than `sid` and its predecessors holds the write lease on `/`."""
    holder = core.leases.holder
    return holder not in (0, sid) and not replaces(request, holder, core.sessions)


def _succession(core: CoreView, request: Succeed) -> tuple[Answer, KnownEntry] | None:
    """The fields of the plan that replaces a dead session, or None if no entry is needed."""
    old = core.nonces.get(request.nonce)
    if old is None or core.deletion is not None:  # a deletion closes all sessions
        return None
    return hand_over(request, old, core.sessions, core.leases)


def _is_rolled_back(core: CoreView, request: Rollback) -> bool:
    """Whether a rollback has nothing left to do.

    The clients that a forced one displaces may have committed none of their writes yet. Only a new
    timeline discards those, so the right tree suffices only if no session has opened on this one.
    """
    timeline = core.params.get(entries.TIMELINE, 0)
    if request.force and core.changed_since(timeline, (COMPANY_KEY,), ()):
        return False
    return core.is_current_root(request.root)


def _plan_rollback(core: CoreView, request: Rollback) -> ControlPlan | None:
    """Plan a checkpoint that covers all entries but names the old tree.

    All earlier reads then conflict. The volume's *timeline* changes, which makes clients discard
    their uncommitted data.
    """
    session = core.sessions.get(request.sid)
    if session is None or _is_rolled_back(core, request):
        return None
    others = tuple(s for s in core.sessions.values() if s is not session)
    if others:
        return ControlPlan(Excluded(others))
    if (
        session.mode != EXCLUSIVE or core.leases.holder
    ):  # a lease holder's commits are not validated
        return ControlPlan(InvalidArgument(_NOT_ALONE))
    control = core.control_state(core.tree_bytes, timeline=core.seq + 1)
    return ControlPlan((), CheckpointEntry(core.seq, root=request.root, control=control))


def confirmed_answer(core: CoreView, request: Request) -> Answer:
    """Answer a request that had no plan, after confirming. None means: plan it again."""
    if isinstance(request, Open):
        sid = core.nonces.get(request.nonce)
        return lease_busy(core.leases.holder) if _held_by_others(core, request, sid) else sid
    if isinstance(request, Succeed):
        return None if _succession(core, request) else predecessor_outcome(request, core.sessions)
    if isinstance(request, LeaseChange):
        if lease_entry(request, core) is not None:
            return None
        return Busy(_NOT_NOW) if isinstance(request, GrantLease) else core.leases.epoch
    if isinstance(request, Close):
        return None if _closing(core, request) else ()
    if isinstance(request, Evict):
        if eviction.sessions_to_record(core, request) is not None:
            return None
        return eviction.refusal(core, request) or ()
    if isinstance(request, FenceHost):
        return None if eviction.fence_to_record(core, request) else ()
    if isinstance(request, Rollback):
        if request.sid not in core.sessions:
            return session_ended(request.sid, core.params, core.deletion)
        return () if _is_rolled_back(core, request) else None
    if isinstance(request, Mark):
        return None if core.needs_mark(request) else request.round or core.gc_cycle
    raise TypeError(f"{type(request).__name__} needs no confirmation")


def _closing(core: CoreView, request: Close) -> tuple[SessionId, ...]:
    """The request's sessions that are open. The marker of a deletion is never closed."""
    end = core.deletion and core.deletion.sid
    placeholders = core.absences.placeholders
    found = (sid for sid in request.sids if sid in core.sessions or sid in placeholders)
    return tuple(sid for sid in found if sid != end)


_NOT_NOW = "the write lease went to another session, or the session ended: try again"
_NOT_ALONE = "a rollback needs an exclusive session that does not hold the write lease"
_TOO_MANY_SESSIONS = (
    f"the volume has {MAX_SESSIONS} open sessions, which is the limit: unmount some; sessions of"
    " clients that died end after a day"
)
