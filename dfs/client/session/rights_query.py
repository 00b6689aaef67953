"""Derives `InodeRights` from a session's leases and oplocks, and from the freshness of its view.

Under an own lease, all rights follow from that lease. Otherwise each field is worked out when it is
read. Some fields need the oplocks or the leases of other sessions, which would slow down every
lookup that does not ask for them. Consulting an oplock also counts as a use and delays its release.
"""

from collections.abc import Sequence
from functools import lru_cache
from math import inf

from dfs.base.ids import Ino
from dfs.client.session.commit.write_lease import LEASE_SECONDS
from dfs.client.session.leases.lease_guard import LeaseGuard
from dfs.client.session.rights import InodeRights
from dfs.client.session.state import SessionState
from dfs.volume.items import inode_key
from dfs.volume.trees.tree import Missing


class RightsQuery:
    """The implementation of `Session.rights`. It sends no request and raises nothing."""

    def __init__(self, state: SessionState, guard: LeaseGuard) -> None:
        self._state = state
        self._lease_table = state.lease_table
        self._own_leases = state.own_leases
        self._guard = guard
        self._now = state.clock.monotonic
        self._volume = _VolumeRights(state)

    def ask(self, inos: Sequence[Ino]) -> InodeRights:
        """See `Session.rights`."""
        own_leases = self._own_leases
        own = own_leases.volume
        if own is not None:
            if own.held and self._state.active and self._now() <= own_leases.valid_until:
                return _under_lease(True, own_leases.valid_until)
            return self._volume
        if not (inos and self._lease_table.partitioned):
            return self._volume
        try:
            protectors = self._guard.subtree_protectors(inos)
        except Missing:
            protectors = []
        if not protectors:
            return _UnleasedRights(self._state, self._guard, inos)
        writable = True
        until = own_leases.valid_until
        for own in protectors:
            if not own.row.write:
                writable = False
            if not own.allows_caching:
                # The recall hook is expiring the kernel's caches, and would miss what is added
                # to them now. The lease still serves operations, but it promises no time.
                until = -inf
        return _under_lease(writable, until)


@lru_cache(maxsize=64)  # Every operation needs the result, and only a renewal changes it.
def _under_lease(writable: bool, until: float) -> InodeRights:
    """The rights on what an own lease covers."""
    return InodeRights(
        fresh=True,
        current=True,
        writable=writable,
        protected_until=until,
        keeps_place=True,
        place_until=until,
    )


class _VolumeRights(InodeRights):
    """The rights on the whole volume, if the lease on `/` is absent, expired or being returned."""

    def __init__(self, state: SessionState) -> None:
        self._state = state

    @property
    def fresh(self) -> bool:
        return self._state.freshness.is_fresh

    @property
    def current(self) -> bool:
        state = self._state
        if state.own_leases.volume is not None:
            return state.own_leases.excludes_others(state.clock.monotonic())
        return state.exclusive and state.freshness.is_fresh

    @property
    def writable(self) -> bool:
        own_leases = self._state.own_leases
        return own_leases.use(own_leases.volume, self._state.clock.monotonic())

    @property
    def protected_until(self) -> float:
        state = self._state
        if state.exclusive and state.active:  # The leader ends it no sooner than it would a lease.
            return state.freshness.confirmed_at + LEASE_SECONDS
        return -inf

    @property
    def keeps_place(self) -> bool:
        return self.current

    @property
    def place_until(self) -> float:
        return self.protected_until

    @property
    def pending_elsewhere(self) -> bool:
        state = self._state
        return self.leased_elsewhere or any(sid != state.sid for sid in state.lease_table.writers)

    @property
    def leased_elsewhere(self) -> bool:
        # A reply may name another holder of `/` before the view has the entry of that grant.
        state = self._state
        return state.freshness.is_following or state.lease_table.holder not in (0, state.sid)


class _UnleasedRights(_VolumeRights):
    """The rights on inodes that no own lease covers, while any session has a subtree lease."""

    # The frozen base class would run Python code for each assignment. The fields have no setters.
    __setattr__ = object.__setattr__
    __delattr__ = object.__delattr__

    def __init__(self, state: SessionState, guard: LeaseGuard, inos: Sequence[Ino]) -> None:
        self._state = state
        self._guard = guard
        self._inos = inos

    @property
    def fresh(self) -> bool:
        state = self._state
        now = state.clock.monotonic()
        without_oplocks = state.lease_table.shared and not self.writable
        try:
            if without_oplocks and self._guard.oplocks.unflushed(map(inode_key, self._inos), now):
                return False
            return state.freshness.is_fresh and not self._guard.unflushed(self._inos, now)
        except Missing:
            return False

    @property
    def writable(self) -> bool:
        if not self._state.lease_table.shared:
            return False
        return all(map(self._guard.oplocks.holds_file, self._inos))

    @property
    def keeps_place(self) -> bool:
        return self.current or all(map(self._guard.leases_below, self._inos))

    @property
    def place_until(self) -> float:
        on_paths = min(map(self._guard.path_protected_until, self._inos))
        return max(on_paths, self.protected_until)

    @property
    def pending_elsewhere(self) -> bool:
        return self._is_foreign(oplocks=True)

    @property
    def leased_elsewhere(self) -> bool:
        return self._is_foreign(oplocks=False)

    def _is_foreign(self, *, oplocks: bool) -> bool:
        guard = self._guard
        try:
            for ino in self._inos if self._state.lease_table.shared else ():
                if guard.oplocks.is_foreign(ino, oplocks=oplocks):
                    return True
            return super().leased_elsewhere or bool(guard.foreign_writers(self._inos))
        except Missing:  # The view cannot tell which leases cover the inodes.
            return True
