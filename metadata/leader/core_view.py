"""The part of `LeaderCore` that `control.py` and `generations.py` read."""

from typing import Any, Protocol

from dfs.base.ids import SessionId
from dfs.metadata.leader.requests import Mark, Open
from dfs.metadata.leader.sessions import SessionRecord


class CoreView(Protocol):
    """Read access to a `LeaderCore`, which documents the members."""

    seq: int
    covered: int
    tree_bytes: int
    gc_cycle: int
    epoch: int
    holder: SessionId
    params: dict[str, Any]
    sessions: dict[SessionId, SessionRecord]
    nonces: dict[bytes, SessionId]
    deletion: SessionRecord | None

    @property
    def control_pending(self) -> bool: ...  # noqa: D102 - see the implementation
    def is_current_root(self, root: bytes) -> bool: ...  # noqa: D102 - see the implementation
    def needs_mark(self, request: Mark) -> bool: ...  # noqa: D102 - see the implementation
    def conflicting_sessions(self, request: Open) -> tuple[SessionRecord, ...]: ...  # noqa: D102 - see the implementation
    def control_state(self, tree_bytes: int, timeline: int = 0) -> tuple[Any, ...]: ...  # noqa: D102 - see the implementation
