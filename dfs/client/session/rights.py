"""`InodeRights`: what a session may do with some inodes without a request, and until when."""

from dataclasses import dataclass
from math import inf


@dataclass(frozen=True)
class InodeRights:
    """The result of `Session.rights`. Read its fields before the next await.

    The rights hold for all the named inodes, and the last two fields for at least one of them.
    Times are on the monotonic clock of the session's cluster, and `-inf` if there is no guarantee.

    - `fresh`: the view may answer a read of an open file. It lacks at most the last 1.5 s.
    - `current`: the view lacks no change, so it may also answer a lookup, a listing or `open`.
    - `writable`: a change of one of the inodes is applied locally.
    - `protected_until`: no other session changes the inodes before this time, even if this process
      stops. A recall can shorten it; see `Session.on_lease_recall`.
    - `keeps_place`, `place_until`: `current` and `protected_until` for the names and permissions
      alone. A lease protects those for the directories above it too.
    - `pending_elsewhere`: another session may have changes that are not in the journal.
    - `leased_elsewhere`: the same, but without files whose oplock this session can get. A change
      would therefore have to end or join another session's lease.
    """

    fresh: bool = False
    current: bool = False
    writable: bool = False
    protected_until: float = -inf
    keeps_place: bool = False
    place_until: float = -inf
    pending_elsewhere: bool = False
    leased_elsewhere: bool = False
