"""The handlers of FUSE requests, each of which calls `FileSystem` and builds the reply.

The rules of the file system are in the client library, and the state of the kernel's caches is in
`dfs.fuse.cache`. Both transports call these handlers, with pyfuse3's signatures.

After ESTALE, the kernel resolves the path again and repeats the request, but only once. The
handlers use that to refresh stale names and sizes, and must never answer such a *retry* with a
second ESTALE.

`ctx.pid` is the calling thread, or 0 for a caller outside the mount's PID namespace. `TOP`, which
equals `HISTORY_INO`, is the inode of `.snapshots`, and all higher numbers are inodes below it. To
*pin* a file is to keep it alive as if it were open, even if it loses its last name.
"""

from collections.abc import Callable
from typing import TypedDict

from dfs.fuse.barrier.waiting import SyncBarrier
from dfs.fuse.handlers.contents import ContentHandlers
from dfs.fuse.handlers.directories import DirectoryHandlers
from dfs.fuse.handlers.guarded import GuardedHandlers
from dfs.fuse.handlers.names import NameHandlers
from dfs.fuse.locking.claims import DatabaseClaims
from dfs.fuse.locking.mount_locks import MountLocks


class HandlerOptions(TypedDict, total=False):
    """The keyword arguments that the subclasses of `Operations` pass on."""

    locks: MountLocks | None
    claims: DatabaseClaims | None
    xattrs: bool
    acls: bool
    enforce_acls: bool
    on_target: Callable[[int], None] | None
    barrier: SyncBarrier | None


class Operations(NameHandlers, GuardedHandlers, ContentHandlers, DirectoryHandlers):
    """The request handlers of one mount; `dfs.fuse.ids` has subclasses that translate IDs.

    Each base class serves one group of requests, and uses only `HandlerBase` and no other group.
    They form one object, so that a request needs no further call to reach its handler.
    """
