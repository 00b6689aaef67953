"""The FUSE protocol is checked against ctypes definitions of the structures in <linux/fuse.h>."""

import errno
from ctypes import Structure, c_int32, c_int64, c_uint16, c_uint32, c_uint64, sizeof
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import AsyncMock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pyfuse3 import EntryAttributes, FileInfo, FUSEError, StatvfsData

from dfs.errors import ConfigError
from dfs.fuse import notifications
from dfs.fuse import protocol as wire
from dfs.fuse.cache.validity import ListingCache
from dfs.fuse.kernel import replies
from dfs.fuse.kernel.requests import RequestDecoder
from dfs.fuse.locking.mount_locks import KernelLock
from dfs.fuse.protocol import UNCACHED, InitFeature, Opcode

u16, u32, u64, s32, s64 = c_uint16, c_uint32, c_uint64, c_int32, c_int64


def struct(name, **fields):
    """A structure of the kernel; a field `_1` and so on is padding."""
    return type(name, (Structure,), {"_fields_": list(fields.items())})


ATTR = {"ino": u64, "size": u64, "blocks": u64, "atime": s64, "mtime": s64, "ctime": s64}  # fmt: skip
ATTR |= dict.fromkeys(("atimensec", "mtimensec", "ctimensec", "mode", "nlink", "uid", "gid"), u32)
ATTR |= dict.fromkeys(("rdev", "blksize", "flags"), u32)
Attr = struct("fuse_attr", **ATTR)
EntryOut = struct(
    "fuse_entry_out",
    **dict.fromkeys(("nodeid", "generation", "entry_valid", "attr_valid"), u64),
    **dict.fromkeys(("entry_valid_nsec", "attr_valid_nsec"), u32),
    attr=Attr,
)
AttrOut = struct("fuse_attr_out", attr_valid=u64, attr_valid_nsec=u32, _1=u32, attr=Attr)
OpenOut = struct("fuse_open_out", fh=u64, open_flags=u32, backing_id=s32)
Dirent = struct("fuse_dirent", ino=u64, off=u64, namelen=u32, type=u32)
LockIn = struct(
    "fuse_lk_in",
    **dict.fromkeys(("fh", "owner", "start", "end"), u64),
    **dict.fromkeys(("type", "pid", "lk_flags", "_1"), u32),
)
RwIn = struct(
    "fuse_read_in", fh=u64, offset=u64, size=u32, x_flags=u32, lock_owner=u64, flags=u32, _1=u32
)
SetattrIn = struct(
    "fuse_setattr_in",
    valid=u32,
    _1=u32,
    fh=u64,
    size=u64,
    lock_owner=u64,
    atime=s64,
    mtime=s64,
    ctime=s64,
    **dict.fromkeys(("atimensec", "mtimensec", "ctimensec", "mode", "_2", "uid", "gid", "_3"), u32),
)
NAME, TARGET = b"name", b"a/longer name"
ONE_NAME = NAME + b"\0"
TWO_NAMES = ONE_NAME + TARGET + b"\0"


class Process(NamedTuple):
    uid: int
    gid: int
    pid: int
    umask: int


# The header of every request names this inode and this process.
INO = 7
CALLER = Process(uid=1, gid=2, pid=3, umask=0)

FATTR_FH = 64
FOPEN_KEEP_CACHE = 2
FOPEN_CACHE_DIR = 8
FUSE_WRITE_CACHE = 1
FUSE_WRITE_LOCKOWNER = 2
FUSE_WRITE_KILL_SUIDGID = 4
DT_REG = 8
DIRENT_AT = 128  # in fuse_direntplus
NAME_AT = 152

CopyIn = struct(
    "fuse_copy_file_range_in",
    **dict.fromkeys(("fh", "off", "nodeid_out", "fh_out", "off_out", "len", "flags"), u64),
)


def copy_call(body):
    return "copy_file_range", body.fh, body.off, body.fh_out, body.off_out, body.len, CALLER


def read_call(body):
    direct = bool(body.x_flags & 2)  # FUSE_READ_LOCKOWNER
    return "read", body.fh, body.offset, body.size, CALLER.pid, direct


