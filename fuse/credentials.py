"""The credentials of a request's caller, and the kernel's permission check repeated for them.

The request and /proc together may not identify a caller; see `dfs.fuse.callers`. A check then
succeeds only if it would succeed for every user that the caller could be.
"""

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from dfs.client.posix import acl
from dfs.client.posix.permissions import FilePermissions
from dfs.fuse.callers import UNKNOWN, FuseCaller, read_proc, status_field
from dfs.system.vfs.idmapped_mounts import KernelIdMap, KernelIdMaps

READS_ALL = 1 << 1 | 1 << 2  # CAP_DAC_OVERRIDE and CAP_DAC_READ_SEARCH
_ALL_IDS = KernelIdMap(((0, 0, UNKNOWN),))  # maps every valid ID to itself
_ALL_FILES = KernelIdMaps(_ALL_IDS, _ALL_IDS)


class CallerCredentials(NamedTuple):
    """What is known about a caller, with the machine's IDs."""

    uid: int = UNKNOWN
    groups: frozenset[int] | None = None  # None if any of them are unknown
    # The owners whose files a capability lets the caller read: those of its user namespace.
    overrides: KernelIdMaps | None = None

    @property
    def reads_all(self) -> bool:
        """Whether the caller passes every check, as root does."""
        return self.overrides == _ALL_FILES

    def passes(self, permissions: FilePermissions, wanted: int) -> bool:
        """Whether the caller certainly has one permission: 4 to read, or 1 to search or execute."""
        uid, gid, mode, encoded_acl = permissions
        if self.overrides and self.overrides.uids.covers(uid) and self.overrides.gids.covers(gid):
            return True
        # Linux ignores an ACL whose mask is empty.
        entries = acl.decode(encoded_acl) if encoded_acl and mode & 0o070 else acl.from_mode(mode)
        stranger = -1  # an ID that no entry has
        users = {self.uid}
        if self.uid == UNKNOWN:
            users = {stranger, uid, *(who for tag, _, who in entries if tag == acl.USER)}
        named = {gid, *(who for tag, _, who in entries if tag == acl.GROUP)}

        def grants(user: int, group: int) -> bool:
            return acl.grants(entries, (uid, gid), (user, group), wanted)

        if self.groups is None:
            return all(grants(user, group) for user in users for group in (stranger, *named))
        groups = named & self.groups or {stranger}
        return all(any(grants(user, group) for group in groups) for user in users)


def credentials_of(ctx: FuseCaller) -> CallerCredentials:
    """Return what the request and /proc say about a caller."""
    status = read_proc(ctx.pid, "status") or b""
    # A kernel thread, which has no memory, acts for other users. The NFS server is one.
    if status_field(status, b"VmSize"):
        # The last ID on each line is the one for file access (fsuid and fsgid).
        uid, gid = (int(status_field(status, name)[-1]) for name in (b"Uid", b"Gid"))
        if ctx.uid in (uid, UNKNOWN):
            groups = frozenset({gid, *map(int, status_field(status, b"Groups"))})
            capable = int(status_field(status, b"CapEff")[0], 16) & READS_ALL
            return CallerCredentials(uid, groups, _namespace_of(ctx.pid) if capable else None)
    # Only the request's UID is known. Root is assumed to have its usual capabilities.
    return CallerCredentials(ctx.uid, None, None if ctx.uid else _ALL_FILES)


def _namespace_of(pid: int) -> KernelIdMaps | None:
    """Return the IDs of a caller's user namespace, or None if the caller has exited."""
    uids = read_proc(pid, "uid_map")
    gids = read_proc(pid, "gid_map")
    if uids is None or gids is None:
        return None
    if uids == Path("/proc/self/uid_map").read_bytes():
        return _ALL_FILES
    return KernelIdMaps(KernelIdMap.parse(uids.splitlines()), KernelIdMap.parse(gids.splitlines()))


def translated(
    permissions: FilePermissions, uid: Callable[[int], int], gid: Callable[[int], int]
) -> FilePermissions:
    """Return permissions with other user and group IDs."""
    encoded_acl = permissions.acl and acl.with_ids(permissions.acl, uid, gid)
    return permissions._replace(uid=uid(permissions.uid), gid=gid(permissions.gid), acl=encoded_acl)
