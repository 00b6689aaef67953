"""The part of `LeaderCore` that `control.py` and `commit/generations.py` read."""

from collections.abc import Iterable
from typing import Protocol

from dfs.base.ids import SessionId
from dfs.metadata.leader.clients.spent_nonces import SpentNonces
from dfs.metadata.leader.commit.requests import Mark, Open
from dfs.metadata.leader.leases.grant_paths import GrantPaths
from dfs.metadata.leader.locking.absences import ClientAbsences
from dfs.metadata.leader.sessions import SessionRecord
from dfs.volume.grants.leases import LeaseTable
from dfs.volume.records.params import VolumeParams


class CoreView(Protocol):
    """Read access to a `LeaderCore`, which documents the members."""

    seq: int
    covered: int
    tree_bytes: int
    gc_cycle: int
    leases: LeaseTable
    grants: GrantPaths
    params: VolumeParams
    sessions: dict[SessionId, SessionRecord]
    absences: ClientAbsences
    nonces: dict[bytes, SessionId]
    spent_nonces: SpentNonces
    deletion: SessionRecord | None

    @property
    def control_pending(self) -> bool: ...  # noqa: D102 - see the implementation
    def changed_since(self, base: int, keys: Iterable[bytes], groups: Iterable[bytes]) -> bool: ...  # noqa: D102 - see the implementation
    def is_current_root(self, root: bytes) -> bool: ...  # noqa: D102 - see the implementation
    def needs_mark(self, request: Mark) -> bool: ...  # noqa: D102 - see the implementation
    def conflicting_sessions(self, request: Open) -> tuple[SessionRecord, ...]: ...  # noqa: D102 - see the implementation
    def control_state(self, tree_bytes: int, timeline: int = 0) -> tuple[object, ...]: ...  # noqa: D102 - see the implementation