def write_call(body):
    caller = None if body.x_flags & FUSE_WRITE_CACHE else CALLER  # A write-back has no caller.
    drops_privileges = bool(body.x_flags & FUSE_WRITE_KILL_SUIDGID)
    flags = body.flags | (UNCACHED if body.x_flags & FUSE_WRITE_LOCKOWNER else 0)
    return "write", body.fh, body.offset, b"data", caller, drops_privileges, flags


# opcode: (first structure of the body, the rest of the body, the expected handler and arguments)
CALLS = {
    "LOOKUP": (None, ONE_NAME, lambda body: ("lookup", INO, NAME, CALLER)),
    "FORGET": (struct("forget", nlookup=u64), b"", lambda body: ("forget", [(INO, body.nlookup)])),
    "GETATTR": (
        struct("getattr", f=u32, _1=u32, fh=u64),
        b"",
        lambda body: ("getattr", INO, CALLER, bool(body.f & 1)),
    ),
    "READLINK": (None, b"", lambda body: ("readlink", INO, CALLER)),
    "SYMLINK": (None, TWO_NAMES, lambda body: ("symlink", INO, NAME, TARGET, CALLER)),
    "MKNOD": (
        struct("mknod", mode=u32, rdev=u32, umask=u32, _1=u32),
        ONE_NAME,
        lambda body: ("mknod", INO, NAME, body.mode, body.rdev, CALLER._replace(umask=body.umask)),
    ),
    "MKDIR": (
        struct("mkdir", mode=u32, umask=u32),
        ONE_NAME,
        lambda body: ("mkdir", INO, NAME, body.mode, CALLER._replace(umask=body.umask)),
    ),
    "UNLINK": (None, ONE_NAME, lambda body: ("unlink", INO, NAME, CALLER)),
    "RMDIR": (None, ONE_NAME, lambda body: ("rmdir", INO, NAME, CALLER)),
    "RENAME": (
        struct("rename", newdir=u64),
        TWO_NAMES,
        lambda body: ("rename", INO, NAME, body.newdir, TARGET, 0, CALLER),
    ),
    "RENAME2": (
        struct("rename2", newdir=u64, flags=u32, _1=u32),
        TWO_NAMES,
        lambda body: ("rename", INO, NAME, body.newdir, TARGET, body.flags, CALLER),
    ),
    "LINK": (struct("link", old=u64), ONE_NAME, lambda body: ("link", body.old, INO, NAME, CALLER)),
    "OPEN": (
        struct("open", flags=u32, more=u32),
        b"",
        lambda body: ("open", INO, body.flags, CALLER),
    ),
    "CREATE": (
        struct("create", flags=u32, mode=u32, umask=u32, more=u32),
        ONE_NAME,
        lambda body: (
            "create",
            INO,
            NAME,
            body.mode,
            body.flags,
            CALLER._replace(umask=body.umask),
        ),
    ),
    "TMPFILE": (
        struct("create", flags=u32, mode=u32, umask=u32, more=u32),
        ONE_NAME,
        lambda body: ("tmpfile", INO, body.mode, body.flags, CALLER._replace(umask=body.umask)),
    ),
    "READ": (RwIn, b"", read_call),
    "WRITE": (RwIn, b"data", write_call),
    "STATFS": (None, b"", lambda body: ("statfs", CALLER, INO)),
    "FLUSH": (struct("flush", fh=u64, _1=u64, owner=u64), b"", lambda body: ("flush", body.fh)),
    "RELEASE": (
        struct("release", fh=u64, flags=u32, release_flags=u32, owner=u64),
        b"",
        lambda body: ("release", body.fh),
    ),
    "FSYNC": (
        struct("fsync", fh=u64, flags=u32, _1=u32),
        b"",
        lambda body: ("fsync", body.fh, bool(body.flags & 1)),
    ),
    "OPENDIR": (struct("open", flags=u32, more=u32), b"", lambda body: ("opendir", INO, CALLER)),
    "READDIRPLUS": (RwIn, b"", lambda body: ("readdir", body.fh, body.offset, body.size)),
    "RELEASEDIR": (struct("release", fh=u64, more=u64), b"", lambda body: ("releasedir", body.fh)),
    "FSYNCDIR": (
        struct("fsync", fh=u64, flags=u32, _1=u32),
        b"",
        lambda body: ("fsyncdir", body.fh, bool(body.flags & 1)),
    ),
    "ACCESS": (
        struct("access", mask=u32, _1=u32),
        b"",
        lambda body: ("access", INO, body.mask, CALLER),
    ),
    "FALLOCATE": (
        struct("fallocate", fh=u64, offset=u64, length=u64, mode=u32, _1=u32),
        b"",
        lambda body: ("fallocate", body.fh, body.mode, body.offset, body.length, CALLER),
    ),
    "DESTROY": (None, b"", lambda body: ("destroy",)),
    "SYNCFS": (struct("syncfs", _1=u64), b"", lambda body: ("syncfs", CALLER)),
    "LSEEK": (
        struct("lseek", fh=u64, offset=u64, whence=u32, _1=u32),
        b"",
        lambda body: ("lseek", body.fh, body.offset, body.whence),
    ),
    "COPY_FILE_RANGE": (CopyIn, b"", copy_call),
    "COPY_FILE_RANGE_64": (CopyIn, b"", copy_call),
    "REMOVEXATTR": (None, ONE_NAME, lambda body: ("removexattr", INO, NAME, CALLER)),
}


