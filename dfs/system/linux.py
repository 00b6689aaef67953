"""Linux system calls and constants that some builds of Python leave out.

Portable builds, such as conda-forge's, are made against an old glibc and lack these names, although
the running kernel has the calls. The mount supervisor uses this module, so it imports only the
standard library.
"""

import ctypes
import errno
import os
import select

TCP_NOTSENT_LOWAT = 25  # <linux/tcp.h>
RWF_DONTCACHE = 128  # <linux/fs.h>
_PR_SET_CHILD_SUBREAPER, _PR_SET_IO_FLUSHER = 36, 57  # <linux/prctl.h>
_SYNC_FILE_RANGE_WAIT_BEFORE, _SYNC_FILE_RANGE_WRITE = 1, 2  # <linux/fs.h>
_MFD_CLOEXEC = 1  # <linux/memfd.h>
# System calls added since Linux 5.1 have the same number on x86, Arm, POWER, RISC-V and s390.
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN, _PIDFD_GETFD = 424, 434, 438
_FSOPEN, _FSCONFIG, _FSMOUNT, _FSPICK = 430, 431, 432, 433
_MNT_DETACH, _UMOUNT_NOFOLLOW = 2, 8  # <sys/mount.h>
_FS_CLOEXEC, _FSCONFIG_SET_STRING, _FSCONFIG_CMD_CREATE = 1, 1, 6  # <linux/mount.h>
_MOVE_MOUNT, _MOVE_FROM_FD = 429, 4  # the call, and MOVE_MOUNT_F_EMPTY_PATH
_FSPICK_EMPTY_PATH, _FSCONFIG_CMD_RECONFIGURE = 8, 7
_AT_FDCWD, _AT_STATX_DONT_SYNC = -100, 0x4000  # <linux/fcntl.h>
_OPEN_TREE, _OPEN_TREE_CLONE, _AT_EMPTY_PATH = 428, 1, 0x1000
_STATX_SIZE, _STATX_DEVICE_OFFSET = 256, 136  # <linux/stat.h>
_PUNCH_HOLE = 1 | 2  # FALLOC_FL_KEEP_SIZE and FALLOC_FL_PUNCH_HOLE
_IN_UNMOUNT = 0x2000  # <linux/inotify.h>

_libc = ctypes.CDLL(None, use_errno=True)


def _checked(result: int) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result


def _syscall(*arguments: int) -> int:
    return _checked(_libc.syscall(*map(ctypes.c_long, arguments)))


def pidfd_open(pid: int) -> int:
    """A descriptor that becomes readable when a process ends; raises `ProcessLookupError`."""
    return _syscall(_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, signal: int) -> None:
    """Signal the process of a `pidfd_open` descriptor; raises `OSError` as `os.kill` does."""
    _syscall(_PIDFD_SEND_SIGNAL, pidfd, signal, 0, 0)


def duplicate_descriptor(pid: int, fd: int) -> int:
    """A copy of another process's descriptor; raises `OSError`, also without the right to trace."""
    process = pidfd_open(pid)
    try:
        return _syscall(_PIDFD_GETFD, process, fd, 0)
    finally:
        os.close(process)


def is_disconnected(device: int) -> bool:
    """Whether the kernel has ended the connection of this /dev/fuse descriptor."""
    poll = select.poll()
    poll.register(device, 0)
    return any(events & select.POLLERR for _, events in poll.poll(0))


def become_subreaper() -> None:
    """Make the orphaned descendants of this process its children."""
    _libc.prctl(_PR_SET_CHILD_SUBREAPER, 1)


def become_io_flusher() -> bool:
    """Keep this thread and its future threads and children from waiting for I/O in memory reclaim.

    Returns whether the kernel agreed, which needs Linux 5.6 and CAP_SYS_RESOURCE.
    """
    return not _libc.prctl(_PR_SET_IO_FLUSHER, *map(ctypes.c_ulong, (1, 0, 0, 0)))


def lock_memory(start: int, length: int) -> None:
    """Load a range of addresses and keep it in memory, as mlock(2) does. Raises `OSError`."""
    _checked(_libc.mlock(ctypes.c_void_p(start), ctypes.c_size_t(length)))


def cached_device(path: str | os.PathLike[str]) -> str:
    """The major:minor of a file, without a request to its file system; raises `OSError`."""
    result = ctypes.create_string_buffer(_STATX_SIZE)
    _checked(_libc.statx(_AT_FDCWD, os.fsencode(path), _AT_STATX_DONT_SYNC, 0, result))
    major, minor = (ctypes.c_uint32 * 2).from_buffer(result, _STATX_DEVICE_OFFSET)
    return f"{major}:{minor}"


def memfd_create(name: str) -> int:
    """The descriptor of a new anonymous file in memory; it is closed on exec."""
    return _checked(_libc.memfd_create(os.fsencode(name), _MFD_CLOEXEC))


def mount(source: str, target: os.PathLike[str], kind: str, flags: int, data: str) -> None:
    """Call mount(2); raises `OSError`."""
    names = map(os.fsencode, (source, os.fspath(target), kind))
    _checked(_libc.mount(*names, ctypes.c_ulong(flags), data.encode()))


def syncfs(fd: int) -> None:
    """Make all writes to the file system of a descriptor durable; raises `OSError`."""
    _checked(_libc.syncfs(fd))


