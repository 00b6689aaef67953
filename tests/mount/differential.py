"""Runs the same operations on a mount and on tmpfs, and compares everything that programs observe.

A script is a function of one `Side`. It runs twice, each time in an empty working directory, and
records results, errnos, attributes and the timestamps that each operation changed. The final trees
are compared too. The expected behaviour therefore comes from Linux itself.
"""

import contextlib
import ctypes
import errno
import hashlib
import os
import stat
import struct
import time

import pytest

TICK = 0.012  # seconds: longer than a tick of the kernel's clock for file times, on any kernel
_libc = ctypes.CDLL(None, use_errno=True)
AT_FDCWD = -100
NOREPLACE, EXCHANGE, WHITEOUT = 1, 2, 4


@contextlib.contextmanager
def user(uid, gid=None, groups=()):
    """Act as a non-root user during the block. Only the effective IDs change."""
    old = os.getgroups()
    os.setgroups(groups)
    os.setegid(uid if gid is None else gid)
    os.seteuid(uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(0)
        os.setgroups(old)


@contextlib.contextmanager
def umask(mask):
    """Use another umask during the block."""
    old = os.umask(mask)
    try:
        yield
    finally:
        os.umask(old)


def call(name, *args):
    """Call a C library function that Python does not wrap. Raises OSError."""
    got = getattr(_libc, name)(*(os.fsencode(a) if isinstance(a, str) else a for a in args))
    if got == -1:
        code = ctypes.get_errno()
        raise OSError(code, f"{name}: {os.strerror(code)}")
    return got


def renameat2(old, new, flags):
    """rename with flags."""
    call("renameat2", AT_FDCWD, old, AT_FDCWD, new, flags)


def create(name, content=b"", mode=0o644):
    """Create a file with exactly this mode."""
    fd = os.open(name, os.O_CREAT | os.O_EXCL | os.O_WRONLY, mode)
    try:
        os.write(fd, content)
        os.fchmod(fd, mode)
    finally:
        os.close(fd)


def content(name):
    """Read a whole file."""
    with open(name, "rb") as f:
        return f.read()


def errno_of(fn, *args):
    """Return the errno of a call, or 0 if it succeeds."""
    try:
        fn(*args)
    except OSError as e:
        return e.errno
    return 0


def raises(code, fn, *args):
    """Assert that the call fails with this errno."""
    with pytest.raises(OSError) as caught:  # noqa: PT011 - the errno is compared
        fn(*args)
    assert errno.errorcode[caught.value.errno] == errno.errorcode[code]


def put(name, data, flags=0):
    """Open for writing with more flags, write, close."""
    fd = os.open(name, os.O_WRONLY | flags)
    try:
        return os.write(fd, data)
    finally:
        os.close(fd)


def attributes(s):
    """The attributes that must be equal: all except inode numbers, times and directory sizes."""
    size = s.st_size if not stat.S_ISDIR(s.st_mode) else None
    rdev = s.st_rdev if stat.S_ISCHR(s.st_mode) or stat.S_ISBLK(s.st_mode) else None
    return oct(s.st_mode), s.st_nlink, s.st_uid, s.st_gid, size, rdev


def tree(top="."):
    """Everything below a directory: path -> attributes and content."""
    found = {}
    for entry in os.scandir(top):
        s = entry.stat(follow_symlinks=False)
        details = [attributes(s)]
        if stat.S_ISLNK(s.st_mode):
            details.append(os.readlink(entry.path))
        elif stat.S_ISREG(s.st_mode) and s.st_size < 1 << 24:
            details.append(hashlib.sha256(content(entry.path)).hexdigest())
        found[entry.path] = details
        if stat.S_ISDIR(s.st_mode):
            found |= tree(entry.path)
    return found


class Side:
    """One of the two file systems, with its recorded observations."""

    def __init__(self):
        self.notes = []

    def note(self, what, *value):
        """Note anything that must be equal on both sides."""
        self.notes.append((what, *value))

    def do(self, fn, *args, **kw):
        """Make a call and record its result or errno. Returns the result, or None after an error."""
        label = f"{getattr(fn, '__name__', fn)}{tuple(short(a) for a in args)}{kw or ''}"
        try:
            got = fn(*args, **kw)
        except OSError as e:
            self.notes.append((label, errno.errorcode[e.errno]))
            return None
        details = attributes(got) if isinstance(got, os.stat_result) else got
        self.notes.append((label, "ok", details))
        return got

    def look(self, *paths):
        """Note the attributes of files, links not followed."""
        for path in paths:
            self.do(os.lstat, path)

    def changes(self, fn, *args, watch=(".",), **kw):
        """Call, and note which times of the watched files it changed: some of "amc" each.

        `watch` holds paths, or descriptors where a path would not do.
        """
        before = [times(w) for w in watch]
        time.sleep(TICK)
        got = self.do(fn, *args, **kw)
        for w, old in zip(watch, before, strict=True):
            new = times(w)
            changed = "".join(x for x in "amc" if old is None or new is None or old[x] != new[x])
            if new is not None and old is not None and new["ino"] == old["ino"]:
                assert all(new[x] >= old[x] for x in changed), (fn, w, old, new)
            self.notes.append(("changed", w if isinstance(w, str) else "fd", changed))
        return got

    def fd(self, *args):
        """Open as `os.open`; an error is noted as a result would be, and raised."""
        return os.open(*args)


def times(path):
    """Times of a file by letter, None if it is not there."""
    try:
        s = os.stat(path) if isinstance(path, int) else os.lstat(path)
    except FileNotFoundError:
        return None
    return {"ino": s.st_ino, "a": s.st_atime_ns, "m": s.st_mtime_ns, "c": s.st_ctime_ns}


def short(value):
    if type(value) is int and value > 2:
        return "n"  # perhaps a descriptor, which differs
    text = repr(value)
    return text if len(text) < 60 else f"{text[:40]}...{len(text)}"


def compare(script, mine, reference):
    """Run the script in both directories, which are empty, and compare what it noted."""
    previous_cwd = os.getcwd()
    details = []
    for where in (reference, mine):
        side = Side()
        os.chdir(where)
        try:
            with umask(0o022):
                script(side)
            os.chdir(where)
            side.note("tree", tree())
        finally:
            os.chdir(previous_cwd)
        details.append(side.notes)
    theirs, ours = details
    for i, (want, got) in enumerate(zip(theirs, ours, strict=False)):
        assert got == want, f"step {i}: {got}, where Linux has {want}; before it {ours[:i][-3:]}"
    assert len(ours) == len(theirs)


def handle_of(path):
    handle = ctypes.create_string_buffer(struct.pack("I", 128), 140)
    call("name_to_handle_at", AT_FDCWD, str(path), handle, ctypes.byref(ctypes.c_int()), 0)
    return handle


@contextlib.contextmanager
def opened_by_handle(mountpoint, handle, flags=os.O_RDONLY):
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, top := os.open(mountpoint, os.O_RDONLY))
        stack.callback(os.close, fd := call("open_by_handle_at", top, handle, flags))
        yield fd