def drive(coroutine):
    """Run a handler that waits for nothing."""
    try:
        coroutine.send(None)
    except StopIteration as e:
        return e.value
    raise AssertionError("it waits")


def node(ino=5):
    """Attributes in which every `st_` field has the value `ino`."""
    entry = replies.ReplyAttributes()
    entry.entry_timeout = entry.attr_timeout = 1.5
    for name in replies.ReplyAttributes.__slots__:
        if name.startswith("st_"):
            setattr(entry, name, ino)
    return entry


class Operations:
    """Handlers that note how they were called."""

    enable_acl = enable_writeback_cache = xattrs = False
    locks = trusted_pages = None
    ignoring_flags = SimpleNamespace(set_flags=lambda *_: None, note_caller=lambda *_: None)
    cache = SimpleNamespace(appends=ignoring_flags, direct_reads=ignoring_flags)
    mapped_writes = SimpleNamespace(locked=lambda *_: None, before_unlock=AsyncMock())
    listings = ListingCache.NOTHING

    def listing_cache(self, handle, flags):
        return self.listings

    def __init__(self):
        self.called = None
        made = FileInfo(fh=9)
        self.answers = {
            "readlink": TARGET,
            "write": 4,
            "read": b"data",
            "access": True,
            "opendir": 9,
        }
        self.answers |= {"lseek": 5, "copy_file_range": 6, "statx": (node(), 7 * 10**9 + 8)}
        self.answers |= {
            "statfs": StatvfsData(),
            "open": made,
            "create": (made, node()),
            "tmpfile": (made, node()),
        }

    def __getattr__(self, name):
        async def handler(*args):
            args = (*args[:2], args[2].room) if name == "readdir" else args
            self.called = (name, *args)
            return self.answers.get(name) or node()

        return handler


def call(operations, opcode, body=b""):
    """Pass one request through the decoder to `operations`, and return the body of the reply."""
    head = wire.RequestHeader(
        40 + len(body), opcode, 99, INO, CALLER.uid, CALLER.gid, CALLER.pid, 0
    )
    handler = getattr(RequestDecoder(operations), opcode.name.lower())
    return drive(handler(tuple(head), memoryview(body)))


def filled(kind, data):
    """A structure with random content."""
    return kind.from_buffer_copy(data.draw(st.binary(min_size=sizeof(kind), max_size=sizeof(kind))))


@pytest.mark.parametrize("opcode", CALLS)
@settings(max_examples=20)
@given(data=st.data())
def test_each_request_is_decoded_into_its_call(opcode, data):
    kind, more, expected = CALLS[opcode]
    body = filled(kind, data) if kind else None
    operations = Operations()
    call(operations, Opcode[opcode], bytes(body or b"") + more)
    assert operations.called == expected(body)


