"""The paths of the latest grants, which let requests for unrelated leases pass each other.

A client checks its request against the leases that it knows. The leader checks it against those
that were granted since. Each request lists its root's ancestors, so that needs no tree.

A newer grant counts as a conflict only if one root is on the other's path, that path has changed,
or the path is unknown.
"""

from collections import deque
from collections.abc import Callable, Iterable
from itertools import takewhile
from typing import NamedTuple

from dfs.base.ids import ROOT_INO
from dfs.metadata.leader.requests import GrantSubtree
from dfs.volume.items import inode_key

REMEMBERED = 256  # grants; a request that has missed more is refused, and the client asks again
_TOP = inode_key(ROOT_INO)

ChangedSince = Callable[[int, Iterable[bytes], Iterable[bytes]], bool]


class _Grant(NamedTuple):
    seq: int
    previous: int  # `LeaseTable.granted_at` before this grant
    write: bool
    path: tuple[bytes, ...]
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

        `granted_at` is that of the table of leases.
        """
        newer = [*takewhile(lambda grant: grant.seq > request.base, reversed(self._grants))]
        path = _path_of(request)
        rivals = [grant for grant in newer if grant.write or request.write]
        rivals = [grant for grant in rivals if not (grant.shared and request.shared)]
        return _are_all(newer, request.base, granted_at) and not any(
            _nested(path, grant.path) or self._has_moved(grant) for grant in rivals
        )

    def _has_moved(self, grant: _Grant) -> bool:
        # A leased root cannot move, and its holder may change its other fields all the time.
        return self._changed_since(grant.seq, grant.path[1:], ())


def _path_of(request: GrantSubtree) -> tuple[bytes, ...]:
    """The INODE keys from the root up to `/`, with which the evidence begins; () if it does not."""
    keys = request.keys
    return (
        keys[: keys.index(_TOP) + 1] if _TOP in keys and keys[0] == inode_key(request.root) else ()
    )


def _are_all(newer: list[_Grant], base: int, granted_at: int) -> bool:
    """Whether these grants, the newest first, are all that advanced `granted_at` after `base`.

    A grant of an earlier term, an inheritance or a change of members breaks the chain.
    """
    for grant in newer:
        if grant.seq == granted_at:
            granted_at = grant.previous
    return granted_at <= base


def _nested(one: tuple[bytes, ...], other: tuple[bytes, ...]) -> bool:
    return not (one and other) or one[0] in other or other[0] in one