def check_writeback(fd: int, start: int = 0) -> None:
    """Raise the `OSError` of a failed write-back of this file, without flushing the disk.

    The call waits for the running write-backs from the offset `start` on.
    """
    rest = ctypes.c_int64(start), ctypes.c_int64(0)
    _checked(_libc.sync_file_range(fd, *rest, _SYNC_FILE_RANGE_WAIT_BEFORE))


def start_writeback(fd: int) -> None:
    """Begin to write the dirty pages of a file; raises `OSError`."""
    whole = ctypes.c_int64(0)
    _checked(_libc.sync_file_range(fd, whole, whole, _SYNC_FILE_RANGE_WRITE))


def unmount(target: os.PathLike[str]) -> None:
    """Unmount the visible mount at a path; raises `OSError`, with EBUSY if it is in use."""
    _checked(_libc.umount2(os.fsencode(target), _UMOUNT_NOFOLLOW))


def detach_mount(target: os.PathLike[str]) -> None:
    """Unmount the visible mount at a path, even if it is in use; raises `OSError`."""
    _checked(_libc.umount2(os.fsencode(target), _MNT_DETACH | _UMOUNT_NOFOLLOW))


def mount_detached(kind: str, source: str = "", settings: dict[str, str] | None = None) -> int:
    """The descriptor of the root of a kernel file system, which appears in no mount table."""
    context = _checked(_libc.syscall(_FSOPEN, kind.encode(), _FS_CLOEXEC))
    try:
        for key, value in (({"source": source} if source else {}) | (settings or {})).items():
            setting = (_FSCONFIG_SET_STRING, key.encode(), os.fsencode(value))
            _checked(_libc.syscall(_FSCONFIG, context, *setting, 0))
        _syscall(_FSCONFIG, context, _FSCONFIG_CMD_CREATE, 0, 0, 0)
        return _syscall(_FSMOUNT, context, _FS_CLOEXEC, 0)
    finally:
        os.close(context)


def clone_mount(directory: int) -> int:
    """The descriptor of a bind mount of a directory, which is in no mount table."""
    flags = _OPEN_TREE_CLONE | os.O_CLOEXEC | _AT_EMPTY_PATH
    return _checked(_libc.syscall(_OPEN_TREE, directory, b"", flags))


def watch_unmount(file: int) -> int:
    """A descriptor that is readable once an open file's file system has ended; raises `OSError`.

    The descriptor does not keep that file system mounted.
    """
    events = _checked(_libc.inotify_init1(os.O_CLOEXEC))
    try:
        _checked(_libc.inotify_add_watch(events, b"/proc/self/fd/%d" % file, _IN_UNMOUNT))
    except OSError:
        os.close(events)
        raise
    return events


def punch_hole(file: int, offset: int, length: int) -> None:
    """Free a range of a file, which then reads as zeros; raises `OSError`."""
    _checked(_libc.fallocate(file, _PUNCH_HOLE, ctypes.c_int64(offset), ctypes.c_int64(length)))


def copy_file(source: int, target: int) -> None:
    """Copy the rest of a file with copy_file_range(2); raises `OSError`."""
    while _checked(_libc.copy_file_range(source, None, target, None, ctypes.c_size_t(1 << 30), 0)):
        pass


def has_capability(number: int) -> bool:
    """Whether this process has a capability of <linux/capability.h> in effect."""
    with open("/proc/self/status", "rb") as status:  # noqa: PTH123 - pathlib is a costly import
        (line,) = (line for line in status if line.startswith(b"CapEff:"))
    return bool(int(line.split()[1], 16) >> number & 1)


def attach_mount(root: int, target: os.PathLike[str]) -> None:
    """Attach the result of `mount_detached` at a path; raises `OSError`."""
    _checked(_libc.syscall(_MOVE_MOUNT, root, b"", _AT_FDCWD, os.fsencode(target), _MOVE_FROM_FD))


def reconfigure(root: int) -> None:
    """Remount a file system with unchanged options, given a descriptor of its mount's root."""
    context = _checked(_libc.syscall(_FSPICK, root, b"", _FS_CLOEXEC | _FSPICK_EMPTY_PATH))
    try:
        _syscall(_FSCONFIG, context, _FSCONFIG_CMD_RECONFIGURE, 0, 0, 0)
    finally:
        os.close(context)


def _preadv_through_libc(fd: int, buffers: list[memoryview], offset: int, flags: int) -> int:
    """`os.preadv` into one buffer, for a Python whose own accepts no flags."""
    (into,) = buffers
    if not flags or not into:
        return os.preadv(fd, buffers, offset)
    if not hasattr(_libc, "preadv64v2"):  # musl; callers then read without flags
        raise BlockingIOError(errno.EAGAIN, "the C library has no preadv2")
    address = ctypes.addressof(ctypes.c_char.from_buffer(into))
    iovec = (ctypes.c_size_t * 2)(address, into.nbytes)
    return _checked(_libc.preadv64v2(fd, iovec, 1, ctypes.c_int64(offset), flags))


# Reads are a hot path, so Python's own function is used where it is complete.
preadv = os.preadv if hasattr(os, "RWF_NOWAIT") else _preadv_through_libc