@given(data=st.data())
def test_new_attributes(data):
    body = filled(SetattrIn, data)
    for name in ("atime", "mtime", "ctime"):
        setattr(body, name, data.draw(st.integers(-(1 << 33), 1 << 33)))
        setattr(body, f"{name}nsec", data.draw(st.integers(0, 10**9 - 1)))
    operations = Operations()
    call(operations, Opcode.SETATTR, bytes(body))
    _, ino, new, fields, handle, _ = operations.called
    assert (ino, handle) == (INO, body.fh if body.valid & FATTR_FH else None)
    bits = {"mode": 0, "uid": 1, "gid": 2, "size": 3, "atime": 4, "mtime": 5, "ctime": 10}
    for name, bit in bits.items():
        assert getattr(fields, f"update_{name}") == bool(body.valid >> bit & 1)
        if "time" in name:
            time = getattr(body, name) * 10**9 + getattr(body, f"{name}nsec")
            assert getattr(new, f"st_{name}_ns") == time
        else:
            assert getattr(new, f"st_{name}") == getattr(body, name)


def test_opendir_reply_carries_the_cache_flags():
    operations = Operations()
    for operations.listings, flags in (
        (ListingCache.NOTHING, 0),
        (ListingCache.NEXT, FOPEN_CACHE_DIR),
        (ListingCache.OLD, FOPEN_CACHE_DIR | FOPEN_KEEP_CACHE),
    ):
        reply = call(operations, Opcode.OPENDIR, bytes(8))
        assert reply == bytes(u64(9)) + bytes(u32(flags)) + bytes(4)


def test_negative_lookup_reply_carries_a_timeout():
    absent = EntryAttributes()
    absent.entry_timeout, absent.attr_timeout = 11.0, 0.0
    made = EntryOut.from_buffer_copy(replies.entry(absent))
    assert (made.nodeid, made.entry_valid, made.entry_valid_nsec, made.attr_valid) == (0, 11, 0, 0)


@given(st.lists(st.tuples(st.integers(0, 2**64 - 1), st.integers(0, 2**64 - 1)), max_size=5))
def test_forgetting_many(forgotten):
    operations = Operations()
    body = bytes(u32(len(forgotten))) + bytes(4)
    for ino, count in forgotten:
        body += bytes(u64(ino)) + bytes(u64(count))
    call(operations, Opcode.BATCH_FORGET, body)
    assert operations.called == ("forget", forgotten)


@pytest.mark.parametrize("kind", [replies.ReplyAttributes, EntryAttributes])
@given(data=st.data())
def test_attribute_replies_match_the_kernel_layout(kind, data):
    entry = kind()
    numbers, times = {}, {}
    for name in ("ino", "size", "blocks"):
        numbers[name] = data.draw(st.integers(1, 2**62))
    for name in ("mode", "nlink", "uid", "gid", "rdev", "blksize"):
        numbers[name] = data.draw(st.integers(0, 2**31))
    for name in ("atime", "mtime", "ctime"):
        times[name] = data.draw(st.integers(-(2**62), 2**62))
        setattr(entry, f"st_{name}_ns", times[name])
    for name, value in numbers.items():
        setattr(entry, f"st_{name}", value)
    entry.entry_timeout, entry.attr_timeout = 1.5, 2.25
    made = EntryOut.from_buffer_copy(replies.entry(entry))
    reported = AttrOut.from_buffer_copy(replies.attributes(entry))
    assert (made.nodeid, made.entry_valid, made.entry_valid_nsec) == (
        numbers["ino"],
        1,
        500_000_000,
    )
    assert (made.attr_valid, made.attr_valid_nsec) == (2, 250_000_000)
    assert (reported.attr_valid, reported.attr_valid_nsec) == (2, 250_000_000)
    for attr in (made.attr, reported.attr):
        assert {name: getattr(attr, name) for name in numbers} == numbers
        for name, time in times.items():
            assert getattr(attr, name) * 10**9 + getattr(attr, f"{name}nsec") == time


