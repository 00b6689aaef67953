"""The constants and `struct` layouts of <linux/fuse.h> that dfs uses; this module does no I/O.

Requests and replies consist of a header and a body, in native byte order. The kernel's structures
grow only at their end, and only if both sides agree in INIT. The layouts here are the prefixes that
all supported versions share.
"""

from enum import IntEnum, IntFlag
from struct import Struct
from typing import NamedTuple

from dfs.base.codec import Buffer
from dfs.errors import ConfigError

MAJOR, MINOR = 7, 45  # the newest version that is known here
OLDEST = 34  # minor version that Linux 5.14 has
RELEASES_IN_BACKGROUND = 45  # Before it, close(2) on a `fuseblk` mount may wait for RELEASE.

DEVICE = "/dev/fuse"
PAGE = 4096
MAX_WRITE = 1 << 20  # bytes of a WRITE, and of the answer to a READ
MAX_REQUEST = MAX_WRITE + PAGE  # bytes
MAX_BACKGROUND, CONGESTION = 64, 48  # background requests: limit, congestion threshold


class Opcode(IntEnum):
    """The type of a request."""

    LOOKUP = 1
    FORGET = 2
    GETATTR = 3
    SETATTR = 4
    READLINK = 5
    SYMLINK = 6
    MKNOD = 8
    MKDIR = 9
    UNLINK = 10
    RMDIR = 11
    RENAME = 12
    LINK = 13
    OPEN = 14
    READ = 15
    WRITE = 16
    STATFS = 17
    RELEASE = 18
    FSYNC = 20
    SETXATTR = 21
    GETXATTR = 22
    LISTXATTR = 23
    REMOVEXATTR = 24
    FLUSH = 25
    INIT = 26
    OPENDIR = 27
    READDIR = 28
    RELEASEDIR = 29
    FSYNCDIR = 30
    GETLK = 31
    SETLK = 32
    SETLKW = 33
    ACCESS = 34
    CREATE = 35
    INTERRUPT = 36
    BMAP = 37
    DESTROY = 38
    IOCTL = 39
    POLL = 40
    NOTIFY_REPLY = 41
    BATCH_FORGET = 42
    FALLOCATE = 43
    READDIRPLUS = 44
    RENAME2 = 45
    LSEEK = 46
    COPY_FILE_RANGE = 47
    SYNCFS = 50
    TMPFILE = 51
    STATX = 52
    COPY_FILE_RANGE_64 = 53


OPCODES = 64  # an upper bound


class NotifyCode(IntEnum):
    """The type of a notification."""

    INVALIDATE_INODE = 2
    INVALIDATE_ENTRY = 3
    STORE = 4
    DELETE = 6
    PRUNE = 9


class InitFeature(IntFlag):
    """The capability flags that INIT negotiates."""

    ASYNC_READ = 1 << 0
    POSIX_LOCKS = 1 << 1
    ATOMIC_O_TRUNC = 1 << 3
    EXPORT_SUPPORT = 1 << 4
    BIG_WRITES = 1 << 5
    DONT_MASK = 1 << 6
    FLOCK_LOCKS = 1 << 10
    AUTO_INVAL_DATA = 1 << 12
    DO_READDIRPLUS = 1 << 13
    READDIRPLUS_AUTO = 1 << 14
    ASYNC_DIO = 1 << 15
    WRITEBACK_CACHE = 1 << 16
    PARALLEL_DIROPS = 1 << 18
    POSIX_ACL = 1 << 20
    MAX_PAGES = 1 << 22
    HANDLE_KILLPRIV_V2 = 1 << 28
    SETXATTR_EXT = 1 << 29
    INIT_EXT = 1 << 30  # features from 1 << 32 on
    DIRECT_IO_ALLOW_MMAP = 1 << 36
    ALLOW_IDMAP = 1 << 40
    HAS_SYNCFS = 1 << 44  # from 7.47 on, for a process with CAP_SYS_ADMIN


# ------------------------------------------------------------------ requests

HEAD = Struct("=IIQQIIII")  # length opcode unique node uid gid pid (length of extensions)
INIT_IN = Struct("=IIII")  # major minor max_readahead features
MORE_FEATURES = Struct("=I")  # follows with INIT_EXT
FORGET_IN = Struct("=Q")  # count
BATCH_FORGET_IN = Struct("=II")  # how many follow
FORGET_ONE = Struct("=QQ")  # node count
SETATTR_IN = Struct("=I4xQQ8xqqqIIII4xII4x")  # valid handle size times mode uid gid
MKNOD_IN = Struct("=III4x")  # mode rdev umask; a name follows
MKDIR_IN = Struct("=II")  # mode umask; a name
RENAME_IN = Struct("=Q")  # new parent; two names
RENAME2_IN = Struct("=QI4x")  # new parent, flags; two names
LINK_IN = Struct("=Q")  # old node; a name
OPEN_IN = Struct("=II")  # flags (open flags)
CREATE_IN = Struct("=IIII")  # flags mode umask (open flags); a name
READ_IN = Struct("=QQIIQII")  # handle offset size (flags) owner (flags of the file)
WRITE_IN = READ_IN  # the data follow
GETATTR_IN = Struct("=I4xQ")  # flags handle
HANDLE_IN = Struct("=Q")  # how READDIRPLUS, FLUSH, RELEASE, FSYNC and their like begin
RELEASE_IN = Struct("=QIIQ")  # handle flags release-flags owner
FLUSH_IN = Struct("=Q8xQ")  # handle owner
FSYNC_IN = Struct("=QI4x")  # handle flags
SETXATTR_IN = Struct("=II")  # size flags; a name, the value
SETXATTR_EXT_IN = Struct("=III4x")  # the same with SETXATTR_EXT: size flags more-flags
GETXATTR_IN = Struct("=I4x")  # size; a name for GETXATTR
LOCK_IN = Struct("=QQQQIIII")  # handle owner start end kind pid lock-flags
ACCESS_IN = Struct("=I4x")  # mask
INTERRUPT_IN = Struct("=Q")  # unique
FALLOCATE_IN = Struct("=QQQI4x")  # handle offset length mode
LSEEK_IN = Struct("=QQI4x")  # handle offset whence
COPY_IN = Struct("=QQ8xQQQ8x")  # handle offset, (node) handle offset, length (flags)

