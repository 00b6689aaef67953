"""Control requests: what opening, closing, deleting, delegating and checkpoints do to a volume.

Each has an entry to itself, or none if there is nothing to change.  All is decided when its turn
comes, by what is chosen then, so every home would decide alike.

Nothing here waits, reads a clock or does I/O, and nothing changes the core that is looked at.
"""

from typing import TYPE_CHECKING, Any, NamedTuple

from dfs.base.ids import SessionId
from dfs.errors import Busy, InvalidArgument, Outdated
from dfs.metadata.leader.batches import Answer
from dfs.metadata.leader.deletion import client_sessions, deleted, session_ended
from dfs.metadata.leader.exclusion import Excluded
from dfs.metadata.leader.requests import (
    NONCE_SIZE,
    Checkpoint,
    Close,
    Configure,
    Delete,
    Flush,
    GrantLease,
    LeaseChange,
    Mark,
    Open,
    Replay,
    Request,
    Rollback,
    Succeed,
)
from dfs.metadata.leader.session_recovery import hand_over, predecessor_outcome, replaces
from dfs.metadata.leader.sessions import DELETED, EXCLUSIVE
from dfs.metadata.leader.write_lease import lease_busy, lease_entry
from dfs.volume import entries

if TYPE_CHECKING:
    from dfs.metadata.leader.core import LeaderCore

MAX_SESSIONS = 4096


class ControlPlan(NamedTuple):
    """The answer to a request: final already, or once an entry of that kind and body is chosen."""

    answer: Answer
    kind: int = 0
    body: tuple[Any, ...] | None = None  # None: no entry


def plan(core: "LeaderCore", request: Request) -> ControlPlan | None:
    """What to do about a request whose turn has come; None: see `settled`, after a Confirm."""
    if isinstance(request, Open):
        return _plan_open(core, request)
    if isinstance(request, Delete):
        if core.deletion is not None:
            return ControlPlan(core.deletion.sid)
        if core.sessions and not request.force:
            return ControlPlan(Excluded(client_sessions(core.sessions.values())))
        nonce = request.sid.to_bytes(NONCE_SIZE)
        return ControlPlan(
            request.sid, entries.SESSION, (request.sid, DELETED, nonce, request.name)
        )
    if isinstance(request, Close):
        sids = _closing(core, request)
        return ControlPlan((), entries.CLOSE, (sids,)) if sids else None
    if isinstance(request, Succeed):
        found = _succession(core, request)
        return None if found is None else ControlPlan(*found)
    if isinstance(request, LeaseChange):
        body = lease_entry(request, core.epoch, core.holder, core.sessions)
        return None if body is None else ControlPlan(body[0], entries.DELEGATION, body)
    if isinstance(request, Checkpoint):
        if request.covered <= core.covered:
            return ControlPlan(())
        if request.round < core.gc_cycle - 1:  # nobody names its nodes yet: some may be collected
            return ControlPlan(
                Outdated(
                    f"the checkpoint began in GC cycle {request.round}, but cycle {core.gc_cycle} has"
                    " started"
                )
            )
        control = core.control_state(request.tree_bytes)
        return ControlPlan((), entries.CHECKPOINT, (request.covered, request.root, control))
    if isinstance(request, Flush):
        return ControlPlan(core.seq + 1, entries.FLUSH, entries.FLUSH_BODY)
    if isinstance(request, Replay):  # it has had one if there was need: see `IntentGenerations`
        return ControlPlan(())
    if isinstance(request, Rollback):
        return _plan_rollback(core, request)
    if isinstance(request, Mark):
        number = core.gc_cycle + 1 if request.round == entries.NEXT else request.round
        number = core.gc_cycle if number in (entries.SAME, entries.BARRIER) else number
        if 0 < request.round <= core.gc_cycle:
            return ControlPlan(core.gc_cycle)
        if request.round >= 0 and not core.needs_mark(request):
            return None
        return ControlPlan(number, entries.MARK, ((), number))
    if isinstance(request, Configure):
        return ControlPlan((), entries.CONFIG, (request.version, request.members))
    raise TypeError(f"unknown request {type(request).__name__}")


