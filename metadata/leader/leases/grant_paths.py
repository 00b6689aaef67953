"""The paths of the latest grants, which let requests for unrelated leases pass each other.

A client checks its request against the leases that it knows. The leader checks it against those
that were granted since. Each request lists its root's ancestors, so that needs no tree.

A newer grant counts as a conflict only if one root is on the other's path, that path has changed,
or the path is unknown.

For example, a client requests /a/b as of entry 10, which is the request's `base`. If entry 11 has
granted /c to another session, the request passes. If that entry has granted /a, it is refused.
"""

from collections import deque
from collections.abc import Callable, Iterable
from itertools import takewhile
from typing import NamedTuple

from dfs.base.ids import ROOT_INO
from dfs.metadata.leader.commit.requests import GrantSubtree
from dfs.volume.items import inode_key

REMEMBERED = 256  # grants; a request that has missed more is refused, and the client asks again
_TOP = inode_key(ROOT_INO)

ChangedSince = Callable[[int, Iterable[bytes], Iterable[bytes]], bool]


class _Grant(NamedTuple):
    seq: int  # the journal entry of the grant
    previous: int  # `LeaseTable.granted_at` before this grant
    write: bool
    path: tuple[bytes, ...]  # see `_path_of`
    shared: bool


class GrantPaths:
    """The subtree leases that this leader has granted in its term."""

    def __init__(self, changed_since: ChangedSince) -> None:
        """`changed_since` is that of the leader's conflict window."""
        self._changed_since = changed_since
        self._grants: deque[_Grant] = deque(maxlen=REMEMBERED)

    def record(self, seq: int, request: GrantSubtree, previous: int) -> None:
        """Record that the chosen entry `seq` grants the request."""
        self._grants.append(_Grant(seq, previous, request.write, _path_of(request), request.shared))

    def allow(self, request: GrantSubtree, granted_at: int) -> bool:
        """Whether no grant after the request's base can conflict with it.

        `granted_at` is `LeaseTable.granted_at`: no lease was granted after this entry.
        """
        newest_first = reversed(self._grants)
        newer = [*takewhile(lambda grant: grant.seq > request.base, newest_first)]
        if not _is_complete(newer, request.base, granted_at):
            return False
        path = _path_of(request)
        for grant in newer:
            both_read = not grant.write and not request.write
            both_share = grant.shared and request.shared
            if both_read or both_share:
                continue
            if _may_be_nested(path, grant.path) or self._has_moved(grant):
                return False
        return True

    def _has_moved(self, grant: _Grant) -> bool:
        """Whether the recorded path may be out of date, because an ancestor has changed."""
        # A leased root cannot move, and its holder may change its other fields all the time.
        ancestors = grant.path[1:]
        return self._changed_since(grant.seq, ancestors, ())


def _path_of(request: GrantSubtree) -> tuple[bytes, ...]:
    """The INODE keys from the lease's root up to `/`, or () if the path is unknown.

    The path is known if the keys of the request begin with it.
    """
    keys = request.keys
    if _TOP not in keys or keys[0] != inode_key(request.root):
        return ()
    return keys[: keys.index(_TOP) + 1]


def _is_complete(newer: list[_Grant], base: int, granted_at: int) -> bool:
    """Whether these grants, the newest first, are all that advanced `granted_at` after `base`.

    Each grant names the value that `granted_at` had before it, so the grants form a chain back to
    `base`. A grant of an earlier term, an inheritance or a change of members breaks the chain.
    """
    for grant in newer:
        if grant.seq == granted_at:
            granted_at = grant.previous
    return granted_at <= base


def _may_be_nested(path: tuple[bytes, ...], other_path: tuple[bytes, ...]) -> bool:
    """Whether one lease's root lies at or below the other's, or a path is unknown."""
    if not path or not other_path:
        return True
    root = path[0]
    other_root = other_path[0]
    return root in other_path or other_root in path
