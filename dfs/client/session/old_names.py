"""COMPAT(0.2), COMPAT(0.4): the released members of `Session` that other members have replaced."""

from typing import Any

from dfs.base.clock import Clock
from dfs.client.session.leases.lease_guard import LeaseGuard
from dfs.client.session.leases.oplock_client import OplockClient
from dfs.client.session.rights import InodeRights


class _MemberAlias:
    """A descriptor that forwards to another member, including an override in a subclass."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: type) -> Any:
        return getattr(owner if instance is None else instance, self._name)


class OldSessionNames:
    """The base class of `Session` that keeps released programs working; dfs does not use it."""

    _clock: Clock
    _guard: LeaseGuard

    alone = _MemberAlias("view_is_current")
    ask_held = _MemberAlias("query_open_orphans")
    calm = _MemberAlias("seconds_since_sync")
    company = _MemberAlias("has_peers")
    forfeit = _MemberAlias("report_inherited_loss")
    full = _MemberAlias("disk_full_reason")
    hasten = _MemberAlias("start_sync")
    here = _MemberAlias("commits_locally")
    holds = _MemberAlias("set_open_orphans_source")
    keep = _MemberAlias("set_change_recorder")
    last = _MemberAlias("is_only_writer")
    least_stamp = _MemberAlias("min_gc_epoch")
    on_parting = _MemberAlias("on_lease_recall")
    renews = _MemberAlias("set_chunk_renewer")
    settle = _MemberAlias("commit_pending")
    sole_for = _MemberAlias("lease_remaining")
    sync_soon = _MemberAlias("sync_with_callback")
    transact_here = _MemberAlias("transact_nowait")

    def rights(self, *inos: int) -> InodeRights:
        """See `Session.rights`, which replaces the members below."""
        raise NotImplementedError

    def _seconds_until(self, time: float) -> float:
        return max(0.0, time - self._clock.monotonic())

    @property
    def claims(self) -> OplockClient:
        """`oplocks`."""
        return self._guard.oplocks

    @property
    def fresh(self) -> bool:
        """`rights().fresh`."""
        return self.rights().fresh

    def is_fresh(self, ino: int) -> bool:
        """`rights(ino).fresh`."""
        return self.rights(ino).fresh

    @property
    def view_is_current(self) -> bool:
        """`rights().current`."""
        return self.rights().current

    def is_current(self, *inos: int) -> bool:
        """`rights(*inos).current`."""
        return self.rights(*inos).current

    @property
    def commits_locally(self) -> bool:
        """`rights().writable`."""
        return self.rights().writable

    def has_write_lease(self, ino: int) -> bool:
        """`rights(ino).writable`."""
        return self.rights(ino).writable

    @property
    def lease_remaining(self) -> float:
        """The seconds until `rights().protected_until`."""
        return self._seconds_until(self.rights().protected_until)

    def lease_remaining_for(self, *inos: int) -> float:
        """The seconds until `rights(*inos).protected_until`."""
        return self._seconds_until(self.rights(*inos).protected_until)

    def keeps_place(self, ino: int) -> bool:
        """`rights(ino).keeps_place`."""
        return self.rights(ino).keeps_place

    def place_remaining(self, ino: int) -> float:
        """The seconds until `rights(ino).place_until`, for a directory above a subtree lease."""
        return self._seconds_until(self._guard.path_protected_until(ino))

    @property
    def leased_elsewhere(self) -> bool:
        """`rights().leased_elsewhere`."""
        return self.rights().leased_elsewhere

    @property
    def others_write_behind(self) -> bool:
        """`rights().pending_elsewhere`."""
        return self.rights().pending_elsewhere

    def is_leased_elsewhere(self, ino: int, *, claims: bool = True) -> bool:
        """`rights(ino).pending_elsewhere`, or `leased_elsewhere` without `claims`."""
        return self.rights(ino).pending_elsewhere if claims else self.rights(ino).leased_elsewhere