def _plan_open(core: "LeaderCore", request: Open) -> ControlPlan | None:
    if core.deletion is not None:  # that is final: nobody has to confirm it
        return ControlPlan(deleted(core.params, core.deletion))
    sid = core.nonces.get(request.nonce)
    if sid is None and (rivals := core.conflicting_sessions(request)):
        return ControlPlan(
            Excluded(rivals)
        )  # before the delegation: who is refused does not recall it
    if _held_by_others(core, request, sid):
        return ControlPlan(lease_busy(core.holder))
    if sid is not None:
        return None
    if len(core.sessions) >= MAX_SESSIONS:
        return ControlPlan(Busy(_TOO_MANY_SESSIONS))
    body = (request.sid, request.mode, request.nonce, request.name)
    return ControlPlan(request.sid, entries.SESSION, body)


def _held_by_others(core: "LeaderCore", request: Open, sid: SessionId | None) -> bool:
    return core.holder not in (0, sid) and not replaces(request, core.holder, core.sessions)


def _succession(core: "LeaderCore", request: Succeed) -> tuple[Answer, int, tuple[Any, ...]] | None:
    old = core.nonces.get(request.nonce)
    if old is None or core.deletion is not None:  # that ends all sessions, and is none itself
        return None
    return hand_over(request, old, core.sessions, core.epoch, core.holder)


def _plan_rollback(core: "LeaderCore", request: Rollback) -> ControlPlan | None:
    """A checkpoint of all there is, with the old tree: whoever read before that is in conflict.

    The volume's *timeline* changes, by which clients find out that what they kept back is void.
    """
    session = core.sessions.get(request.sid)
    if session is None or core.is_current_root(request.root):
        return None
    others = tuple(s for s in core.sessions.values() if s is not session)
    if others:
        return ControlPlan(Excluded(others))
    if session.mode != EXCLUSIVE or core.holder:  # its commits would not be judged
        return ControlPlan(InvalidArgument(_NOT_ALONE))
    control = core.control_state(core.tree_bytes, timeline=core.seq + 1)
    return ControlPlan((), entries.CHECKPOINT, (core.seq, request.root, control))


def confirmed_answer(core: "LeaderCore", request: Request) -> Answer:
    """The outcome of a request without a plan, once confirmed; None: it has to be planned anew."""
    if isinstance(request, Open):
        sid = core.nonces.get(request.nonce)
        return lease_busy(core.holder) if _held_by_others(core, request, sid) else sid
    if isinstance(request, Succeed):
        return None if _succession(core, request) else predecessor_outcome(request, core.sessions)
    if isinstance(request, LeaseChange):
        if lease_entry(request, core.epoch, core.holder, core.sessions) is not None:
            return None
        return Busy(_NOT_NOW) if isinstance(request, GrantLease) else core.epoch
    if isinstance(request, Close):
        return None if _closing(core, request) else ()
    if isinstance(request, Rollback):
        if request.sid not in core.sessions:
            return session_ended(request.sid, core.params, core.deletion)
        return () if core.is_current_root(request.root) else None
    if isinstance(request, Mark):
        return None if core.needs_mark(request) else request.round or core.gc_cycle
    raise TypeError(f"{type(request).__name__} needs no confirmation")


def _closing(core: "LeaderCore", request: Close) -> tuple[SessionId, ...]:
    """What of a request is open; the end of a volume is for ever."""
    end = core.deletion and core.deletion.sid
    return tuple(sid for sid in request.sids if sid in core.sessions and sid != end)


_NOT_NOW = "the write lease went to another session, or the session ended: try again"
_NOT_ALONE = "a rollback needs an exclusive session that does not hold the write lease"
_TOO_MANY_SESSIONS = (
    f"the volume has {MAX_SESSIONS} open sessions, which is the limit: unmount some; sessions of"
    " clients that died end after a day"
)
