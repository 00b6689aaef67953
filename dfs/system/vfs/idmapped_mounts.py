"""The ID mappings of the mounts through which a process reaches a file system.

The mount table only says that a mount is idmapped. statmount(2) has its mapping, from Linux 6.15.
"""

import ctypes
import errno
import fcntl
import os
import struct
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from dfs.system.vfs import mountinfo

_STATMOUNT, _LISTMOUNT = 457, 458  # on every architecture
_NS_GET_MNTNS_ID = 0x8008B705
_ALL_MOUNTS = (1 << 64) - 1  # LSMT_ROOT
_BASIC, _MAPS = 0x2, 0x2000 | 0x4000  # STATMOUNT_MNT_BASIC; STATMOUNT_MNT_UIDMAP and GIDMAP
_REQUEST = struct.Struct("=I4xQQQ")  # struct mnt_id_req
# Of struct statmount: the mask, the ID in the mount table, and count and offset of both maps.
_REPLY = struct.Struct("=8xQ40xI92xIIII")
_STRINGS = 512  # the offset at which its strings begin
_REPLY_SIZE = 32 << 10  # enough for two maps of the kernel's 340 ranges
_PAGE = 1024  # mounts that are listed at once

_libc = ctypes.CDLL(None, use_errno=True)


class KernelIdMap(NamedTuple):
    """The ranges of a user namespace or a mount, as (first ID inside, first ID outside, count)."""

    ranges: tuple[tuple[int, ...], ...]

    @classmethod
    def parse(cls, lines: Iterable[bytes]) -> KernelIdMap:
        """Parse the lines of a `uid_map` or `gid_map`."""
        return cls(tuple(tuple(map(int, line.split())) for line in lines))

    def outside(self, inside: int) -> int | None:
        """Translate an ID of the namespace or the file system; None if it is not mapped."""
        for first, outside, count in self.ranges:
            if 0 <= inside - first < count:
                return outside + inside - first
        return None

    def covers(self, outside: int) -> bool:
        """Whether some ID is translated to this one."""
        return any(0 <= outside - first < count for _, first, count in self.ranges)


class KernelIdMaps(NamedTuple):
    """The mappings of user IDs and group IDs."""

    uids: KernelIdMap
    gids: KernelIdMap


def mount_mappings(pid: int, device: str) -> set[KernelIdMaps | None]:
    """Return the mappings of a process's mounts of a device, with None for a mount without one.

    Raises `OSError` if the process has exited or the kernel does not report a mapping.
    """
    table = Path(f"/proc/{pid}/mountinfo").read_bytes()
    if b"idmapped" not in table:
        return {None}
    mounts = [mount for mount in mountinfo.parse(table) if mount.device == device]
    mapped = {mount.number for mount in mounts if "idmapped" in mount.options.split(",")}
    if not mapped:
        return {None}
    found: set[KernelIdMaps | None] = {None} if len(mapped) < len(mounts) else set()
    with Path(f"/proc/{pid}/ns/mnt").open("rb") as file:
        (namespace,) = struct.unpack("Q", fcntl.ioctl(file, _NS_GET_MNTNS_ID, bytes(8)))
        reply = ctypes.create_string_buffer(_REPLY_SIZE)
        for mount in _list_mounts(namespace):
            try:
                _call(_STATMOUNT, mount, _BASIC | _MAPS, namespace, reply)
            except FileNotFoundError:  # unmounted meanwhile
                continue
            mask, number, users, users_at, groups, groups_at = _REPLY.unpack_from(reply)
            if number in mapped and mask & _MAPS == _MAPS:
                uids, gids = _map_at(reply, users_at, users), _map_at(reply, groups_at, groups)
                found.add(KernelIdMaps(uids, gids))
    if not found:
        raise OSError(errno.EOPNOTSUPP, "the kernel does not report the mappings of mounts")
    return found


def _map_at(reply: ctypes.Array[ctypes.c_char], offset: int, count: int) -> KernelIdMap:
    return KernelIdMap.parse(reply.raw[_STRINGS + offset :].split(b"\0", count)[:count])


def _list_mounts(namespace: int) -> Iterator[int]:
    page = (ctypes.c_uint64 * _PAGE)()
    after = 0
    while count := _call(_LISTMOUNT, _ALL_MOUNTS, after, namespace, page):
        yield from page[:count]
        after = page[count - 1]


def _call(
    number: int,
    mount: int,
    parameter: int,
    namespace: int,
    reply: ctypes.Array[ctypes.c_char] | ctypes.Array[ctypes.c_uint64],
) -> int:
    request = _REQUEST.pack(_REQUEST.size, mount, parameter, namespace)
    result = _libc.syscall(ctypes.c_long(number), request, reply, ctypes.c_size_t(len(reply)), 0)
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return int(result)