@given(
    st.lists(st.tuples(st.binary(min_size=1, max_size=255), st.booleans())), st.integers(0, 4096)
)
def test_a_listing_page_holds_the_entries_that_fit(entries, room):
    page, taken = replies.DirectoryPage(room), 0
    for n, (name, is_bare) in enumerate(entries):
        if is_bare:
            added = replies.add_name(page, name, n + 1, DT_REG, n + 10)
        else:
            added = replies.add_entry(page, name, node(n + 1), n + 10)
        if not added:
            break
        taken += 1
    data = b"".join(page.parts)
    assert len(data) <= room
    found = 0
    while data:
        entry = EntryOut.from_buffer_copy(data)
        dirent = Dirent.from_buffer_copy(data, DIRENT_AT)
        name, is_bare = entries[found]
        assert (dirent.ino, dirent.off, data[NAME_AT : NAME_AT + dirent.namelen]) == (
            found + 1,
            found + 10,
            name,
        )
        assert entry.nodeid == (0 if is_bare else found + 1)
        assert dirent.type == (DT_REG if is_bare else (found + 1) >> 12)
        data = data[NAME_AT + (dirent.namelen + 7) // 8 * 8 :]
        found += 1
    assert found == taken


SxTime = struct("fuse_sx_time", sec=s64, nsec=u32, reserved=s32)
StatxOut = struct(
    "fuse_statx_out",
    attr_valid=u64,
    attr_valid_nsec=u32,
    flags=u32,
    _1=u64 * 2,
    mask=u32,
    blksize=u32,
    attributes=u64,
    nlink=u32,
    uid=u32,
    gid=u32,
    mode=u16,
    _2=u16,
    ino=u64,
    size=u64,
    blocks=u64,
    attributes_mask=u64,
    atime=SxTime,
    btime=SxTime,
    ctime=SxTime,
    mtime=SxTime,
    rdev_major=u32,
    rdev_minor=u32,
    dev_major=u32,
    dev_minor=u32,
    _3=u64 * 14,
)


def test_birth_times():
    answer = StatxOut.from_buffer_copy(call(Operations(), Opcode.STATX, bytes(24)))
    assert sizeof(StatxOut) == 288
    assert (answer.btime.sec, answer.btime.nsec) == (7, 8)
    assert (answer.mask, answer.ino, answer.mode, answer.size) == (0xFFF, 5, 5, 5)
    assert (answer.mtime.nsec, answer.attr_valid) == (5, 1)


def test_xattr_replies_respect_the_buffer_size():
    operations = Operations()
    operations.answers = {"getxattr": b"value", "listxattr": [b"a", b"bc"]}
    for opcode, more, value in (
        (Opcode.GETXATTR, ONE_NAME, b"value"),
        (Opcode.LISTXATTR, b"", b"a\0bc\0"),
    ):
        assert call(operations, opcode, bytes(8) + more) == bytes(u32(len(value))) + bytes(4)
        assert call(operations, opcode, bytes(u32(5)) + bytes(4) + more) == value
        with pytest.raises(FUSEError) as caught:
            call(operations, opcode, bytes(u32(4)) + bytes(4) + more)
        assert caught.value.errno == errno.ERANGE


def test_an_extended_attribute_is_made_or_replaced_as_asked():
    operations = Operations()
    kind = struct("setxattr", size=u32, flags=u32)
    for flags in (0, 1, 2):  # the commit checks them
        call(operations, Opcode.SETXATTR, bytes(kind(5, flags)) + ONE_NAME + b"v\0lue")
        assert operations.called == ("setxattr", INO, NAME, b"v\0lue", CALLER, flags)


class Table:
    """A lock table that records its calls."""

    def __init__(self):
        self.asked = []

    async def test(self, *args):
        self.asked.append(("test", *args))
        return KernelLock(1, 2, 1, 5) if args[3].kind else None

    async def set(self, *args, **how):
        self.asked.append(("set", *args, how))

    async def closed(self, *args):
        self.asked.append(("closed", *args))

    def owners_of(self, _handle):
        return frozenset()

    def has_no_locks(self, _handle):
        return False

    async def released(self, *args):
        self.asked.append(("released", *args))


@given(data=st.data())
def test_lock_requests_reach_the_lock_table(data):
    body = filled(LockIn, data)
    operations, table = Operations(), Table()
    assert not RequestDecoder(operations).wanted() & (
        InitFeature.POSIX_LOCKS | InitFeature.FLOCK_LOCKS
    )
    operations.locks = table
    assert RequestDecoder(operations).wanted() & InitFeature.POSIX_LOCKS
    lock = KernelLock(body.start, body.end, body.type, body.pid)
    who = (INO, body.fh, body.owner)
    out = struct("fuse_lk_out", start=u64, end=u64, type=u32, pid=u32)
    found = out.from_buffer_copy(call(operations, Opcode.GETLK, bytes(body)))
    assert (found.start, found.end, found.type) == ((1, 2, 1) if body.type else (0, 0, 2))
    flock = bool(body.lk_flags & 1)
    call(operations, Opcode.SETLK, bytes(body))
    call(operations, Opcode.SETLKW, bytes(body))
    call(operations, Opcode.FLUSH, bytes(u64(4)) + bytes(8) + bytes(u64(6)))
    call(operations, Opcode.RELEASE, bytes(u64(4)) + bytes(8) + bytes(u64(6)))
    assert table.asked == [
        ("test", *who, lock),
        ("set", *who, lock, {"flock": flock, "wait": False}),
        ("set", *who, lock, {"flock": flock, "wait": True}),
        ("closed", INO, 4, 6),
        ("released", INO, 4, 6),
    ]


InitIn = struct("fuse_init_in", major=u32, minor=u32, max_readahead=u32, flags=u32)
InitOut = struct(
    "fuse_init_out",
    major=u32,
    minor=u32,
    max_readahead=u32,
    flags=u32,
    max_background=u16,
    congestion_threshold=u16,
    max_write=u32,
    time_gran=u32,
    max_pages=u16,
    map=u16,
    flags2=u32,
    max_stack_depth=u32,
    request_timeout=u16,
    unused=u16 * 11,
)


@given(st.integers(34, 99), st.integers(0, 2**32 - 1), st.integers(0, 2**32 - 1))
def test_init_negotiates_the_common_capabilities(minor, offered, wanted):
    offer = bytes(InitIn(7, minor, 128 << 10, offered)) + bytes(48)
    agreement, answer = wire.negotiate(offer, InitFeature(wanted))
    out = InitOut.from_buffer_copy(answer)
    assert (out.major, out.minor, out.flags) == (7, min(minor, wire.MINOR), offered & wanted)
    assert (agreement.minor, agreement.features) == (out.minor, out.flags)
    assert (out.max_write, out.max_pages, out.max_readahead) == (1 << 20, 256, 128 << 10)


@pytest.mark.parametrize("version", [(7, 33), (6, 40), (8, 0)])
def test_an_unsupported_kernel_protocol_version_is_refused(version):
    """The advice names no transport, because `--survive` and the mount service have no choice."""
    with pytest.raises(ConfigError, match=r"supports FUSE \d\.\d+.*to Linux 5.14 or later$"):
        wire.negotiate(bytes(InitIn(*version, 0, 0)), InitFeature(0))


def test_notifications_match_the_kernel_layout(tmp_path):
    def encoded(fn, *args, **how):
        with (tmp_path / "device").open("wb") as f:
            fn(f.fileno(), *args, **how)
        data = (tmp_path / "device").read_bytes()
        size, code, unique = wire.OUT.unpack_from(data)
        assert (size, unique) == (len(data), 0)
        return code, data[16:]

    def numbers(*fields):
        return b"".join(bytes(kind(value)) for kind, value in fields)

    # The FUSE_NOTIFY codes are INVAL_INODE 2, INVAL_ENTRY 3, STORE 4, DELETE 6 and PRUNE 9.
    assert encoded(notifications.invalidate_inode, 5) == (2, numbers((u64, 5), (s64, 0), (s64, 0)))
    assert encoded(notifications.invalidate_inode, 5, attr_only=True) == (
        2,
        numbers((u64, 5), (s64, -1), (s64, 0)),
    )
    head = numbers((u64, 5), (u32, 4), (u32, 1))  # expire only
    assert encoded(notifications.invalidate_entry, 5, NAME) == (3, head + ONE_NAME)
    head = numbers((u64, 5), (u64, 6), (u32, 4), (u32, 0))
    assert encoded(notifications.delete, 5, NAME, 6) == (6, head + ONE_NAME)
    assert encoded(notifications.store, 5, 6, b"data") == (4, head + b"data")
    head = numbers((u32, 2), (u32, 0), (u64, 0), (u64, 3), (u64, 1 << 60))
    assert encoded(notifications.prune, [3, 1 << 60]) == (9, head)


def test_every_request_that_is_served_is_tested():
    served = {o.name for o in Opcode if RequestDecoder(SimpleNamespace()).table()[o]}
    others = {"STATX", "BATCH_FORGET", "SETATTR", "GETXATTR", "LISTXATTR", "SETXATTR"}
    assert served == CALLS.keys() | others | {"GETLK", "SETLK", "SETLKW"}