OF_HANDLE = 1  # of GETATTR: a read or seek on an open file needs the size
SET_MODE, SET_UID, SET_GID, SET_SIZE, SET_ATIME, SET_MTIME, SET_HANDLE = (1 << n for n in range(7))
SET_ATIME_NOW, SET_MTIME_NOW = 1 << 7, 1 << 8  # the program has named no time
SET_CTIME = 1 << 10
SET_KILL_PRIVILEGES = 1 << 11  # set-ID bits go with this change
READ_LOCK_OWNER = 2  # only a read that bypasses the pages has an owner
WRITE_CACHE = 1  # the kernel writes dirty pages back, for no caller in particular
WRITE_LOCK_OWNER = 2  # only a write that bypasses the pages has an owner
WRITE_KILL_PRIVILEGES = 1 << 2
UNCACHED = 1 << 32  # The mount adds it to the open flags of such a write.
ACL_KILL_SET_GID = 1  # in the more-flags of SETXATTR
STATX_KNOWN = 0xFFF  # STATX_BASIC_STATS and STATX_BTIME
FSYNC_DATA = 1
LOCK_FLOCK = 1  # in the flags of a lock


class RequestHeader(NamedTuple):
    """A request's header with field names, for tests and logs; hot paths use a plain tuple."""

    length: int
    opcode: int
    unique: int
    node: int
    uid: int
    gid: int
    pid: int
    extensions: int


# ------------------------------------------------------------------ answers

OUT = Struct("=IiQ")  # length, error (0 or -errno) or `NotifyCode`, unique
_ATTR = (
    "3Q3q10I"  # ino size blocks, times, their nanoseconds, mode nlink uid gid rdev blksize flags
)
ENTRY_OUT = Struct("=4QII" + _ATTR)  # node generation, validity of name and attributes
ABSENT_OUT = Struct(f"=16xQ{ENTRY_OUT.size - 24}x")  # for an absent name: seconds of validity
ATTR_OUT = Struct("=QI4x" + _ATTR)  # validity
OPEN_OUT = Struct("=QI4x")  # handle flags
WRITE_OUT = Struct("=I4x")  # size
STATFS_OUT = Struct("=5QIII28x")  # blocks free available files free; block size, name, fragment
GETXATTR_OUT = Struct("=I4x")  # size
LOCK_OUT = Struct("=QQII")  # start end kind pid
LSEEK_OUT = Struct("=Q")  # offset
COPIED_OUT = Struct("=Q")  # length; also valid as the WRITE_OUT that the old opcode expects
STATX_OUT = Struct("=QI20xIIQIIIH2xQQQQqI4xqI4xqI4xqI4xIIII112x")  # see `replies.statx`
DIRENT = Struct("=QQII")  # ino cookie, length of the name, type; the name, padded to 8 bytes
ENTRY_DIRENT = Struct(ENTRY_OUT.format + DIRENT.format[1:])  # both, for READDIRPLUS
INIT_OUT = Struct("=IIIIHHIIHHI4x24x")  # see `negotiate`

OPEN_DIRECT, OPEN_KEEP_CACHE, OPEN_NONSEEKABLE, OPEN_CACHE_DIRECTORY = 1, 2, 4, 8

# ------------------------------------------------------------------ notices

INVALIDATE_INODE = Struct("=Qqq")  # node, offset (negative: attributes only), length (0: all)
INVALIDATE_ENTRY = Struct("=QII")  # parent, length of the name, flags; the name
EXPIRE_ONLY = 1  # the kernel revalidates the name, and keeps it if it is unchanged
EXPIRES = 38  # the first minor version with that flag
DELETE = Struct("=QQI4x")  # parent, node, length of the name; the name
STORE = Struct("=QQI4x")  # node offset size; the data


class InitAgreement(NamedTuple):
    """The result of the INIT negotiation."""

    minor: int  # the highest version that both sides support
    features: InitFeature  # supported by both sides


def negotiate(offer: Buffer, wanted: InitFeature) -> tuple[InitAgreement, bytes]:
    """Accept the offered features that are `wanted`; return the agreement and the INIT reply.

    Raises `ConfigError` if the kernel is too old.
    """
    major, minor, readahead, offered = INIT_IN.unpack_from(offer)
    if major != MAJOR or minor < OLDEST:
        raise ConfigError(
            f"this kernel supports FUSE {major}.{minor}, but {MAJOR}.{OLDEST} is required:"
            " upgrade this machine to Linux 5.14 or later"
        )
    if offered & InitFeature.INIT_EXT:
        offered |= MORE_FEATURES.unpack_from(offer, INIT_IN.size)[0] << 32
    features = InitFeature(offered) & wanted
    agreed = min(minor, MINOR)
    answer = INIT_OUT.pack(
        MAJOR, agreed, readahead, features & 0xFFFFFFFF, MAX_BACKGROUND, CONGESTION, MAX_WRITE,
        1, MAX_WRITE // PAGE, 0, features >> 32,  # times to 1 ns, pages per request, no alignment
    )  # fmt: skip
    return InitAgreement(agreed, features), answer
