"""COMPAT(0.2): the released names of `Session` members that have another name in the source."""

from typing import Any


class _MemberAlias:
    """A descriptor that forwards to another member, including an override in a subclass."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: type) -> Any:
        return getattr(owner if instance is None else instance, self._name)


class OldSessionNames:
    """The base class of `Session` that keeps released programs working; dfs does not use it."""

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
